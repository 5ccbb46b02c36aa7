//! The start of a response as it is recorded. Error pages often repeat the request's URL and headers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use levee_events::resource::secrets::{self, PLACEHOLDER};
use serde_json::Value;

const BYTES_MAX: usize = 256;
/// Shorter values would be found in any text.
const SECRET_BYTES_MIN: usize = 4;

/// A trigger's secrets, the longest first.
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    pub(crate) fn of(spec: &Value) -> Self {
        let mut all = Vec::new();
        collect(spec, &secrets::redacted(spec), &mut all);
        let basic = &spec["auth"]["basic"];
        if let Some((user, password)) = basic["username"].as_str().zip(basic["password"].as_str()) {
            all.push(STANDARD.encode(format!("{user}:{password}")));
        }
        let (_, query) = spec["sink"].as_str().and_then(|sink| sink.split_once('?')).unwrap_or_default();
        all.extend(
            query.split(['&', '#']).map(|pair| pair.split_once('=').map_or(pair, |pair| pair.1).to_owned()),
        );
        all.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
        all.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self(all)
    }

    /// `None` for an empty text.
    pub(crate) fn excerpt(&self, mut text: &[u8]) -> Option<String> {
        let mut shown = Vec::with_capacity(text.len().min(BYTES_MAX));
        while !text.is_empty() && shown.len() < BYTES_MAX {
            let hidden =
                self.0.iter().find(|secret| text.starts_with(secret.as_bytes())).map_or(0, String::len);
            shown.extend_from_slice(if hidden > 0 { PLACEHOLDER.as_bytes() } else { &text[..1] });
            text = &text[hidden.max(1)..];
        }
        (!shown.is_empty()).then(|| String::from_utf8_lossy(&shown).into_owned())
    }
}

/// Adds the strings that clients cannot read back.
fn collect(spec: &Value, redacted: &Value, all: &mut Vec<String>) {
    match spec {
        Value::String(secret) if spec != redacted => {
            all.push(secret.clone());
            // A header may have a scheme before its key.
            all.extend(secret.split_once(' ').map(|(_, key)| key.to_owned()));
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(at, item)| collect(item, &redacted[at], all))
        }
        Value::Object(members) => {
            members.iter().for_each(|(key, member)| collect(member, &redacted[key], all))
        }
        _ => {}
    }
}
