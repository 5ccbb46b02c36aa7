//! What a `PUT` leaves as it is. `levee apply` asks for that, so that it does not undo another writer's change.

use serde::Deserialize;
use serde_json::Value;

/// The one setting of a bus that may be written apart from the others. It then stays until it is written again.
const ATTEMPTS: &str = "attempts";

/// The query of a bus's `PUT`.
#[derive(Clone, Copy, Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct KeptParts {
    /// A bus that exists keeps all settings but `attempts`.
    #[serde(default)]
    keep_settings: bool,
    /// A bus that exists keeps its `attempts`, unless they were written with the settings that this replaces.
    #[serde(default)]
    keep_attempts: bool,
}

impl KeptParts {
    /// The parts of which a file's entry says nothing.
    #[must_use]
    pub fn of_entry(entry: &Value) -> Self {
        let mut keys = entry.as_object().into_iter().flat_map(serde_json::Map::keys);
        Self { keep_settings: keys.all(|key| key == ATTEMPTS), keep_attempts: entry.get(ATTEMPTS).is_none() }
    }

    /// The query that asks for it.
    #[must_use]
    pub fn query(self) -> String {
        format!("?keep_settings={}&keep_attempts={}", self.keep_settings, self.keep_attempts)
    }

    /// Whether the bus has `attempts` that were written apart from its other settings, after this write.
    #[must_use]
    pub fn has_separate_attempts(self, were_separate: bool) -> bool {
        if self.keep_attempts { were_separate } else { self.keep_settings }
    }

    /// The bus that results if `written` replaces `stored`, whose `attempts` may have been written separately.
    #[must_use]
    pub fn merge(self, written: &Value, stored: &Value, were_separate: bool) -> Value {
        let source = |is_kept| if is_kept { stored } else { written };
        let mut members = source(self.keep_settings).as_object().cloned().unwrap_or_default();
        match source(self.keep_attempts && (were_separate || self.keep_settings)).get(ATTEMPTS) {
            Some(attempts) => members.insert(ATTEMPTS.to_owned(), attempts.clone()),
            None => members.shift_remove(ATTEMPTS),
        };
        members.into()
    }
}

/// The query of a hook's or a schedule's `PUT`.
#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct KeptAuthor {
    /// `false` makes you the author. By default another user stays it, and only a user without restrictions may change anything.
    pub(super) keep_author: Option<bool>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_and_attempts_give_the_same_bus_in_any_order() {
        let write = |(stored, were_separate): (Value, bool), entry: &Value| {
            let kept = KeptParts::of_entry(entry);
            (kept.merge(entry, &stored, were_separate), kept.has_separate_attempts(were_separate))
        };
        let entries = [json!({"max_age": "7d"}), json!({"attempts": {}}), json!({})];

        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (bus, _) =
                order.map(|at| &entries[at]).into_iter().fold((json!({"replicas": 1}), false), write);

            assert_eq!(bus, json!({"max_age": "7d", "attempts": {}}), "{order:?}");
        }
    }
}
