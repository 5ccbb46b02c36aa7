//! The query parameters of a report.

use std::collections::HashMap;

use serde::Deserialize;

use super::healthz::LEAVES_CONNECTED;

/// Query parameters. Those with an empty value are ignored.
#[derive(Default, Deserialize)]
#[serde(from = "HashMap<String, String>")]
pub(crate) struct Parameters(HashMap<String, String>);

impl Parameters {
    /// Sets a parameter, unless the value is empty.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.0.insert(name.to_owned(), value.to_owned());
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&String> {
        self.0.get(name)
    }

    /// False if it is not given.
    pub(super) fn boolean(&self, name: &'static str) -> Result<bool, InvalidParameter> {
        match self.get(name).map(|text| text.to_ascii_lowercase()).as_deref() {
            None | Some("0" | "f" | "false" | "off" | "no") => Ok(false),
            Some("1" | "t" | "true" | "on" | "yes" | "detail") => Ok(true),
            Some(text) => Err(InvalidParameter::Boolean { name, text: text.to_owned() }),
        }
    }

    /// 0 if it is not given.
    pub(super) fn integer(&self, name: &'static str) -> Result<i64, InvalidParameter> {
        let Some(text) = self.get(name) else { return Ok(0) };
        text.parse().map_err(|_| InvalidParameter::Integer { name, text: text.clone() })
    }

    /// `default` unless it is positive.
    pub(super) fn count(&self, name: &'static str, default: usize) -> Result<usize, InvalidParameter> {
        let count = usize::try_from(self.integer(name)?).unwrap_or(0);
        Ok(if count == 0 { default } else { count })
    }
}

impl From<HashMap<String, String>> for Parameters {
    fn from(mut parameters: HashMap<String, String>) -> Self {
        // A probe that names this check without a value must not pass unchecked.
        if let Some(value) = parameters.get_mut(LEAVES_CONNECTED)
            && value.is_empty()
        {
            value.push_str("true");
        }
        parameters.retain(|_, value| !value.is_empty());
        Self(parameters)
    }
}

/// A parameter that a report refuses. The messages begin like nats-server's.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum InvalidParameter {
    #[error("Error decoding boolean for '{name}': \"{text}\" is neither true nor false")]
    Boolean { name: &'static str, text: String },
    #[error("Error decoding int for '{name}': \"{text}\" is not an integer")]
    Integer { name: &'static str, text: String },
    #[error("Error decoding uint64 for 'cid': \"{0}\" is not a number")]
    ConnectionId(String),
    #[error("Error decoding state for {0}")]
    State(String),
    #[error("invalid sorting option: {0}")]
    Sort(String),
    #[error("sort by {0} only valid on closed connections")]
    SortOfOpenConnections(String),
    #[error("filter by subject only valid with account filtering")]
    FilterWithoutAccount,
    #[error("invalid test subject, must be valid publish subject: {0}")]
    TestSubject(String),
    #[error("Account {0} does not exist")]
    UnknownAccount(String),
}
