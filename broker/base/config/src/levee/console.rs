//! The `levee.console` option.

use serde::Serialize;

use crate::grammar::{Entry, Problem, Value};

/// What the web console on the monitoring port may do.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsoleMode {
    /// It is not served.
    Off,
    /// It changes nothing.
    #[default]
    ReadOnly,
    /// Users may also do what their permissions allow.
    ReadWrite,
}

impl ConsoleMode {
    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::ReadOnly => "read_only",
            Self::ReadWrite => "read_write",
        }
    }
}

pub(super) fn read(entry: &Entry) -> Result<ConsoleMode, Problem> {
    let modes = [ConsoleMode::Off, ConsoleMode::ReadOnly, ConsoleMode::ReadWrite];
    let mode = match &entry.value {
        // The grammar reads an unquoted `off` as a boolean.
        Value::Bool(false) => Some(ConsoleMode::Off),
        Value::Text(name) => modes.into_iter().find(|mode| name.eq_ignore_ascii_case(mode.name())),
        _ => None,
    };
    mode.ok_or_else(|| entry.problem("levee.console must be off, read_only or read_write".to_owned()))
}
