//! The formats of log lines.

use std::fmt;
use std::str::FromStr;

/// The value of `levee.log_format` and `--log_format`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LogFormat {
    /// nats-server's lines.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known =
            [Self::Text, Self::Json].into_iter().find(|known| known.to_string().eq_ignore_ascii_case(name));
        known.ok_or_else(|| format!("log_format must be text or json, not {name:?}"))
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}
