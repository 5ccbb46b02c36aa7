//! The result of a command: one row for each stream, and notes on what to do next.

use anyhow::{Result, ensure};
use levee_protocol::api::site::{Lag, Rejoined, Replication};
use serde::Serialize;

use crate::site::Options;
use crate::table;

/// The names are those of the JSON output.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Done,
    /// A dry run would have changed it.
    Planned,
    /// It already was as the command leaves it.
    Unchanged,
    /// `--all` does not apply to it.
    Skipped,
    Failed,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Row {
    pub(super) stream: String,
    pub(super) result: Outcome,
    pub(super) detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_seq: Option<u64>,
    /// The last known lag before a promotion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lag: Option<Lag>,
    #[serde(skip_serializing_if = "Option::is_none")]
    diverged_messages: Option<u64>,
    /// The diverged messages are those after this sequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    common_seq: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    diverged_stream: String,
}

impl Row {
    pub(super) fn new(stream: &str, result: Outcome, detail: impl Into<String>) -> Self {
        Self {
            stream: stream.to_owned(),
            result,
            detail: detail.into(),
            epoch: None,
            last_seq: None,
            lag: None,
            diverged_messages: None,
            common_seq: None,
            diverged_stream: String::new(),
        }
    }

    pub(super) fn failed(stream: &str, error: &anyhow::Error) -> Self {
        Self::new(stream, Outcome::Failed, format!("{error:#}"))
    }

    /// A stream that the command does not apply to. That is a failure only if `--stream` named it.
    pub(super) fn not_applicable(stream: &str, reason: impl Into<String>, options: &Options) -> Self {
        Self::new(stream, if options.all { Outcome::Skipped } else { Outcome::Failed }, reason)
    }

    pub(super) fn with_state(self, state: &Replication) -> Self {
        Self { epoch: Some(state.epoch), last_seq: Some(state.last_seq), ..self }
    }

    pub(super) fn with_divergence(self, rejoined: &Rejoined) -> Self {
        let diverged_stream = rejoined.diverged_stream.clone();
        Self {
            diverged_messages: Some(rejoined.diverged_messages),
            common_seq: Some(rejoined.common_seq),
            diverged_stream,
            ..self
        }
    }

    /// The row of a plan that was carried out.
    pub(super) fn carried_out(self) -> Self {
        Self { result: Outcome::Done, ..self }
    }

    /// A later step failed. The row keeps what was done before it.
    pub(super) fn failed_later(self, error: &anyhow::Error) -> Self {
        Self { result: Outcome::Failed, detail: format!("{}; {error:#}", self.detail), ..self }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    site: String,
    from: String,
    dry_run: bool,
    pub(super) streams: Vec<Row>,
    pub(super) notes: Vec<String>,
}

impl Report {
    pub(super) fn new(site: &str, options: &Options) -> Self {
        let (site, from) = (site.to_owned(), options.from.clone());
        Self { site, from, dry_run: options.dry_run, streams: Vec::new(), notes: Vec::new() }
    }

    pub(super) fn has(&self, outcome: Outcome) -> bool {
        self.streams.iter().any(|row| row.result == outcome)
    }

    /// Adds a note for each stream that holds diverged messages. `site` is where those streams are.
    pub(super) fn note_divergence(&mut self, site: &str) {
        let verb = if self.dry_run { "would keep" } else { "keeps" };
        for row in self.streams.iter().filter(|row| !row.diverged_stream.is_empty()) {
            let messages = table::count(row.diverged_messages.unwrap_or(0), "message");
            self.notes.push(format!(
                "{site} {verb} the {messages} that only it had in the stream {}, from sequence {} on.",
                row.diverged_stream,
                row.common_seq.unwrap_or(0) + 1
            ));
        }
    }

    /// Prints the report, and fails if a stream did.
    pub(super) fn finish(mut self, options: &Options) -> Result<()> {
        self.streams.sort_by(|one, other| one.stream.cmp(&other.stream));
        table::print(&if options.json { serde_json::to_string_pretty(&self)? + "\n" } else { self.text() });
        let failed = self.streams.iter().filter(|row| row.result == Outcome::Failed).count();
        ensure!(
            failed == 0,
            "{failed} of {} failed; the command can be run again",
            table::count(self.streams.len() as u64, "stream")
        );
        Ok(())
    }

    fn text(&self) -> String {
        let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        let rows = self.streams.iter().map(|row| {
            let result = match row.result {
                Outcome::Done => "done",
                Outcome::Planned => "planned",
                Outcome::Unchanged => "unchanged",
                Outcome::Skipped => "skipped",
                Outcome::Failed => "FAILED",
            };
            [
                row.stream.clone(),
                result.to_owned(),
                number(row.epoch),
                number(row.last_seq),
                row.detail.clone(),
            ]
        });
        let mut parts = Vec::new();
        if !self.streams.is_empty() {
            parts.push(table::render(["STREAM", "RESULT", "EPOCH", "LAST SEQ", "DETAIL"], rows));
        }
        let dry_run = self.dry_run.then_some("This was a dry run: nothing was changed.");
        let notes = self.notes.iter().map(String::as_str).chain(dry_run);
        parts.push(notes.map(|note| table::printable(note) + "\n").collect());
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }
}
