//! Secrets that a file takes from elsewhere, written `{env: NAME}` or `{file: PATH}` as in the configuration of connectors.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use levee_events::Invalid;
use levee_events::resource::secrets::SINKS;
use serde_json::Value;

use super::file::read_text;

/// The secrets of a trigger or hook, and the certificates and ids that belong with them.
const SINGLE: [&str; 11] = [
    "/auth/bearer",
    "/auth/basic/password",
    "/auth/client_certificate/key",
    "/auth/client_certificate/cert",
    "/auth/ca",
    "/auth/oauth2/ca",
    "/auth/oauth2/client_id",
    "/auth/oauth2/client_secret",
    "/auth/aws/secret_access_key",
    "/auth/aws/session_token",
    "/auth/aws/access_key_id",
];
/// Lists of secrets.
const LISTS: [&str; 2] = ["/signing/secrets", "/secrets"];
/// A mapping of names to secrets. One of the names may be `env`.
const HEADERS: &str = "/auth/headers";

/// Replaces the references in a trigger or hook with their values.
pub(super) fn resolve(spec: &mut Value) -> Result<(), Invalid> {
    let mut pointers: Vec<String> = SINGLE.into_iter().chain(SINKS).map(str::to_owned).collect();
    for list in LISTS {
        let count = spec.pointer(list).and_then(Value::as_array).map_or(0, Vec::len);
        pointers.extend((0..count).map(|at| format!("{list}/{at}")));
    }
    for (name, _) in spec.pointer(HEADERS).and_then(Value::as_object).into_iter().flatten() {
        pointers.push(format!("{HEADERS}{}", Invalid::at(name, "").pointer));
    }
    for pointer in pointers {
        if let Some(secret) = spec.pointer_mut(&pointer).filter(|secret| secret.is_object()) {
            *secret = read(secret).map_err(|error| Invalid { pointer, detail: format!("{error:#}") })?.into();
        }
    }
    Ok(())
}

fn read(reference: &Value) -> anyhow::Result<String> {
    let keys = reference.as_object().map_or(0, serde_json::Map::len);
    let (text, source) = match (reference["env"].as_str(), reference["file"].as_str(), keys) {
        (Some(name), None, 1) => {
            let source = format!("environment variable {name}");
            // The error of `var` would show the value.
            (std::env::var(name).ok().with_context(|| format!("{source} is not set, or not UTF-8"))?, source)
        }
        (None, Some(path), 1) => {
            let source = format!("file {path}");
            let text = read_text(Path::new(path)).with_context(|| source.clone())?;
            (text.trim_end_matches(['\r', '\n']).to_owned(), source)
        }
        _ => bail!("expected a string, {{env: NAME}} or {{file: PATH}}"),
    };
    ensure!(!text.is_empty(), "{source} is empty");
    Ok(text)
}
