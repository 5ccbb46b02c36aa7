//! A value that is written in the file, or comes from an environment variable or another file.

use std::fmt;
use std::path::PathBuf;

use anyhow::Context as _;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

const EXPECTED: &str = "a string, {env: NAME} or {file: PATH}";

/// It has no `Debug`, so that it can not be logged.
pub(crate) enum Secret {
    Literal(String),
    Env(String),
    File(PathBuf),
}

impl Secret {
    /// Connectors call this for every connection, so a rotated file needs no restart.
    pub(crate) fn reveal(&self) -> anyhow::Result<String> {
        match self {
            Self::Literal(text) => Ok(text.clone()),
            Self::Env(name) => {
                std::env::var(name).ok().with_context(|| format!("environment variable {name} is not set"))
            }
            Self::File(path) => Ok(super::read_text(path)?.trim_end_matches(['\r', '\n']).to_owned()),
        }
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SecretVisitor)
    }
}

struct SecretVisitor;

/// serde's own error would show the value.
fn unquoted<E: Error>() -> Result<Secret, E> {
    Err(E::invalid_type(serde::de::Unexpected::Other("a number without quotes"), &EXPECTED))
}

impl<'de> Visitor<'de> for SecretVisitor {
    type Value = Secret;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(EXPECTED)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Secret, E> {
        Ok(Secret::Literal(text.to_owned()))
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Secret, E> {
        unquoted()
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Secret, E> {
        unquoted()
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Secret, E> {
        unquoted()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Secret, A::Error> {
        let (entry, more) = (map.next_entry::<String, String>()?, map.next_key::<String>()?);
        match (entry, more) {
            (Some((key, name)), None) if key == "env" => Ok(Secret::Env(name)),
            (Some((key, path)), None) if key == "file" => Ok(Secret::File(path.into())),
            _ => Err(A::Error::invalid_value(serde::de::Unexpected::Map, &EXPECTED)),
        }
    }
}
