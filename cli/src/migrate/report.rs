//! What `levee migrate` prints on stdout: a table, or one line of JSON.

use std::fmt::Write as _;

use indicatif::{HumanBytes, HumanCount};
use levee_protocol::api::StreamInfo;
use serde::Serialize;

use super::source::Reached;

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) state: State,
    pub(super) streams: Vec<StreamReport>,
    pub(super) warnings: Vec<String>,
    /// Those of the warnings that the cut-over supersedes.
    #[serde(skip)]
    pub(super) forecasts: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

/// How far the migration as a whole is.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    #[default]
    Failed,
    /// A dry run found no conflict.
    Planned,
    /// Every stream is copied and verified, up to a moment ago.
    InSync,
    /// A cut-over was called off, and the command still follows the source.
    CutoverRefused,
    /// A signal ended the command.
    Stopped,
    /// Every stream is promoted.
    CutOver,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct StreamReport {
    pub(super) name: String,
    pub(super) state: StreamState,
    pub(super) source: Counts,
    pub(super) bytes: u64,
    pub(super) target: Counts,
    /// Messages that this run read from both sides and found equal.
    pub(super) verified: u64,
    /// The sum of their checksums.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) checksum: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StreamState {
    /// The target does not have it yet.
    #[default]
    New,
    Copying,
    InSync,
    CutOver,
    /// It cannot be migrated as things are.
    Conflict,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Counts {
    pub(super) messages: u64,
    pub(super) last_seq: u64,
    /// Durable consumers, or Kafka groups with an offset.
    pub(super) consumers: usize,
}

impl StreamState {
    pub(super) fn of(reached: Reached, has_standby: bool) -> Self {
        match reached {
            Reached::Promoted => Self::CutOver,
            Reached::Verified => Self::InSync,
            _ if has_standby => Self::Copying,
            _ => Self::New,
        }
    }
}

impl StreamReport {
    pub(super) fn of(source: &StreamInfo, consumers: usize) -> Self {
        let state = &source.state;
        Self {
            name: source.config.name.clone(),
            source: Counts { messages: state.messages, last_seq: state.last_seq.0, consumers },
            bytes: state.bytes,
            ..Self::default()
        }
    }

    fn row(&self) -> [String; 8] {
        let state = match self.state {
            StreamState::New => "new",
            StreamState::Copying => "copying",
            StreamState::InSync => "in sync",
            StreamState::CutOver => "cut over",
            StreamState::Conflict => "conflict",
        };
        let count = |count| HumanCount(count).to_string();
        [
            self.name.clone(),
            state.to_owned(),
            // Kafka does not tell sizes.
            if self.bytes == 0 && self.source.messages > 0 {
                "-".to_owned()
            } else {
                HumanBytes(self.bytes).to_string()
            },
            count(self.source.messages),
            count(self.target.messages),
            count(self.verified),
            self.source.consumers.to_string(),
            self.checksum.as_deref().and_then(|checksum| checksum.get(..12)).unwrap_or("-").to_owned(),
        ]
    }
}

impl Report {
    pub(super) fn print(&self, json: bool) {
        if json {
            println!("{}", serde_json::to_string(self).expect("a report is plain JSON"));
        } else {
            print!("{}", self.text());
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if !self.streams.is_empty() {
            let header =
                ["STREAM", "STATE", "SIZE", "ON SOURCE", "ON TARGET", "VERIFIED", "CONSUMERS", "CHECKSUM"];
            let rows =
                std::iter::once(header.map(str::to_owned)).chain(self.streams.iter().map(StreamReport::row));
            text.push_str(&crate::table::align(rows));
            text.push('\n');
        }
        for stream in &self.streams {
            if let Some(error) = &stream.error {
                let _ = writeln!(text, "{}: {error}", stream.name);
            }
        }
        if matches!(self.state, State::Planned | State::CutOver) {
            for warning in &self.warnings {
                let _ = writeln!(text, "Warning: {warning}");
            }
        }
        text + match self.state {
            State::Planned => "This was a dry run: nothing was changed.\n",
            State::InSync => {
                "The copy is in sync and verified. The target accepts publishes after the cut-over.\n"
            }
            State::Stopped => "Stopped. Run the command again to continue.\n",
            State::CutOver if self.error.is_none() => {
                "Cut over. Point the clients at Levee. The source is unchanged.\n"
            }
            State::CutOver | State::CutoverRefused | State::Failed => "",
        }
    }
}
