//! Masks secrets in documents and logs. A secret is recognized by its key, by its shape, or because it is known from the
//! configuration or the command's own credentials.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Value, json};

pub(super) const MASKED: &str = "[masked]";
/// A shorter secret is masked under its key only. Replacing it everywhere would garble the text, and so reveal it.
const KNOWN_BYTES_MIN: usize = 6;
/// A key is secret if it ends with one of these, in any case.
const SECRET_ENDINGS: [&str; 11] =
    ["pass", "password", "passwd", "pwd", "secret", "token", "seed", "jwt", "credential", "creds", "apikey"];
/// A key is secret if its last word is one of these.
const SECRET_WORDS: [&str; 5] = ["key", "ek", "sig", "auth", "authorization"];

/// Patterns, and their replacements.
static SHAPES: LazyLock<Vec<(Regex, String)>> = LazyLock::new(|| {
    [
        // The credentials and the query of a URL.
        (r#"(://)[^ \t\r\n"]*@"#, "${1}MASKED@"),
        (r#"(://[^ \t\r\n"?]*\?)[^ \t\r\n"\\]+"#, "${1}MASKED"),
        // JWTs, NKey seeds, bcrypt hashes, webhook secrets and private keys.
        (r"eyJ[A-Za-z0-9_-]{6,}\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*", "MASKED"),
        (r"S[OAUNCX][A-Z2-7]{56}", "MASKED"),
        (r"\$2[abxy]?\$[0-9]{2}\$[./A-Za-z0-9]{53}", "MASKED"),
        (r"whsec_[A-Za-z0-9+/=]+", "MASKED"),
        (r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*-----|\z)", "MASKED"),
        // HTTP credentials, and members of JSON inside text.
        (r"((?i-u:bearer|authorization: basic) )[A-Za-z0-9._~+/=-]{8,}", "${1}MASKED"),
        (r#"("[A-Za-z_]*(?i-u:pass|password|secret|token|sig)" *: *")([^"\\]|\\.)*"#, "${1}MASKED"),
    ]
    .into_iter()
    .map(|(pattern, with)| (Regex::new(pattern).expect("a valid pattern"), with.replace("MASKED", MASKED)))
    .collect()
});

/// The secrets that are known so far.
#[derive(Default)]
pub(super) struct Mask {
    known: BTreeSet<String>,
}

impl Mask {
    /// Masks `secret` wherever it appears from now on, also in its escaped form in JSON logs.
    pub(super) fn learn(&mut self, secret: &str) {
        if secret.len() >= KNOWN_BYTES_MIN {
            let quoted = json!(secret).to_string();
            self.known.extend([secret.to_owned(), quoted[1..quoted.len() - 1].to_owned()]);
        }
    }

    /// Learns the values of the secret keys in a document, and the passwords in its URLs.
    pub(super) fn learn_from(&mut self, document: &Value) {
        self.learn_member("", document);
    }

    fn learn_member(&mut self, key: &str, value: &Value) {
        match value {
            Value::Object(members) => members.iter().for_each(|(key, value)| self.learn_member(key, value)),
            Value::Array(items) => items.iter().for_each(|item| self.learn_member(key, item)),
            Value::String(text) if is_secret(key) => self.learn(text),
            Value::String(text) if is_url(key) => {
                if let Some((_, login, _)) = split_login(text) {
                    self.learn(login.split_once(':').map_or(login, |(_, password)| password));
                }
            }
            _ => {}
        }
    }

    pub(super) fn text(&self, text: &str) -> String {
        // Shapes first: replacing a known secret inside a URL or a JWT would hide the shape.
        let mut text = text.to_owned();
        for (shape, replacement) in SHAPES.iter() {
            if shape.is_match(&text) {
                text = shape.replace_all(&text, replacement.as_str()).into_owned();
            }
        }
        // In descending order, so that a secret goes before its prefixes.
        for secret in self.known.iter().rev() {
            if text.contains(secret) {
                text = text.replace(secret, MASKED);
            }
        }
        text
    }

    /// Masks the values of a document. Its structure and its keys stay.
    pub(super) fn json(&self, document: Value) -> Value {
        self.member("", document)
    }

    fn member(&self, key: &str, value: Value) -> Value {
        match value {
            Value::Object(members) => {
                // Any HTTP header may be a credential.
                let is_headers = key.eq_ignore_ascii_case("headers");
                let mask = |(key, value): (String, Value)| {
                    let value = if is_headers { json!(MASKED) } else { self.member(&key, value) };
                    (key, value)
                };
                Value::Object(members.into_iter().map(mask).collect())
            }
            Value::Array(items) => items.into_iter().map(|item| self.member(key, item)).collect(),
            Value::String(_) | Value::Number(_) if is_secret(key) => json!(MASKED),
            // A configured URL may lack a scheme, and have spaces or quotes in its password.
            Value::String(text) => match split_login(&text).filter(|_| is_url(key)) {
                Some((scheme, _, host)) => json!(self.text(&format!("{scheme}{MASKED}@{host}"))),
                None => json!(self.text(&text)),
            },
            other => other,
        }
    }
}

fn is_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    // These are limits.
    if key.starts_with("max_") {
        return false;
    }
    let singular = key.strip_suffix('s').unwrap_or(&key);
    let last_word = key.rsplit(['_', '-', '.']).next().unwrap_or_default();
    SECRET_WORDS.contains(&last_word)
        || SECRET_ENDINGS.iter().any(|ending| key.ends_with(ending) || singular.ends_with(ending))
}

fn is_url(key: &str) -> bool {
    ["url", "urls", "routes", "endpoint"].iter().any(|name| key.eq_ignore_ascii_case(name))
}

/// The scheme with its `://`, the credentials, and the rest of a URL that has credentials.
fn split_login(url: &str) -> Option<(&str, &str, &str)> {
    let (before, host) = url.rsplit_once('@')?;
    let (scheme, login) = before.split_at(before.find("://").map_or(0, |at| at + 3));
    Some((scheme, login, host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_recognized_by_their_shape() {
        let seed = nkeys::KeyPair::new_user().seed().unwrap();
        let public = nkeys::KeyPair::new_user().public_key();
        for (text, expected) in [
            ("dialing nats://route:p@ss/w@10.0.0.1:6222 now", "dialing nats://[masked]@10.0.0.1:6222 now"),
            (
                "POST https://example.com/hook?code=abc failed",
                "POST https://example.com/hook?[masked] failed",
            ),
            ("jwt eyJ0eXAiOiJKV1QifQ.eyJzdWIiOiJVIn0.c2ln-_x.", "jwt [masked]."),
            (&format!("{public} {seed}"), &format!("{public} [masked]")),
            (
                r#"CONNECT {"user":"a","pass":"x\"y","Auth_Token": "z"}"#,
                r#"CONNECT {"user":"a","pass":"[masked]","Auth_Token": "[masked]"}"#,
            ),
            ("Authorization: Bearer abcdef123456", "Authorization: Bearer [masked]"),
            ("a\n-----BEGIN EC PRIVATE KEY-----\nMHcC\n-----END EC PRIVATE KEY-----\nb", "a\n[masked]\nb"),
        ] {
            assert_eq!(Mask::default().text(text), expected);
        }
    }

    #[test]
    fn secrets_are_recognized_by_their_key_and_then_everywhere() {
        let document = json!({
            "Password": 1234, "prev_key": "old \"cipher\"", "secrets": ["a"], "key_file": "/etc/a.key", "max_sub_tokens": 8,
            "authorization": {"user": "ann"}, "routes": ["r:two words@h:1"], "headers": {"X-Api": "k"}, "note": "two words",
        });
        let mut mask = Mask::default();

        mask.learn_from(&document);

        let expected = json!({
            "Password": MASKED, "prev_key": MASKED, "secrets": [MASKED], "key_file": "/etc/a.key", "max_sub_tokens": 8,
            "authorization": {"user": "ann"}, "routes": ["[masked]@h:1"], "headers": {"X-Api": MASKED}, "note": MASKED,
        });
        assert_eq!(mask.json(document), expected);
        assert_eq!(mask.text(r#"{"msg":"old \"cipher\""}"#), r#"{"msg":"[masked]"}"#);
    }
}
