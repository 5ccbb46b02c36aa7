//! Secrets are write-only. A resource is read with a placeholder for each, and writing the placeholder keeps the secret.

use serde_json::Value;

use crate::Invalid;
use crate::sink::split_url;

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

/// What a trigger calls. If one is a URL, all after its origin is a secret.
pub const SINKS: [&str; 3] = ["/sink", "/delivery/deadLetterSink", TOKEN_URL];
const TOKEN_URL: &str = "/auth/oauth2/token_url";
/// How the placeholder in a URL begins. Its space makes the URL invalid, so a server that does not know it stores no such sink.
const URL_PLACEHOLDER: &str = "/[redacted ";

/// A URL as clients may read it, if that differs. The placeholder has 16 bits of a hash of the path, so that `levee apply` can
/// show a change of it.
fn masked_url(sink: &Value) -> Option<Value> {
    let (origin, rest) = split_url(sink.as_str()?)?;
    if matches!(rest, "" | "/") || rest.starts_with(URL_PLACEHOLDER) {
        return None;
    }
    let path = rest.split(['?', '#']).next().unwrap_or_default();
    // FNV-1a. Exports have it, so it must not change.
    let hash =
        path.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    Some(format!("{origin}{URL_PLACEHOLDER}{:04x}]", (hash >> 16) ^ (hash & 0xffff)).into())
}

/// The origin of a URL that has a placeholder.
#[must_use]
pub fn origin_if_masked(sink: &Value) -> Option<&str> {
    let (origin, rest) = split_url(sink.as_str()?)?;
    rest.starts_with(URL_PLACEHOLDER).then_some(origin)
}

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
    for pointer in SINKS {
        if let Some(sink) = redacted.pointer_mut(pointer)
            && let Some(masked) = masked_url(sink)
        {
            *sink = masked;
        }
    }
    redacted
}

/// Replaces placeholders with the stored secrets. The sink and the token endpoint must be unchanged, or a client could have them
/// sent to itself. To predict the result, `stored` may be redacted.
pub fn restore(spec: &mut Value, stored: Option<&Value>) -> Result<(), Invalid> {
    // Whether the first is the second, or what clients read of it.
    let stands_for = |shown: &Value, sink: &Value| shown == sink || masked_url(sink).as_ref() == Some(shown);
    let is_same_sink = |stored: &Value, spec: &Value| stands_for(&stored["sink"], &spec["sink"]);
    for pointer in SINKS {
        // The token that the endpoint issues goes to the sink, which is restored first.
        let stored = stored.filter(|stored| pointer != TOKEN_URL || is_same_sink(stored, spec));
        let Some(sink) = spec.pointer_mut(pointer).filter(|sink| origin_if_masked(sink).is_some()) else {
            continue;
        };
        let kept = stored.and_then(|stored| stored.pointer(pointer)).filter(|kept| stands_for(sink, kept));
        let Some(kept) = kept else {
            let detail = "its placeholder keeps the path and query of a stored URL, and there is no such URL for this sink";
            return Err(Invalid { pointer: pointer.to_owned(), detail: detail.to_owned() });
        };
        sink.clone_from(kept);
    }
    let stored = stored.filter(|stored| {
        is_same_sink(stored, spec)
            && stored
                .pointer(TOKEN_URL)
                .zip(spec.pointer(TOKEN_URL))
                .is_none_or(|(old, new)| stands_for(old, new))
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

    #[test]
    fn a_url_is_read_as_its_origin_and_is_kept_only_there() {
        let stored = json!({
            "sink": "https://a.example/hooks/hush?code=hush", "auth": {"bearer": "hush"},
            "delivery": {"deadLetterSink": "http://b.example?hush"},
        });
        let read = redacted(&stored);
        let written = |sink: String| {
            let mut spec = read.clone();
            spec["sink"] = sink.into();
            restore(&mut spec, Some(&stored)).map(|()| spec).map_err(|error| error.pointer)
        };
        let shown = read["sink"].as_str().unwrap();

        assert!(!read.to_string().contains("hush") && shown.starts_with("https://a.example/[redacted "));
        assert_eq!(redacted(&read), read);
        assert_ne!(redacted(&json!({"sink": "https://a.example/other"}))["sink"], shown);
        assert_eq!(written(shown.to_owned()), Ok(stored.clone()));
        assert_eq!(written(shown.replace("a.example", "c.example")), Err("/sink".to_owned()));
        assert_eq!(
            written("https://a.example/hooks/hush?code=new".to_owned()),
            Err("/auth/bearer".to_owned())
        );
    }

    #[test]
    fn a_token_url_is_masked_and_is_kept_only_for_its_sink() {
        let oauth2 = json!({"token_url": "https://t.example/token?key=hush", "client_secret": "hush"});
        let stored = json!({"sink": "https://a.example", "auth": {"oauth2": oauth2}});
        let mut read = redacted(&stored);
        assert!(!read.to_string().contains("hush"));
        let mut moved = read.clone();
        moved["sink"] = "https://b.example".into();
        moved["auth"]["oauth2"]["client_secret"] = "own".into();

        assert_eq!((restore(&mut read, Some(&stored)), read), (Ok(()), stored.clone()));
        assert_eq!(restore(&mut moved, Some(&stored)).unwrap_err().pointer, TOKEN_URL);
    }
}
