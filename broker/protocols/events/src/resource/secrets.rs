//! Secrets are write-only. A resource is read with a placeholder for each, and writing the placeholder keeps the secret.

use serde_json::Value;

use crate::Invalid;

/// What a client reads in place of a secret.
pub const PLACEHOLDER: &str = "[redacted]";
/// The secrets of triggers and hooks. Each is a string, or a collection of strings.
const SECRETS: [&str; 9] = [
    "/auth/bearer",
    "/auth/basic/password",
    "/auth/headers",
    "/auth/client_certificate/key",
    "/auth/oauth2/client_secret",
    "/auth/aws/secret_access_key",
    "/auth/aws/session_token",
    "/signing/secrets",
    "/secrets",
];

/// The pointers of all secrets in a resource.
fn pointers(spec: &Value) -> Vec<String> {
    let within = |pointer: &'static str| match spec.pointer(pointer) {
        Some(Value::String(_)) => vec![pointer.to_owned()],
        Some(Value::Array(list)) => (0..list.len()).map(|at| format!("{pointer}/{at}")).collect(),
        Some(Value::Object(map)) => {
            map.keys().map(|key| format!("{pointer}{}", Invalid::at(key, "").pointer)).collect()
        }
        _ => Vec::new(),
    };
    SECRETS.into_iter().flat_map(within).collect()
}

/// The resource as clients may read it.
#[must_use]
pub fn redacted(spec: &Value) -> Value {
    let mut redacted = spec.clone();
    for pointer in pointers(spec) {
        if let Some(secret) = redacted.pointer_mut(&pointer) {
            *secret = PLACEHOLDER.into();
        }
    }
    redacted
}

/// Replaces placeholders with the stored secrets. The sink and the token endpoint must be unchanged, or a client could have them
/// sent to itself.
pub fn restore(spec: &mut Value, stored: Option<&Value>) -> Result<(), Invalid> {
    let token_url = |spec: &Value| spec.pointer("/auth/oauth2/token_url").cloned();
    let stored = stored.filter(|stored| {
        stored["sink"] == spec["sink"]
            && token_url(stored).zip(token_url(spec)).is_none_or(|(old, new)| old == new)
    });
    for pointer in SECRETS {
        // A placeholder stands for the secret at its position, which at the end of a rotation is usually the old one.
        if let Some(Value::Array(list)) = spec.pointer(pointer)
            && let Some(Value::Array(before)) = stored.and_then(|stored| stored.pointer(pointer))
            && list.len() < before.len()
            && list.iter().any(|secret| *secret == PLACEHOLDER)
        {
            let detail = format!("{PLACEHOLDER} does not say which of the stored secrets stays");
            return Err(Invalid { pointer: pointer.to_owned(), detail });
        }
    }
    for pointer in pointers(spec) {
        let Some(secret) = spec.pointer_mut(&pointer).filter(|secret| **secret == PLACEHOLDER) else {
            continue;
        };
        let Some(kept) = stored.and_then(|stored| stored.pointer(&pointer)) else {
            let detail = format!("{PLACEHOLDER} keeps a stored secret of the same sink, and there is none");
            return Err(Invalid { pointer, detail });
        };
        secret.clone_from(kept);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_was_read_can_be_written_back_but_not_to_another_sink() {
        let stored = json!({
            "sink": "https://a.example", "signing": {"secrets": ["hush1"]},
            "auth": {"basic": {"username": "u", "password": "hush2"}, "headers": {"x-key": "hush3"}},
        });
        let mut read = redacted(&stored);
        assert!(!read.to_string().contains("hush"));
        let mut moved = read.clone();
        moved["sink"] = "https://b.example".into();

        assert_eq!((restore(&mut read, Some(&stored)), read), (Ok(()), stored.clone()));
        assert_eq!(restore(&mut moved, Some(&stored)).unwrap_err().pointer, "/auth/basic/password");
    }
}
