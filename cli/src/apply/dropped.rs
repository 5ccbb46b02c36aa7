//! The settings that a gateway resource loses, because a file replaces all of them.

use serde_json::Value;

/// A longer value, such as a schema, is cut.
const VALUE_CHARS_MAX: usize = 200;

/// A setting that is removed.
pub(super) struct Dropped<'a> {
    /// Such as `delivery.retry`.
    path: String,
    value: &'a Value,
}

impl<'a> Dropped<'a> {
    /// The settings of `before` that `after` lacks.
    pub(super) fn between(before: &'a Value, after: &Value) -> Vec<Self> {
        let mut dropped = Vec::new();
        for (key, value) in before.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            if after[key].is_null() {
                dropped.push(Self { path: key.clone(), value });
            } else if !matches!(key.as_str(), "schema" | "data") {
                let inner = Self::between(value, &after[key]).into_iter();
                dropped.extend(
                    inner.map(|inner| Self { path: format!("{key}.{}", inner.path), value: inner.value }),
                );
            }
        }
        dropped
    }

    /// Whether it has kept data out of a bus or a sink. Setting it again does not take that data back.
    pub(super) fn is_safeguard(&self) -> bool {
        matches!(self.path.as_str(), "transform" | "schema" | "schema_mode") && *self.value != "off"
    }
}

impl std::fmt::Display for Dropped<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.value.to_string();
        match value.char_indices().nth(VALUE_CHARS_MAX) {
            Some((end, _)) => write!(out, "{}: {}...", self.path, &value[..end]),
            None => write!(out, "{}: {value}", self.path),
        }
    }
}
