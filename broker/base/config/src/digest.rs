//! The digest of a configuration, as nats-server computes it: SHA-256 of the values as JSON with sorted keys
//! and a newline. Two files with one meaning have one digest, and the same one on both servers.
//!
//! The keys of the store are left out. The digest is logged and served, and would allow fast guessing of them.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use serde::ser::{Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::encryption;
use super::grammar::{Block, Value};

/// `sha256:` and the digest in hexadecimal.
pub(super) fn digest(block: &Block) -> String {
    // Keys are strings and floats are finite, so this can not fail; an empty text would only change a digest.
    let mut text = serde_json::to_string(&Sorted(block, Level::Top)).unwrap_or_default();
    for (plain, escaped) in [("&", "\\u0026"), ("<", "\\u003c"), (">", "\\u003e")] {
        text = text.replace(plain, escaped);
    }
    text.push('\n');
    format!("sha256:{}", HEXLOWER.encode(&Sha256::digest(text.as_bytes())))
}

struct Sorted<'a>(&'a Block, Level);

#[derive(Clone, Copy)]
enum Level {
    Top,
    JetStream,
    Other,
}

/// A value of a block.
enum Member<'a> {
    Value(&'a Value),
    JetStream(&'a Block),
    Secret,
}

impl Serialize for Member<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(out),
            Self::JetStream(block) => Sorted(block, Level::JetStream).serialize(out),
            Self::Secret => out.serialize_str(""),
        }
    }
}

impl Serialize for Sorted<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let members = self.0.entries().map(|entry| {
            let member = match (self.1, &entry.value) {
                (Level::Top, Value::Block(block)) if entry.key.eq_ignore_ascii_case("jetstream") => {
                    Member::JetStream(block)
                }
                (Level::JetStream, _) if encryption::is_secret(&entry.key.to_lowercase()) => Member::Secret,
                (_, value) => Member::Value(value),
            };
            (entry.key.as_str(), member)
        });
        members.collect::<BTreeMap<_, _>>().serialize(out)
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Bool(value) => out.serialize_bool(*value),
            Self::Integer(value) => out.serialize_i64(*value),
            Self::Float(value) => out.serialize_f64(*value),
            Self::Text(value) | Self::Date(value) => out.serialize_str(value),
            Self::List(list) => out.collect_seq(list.iter().map(|element| &element.value)),
            Self::Block(block) => Sorted(block, Level::Other).serialize(out),
        }
    }
}
