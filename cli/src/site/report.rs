//! The result of a command: one row for each stream, and notes on what to do next.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use levee_failover::loss::AcknowledgedLoss;
use levee_failover::{LeftOut, LeftOutKind, SiteView};
use levee_protocol::api::site::resources::ResourceStatus;
use levee_protocol::api::site::{Conflict, ConflictKind, Lag, Rejoined, Replication};
use serde::Serialize;

use crate::exit::Exit;
use crate::site::accounts::{self, InAccount};
use crate::site::api::Snapshot;
use crate::site::check::Findings;
use crate::site::resources::Resources;
use crate::site::{Options, partitions};
use crate::table;

/// In place of a stream's name, in a row that concerns a whole account.
pub(super) const ALL_STREAMS: &str = "*";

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

impl Outcome {
    /// The outcome of a partitioned stream is the highest of its partitions'.
    const fn rank(self) -> u8 {
        match self {
            Self::Skipped => 0,
            Self::Unchanged => 1,
            Self::Planned => 2,
            Self::Done => 3,
            Self::Failed => 4,
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Row {
    /// Empty unless the command acts on all accounts.
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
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
    pub(super) is_lag_lower_bound: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) acknowledged_loss: Option<AcknowledgedLoss>,
    #[serde(skip_serializing_if = "Option::is_none")]
    diverged_messages: Option<u64>,
    /// The diverged messages are those after this sequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    common_seq: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    diverged_stream: String,
    /// The rows that this one sums up, if the stream is partitioned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<Self>,
}

impl Row {
    pub(super) fn new(stream: &str, result: Outcome, detail: impl Into<String>) -> Self {
        Self {
            account: String::new(),
            stream: stream.to_owned(),
            result,
            detail: detail.into(),
            epoch: None,
            last_seq: None,
            lag: None,
            is_lag_lower_bound: None,
            acknowledged_loss: None,
            diverged_messages: None,
            common_seq: None,
            diverged_stream: String::new(),
            partitions: Vec::new(),
        }
    }

    /// The row of a partitioned stream.
    pub(super) fn of_partitions(stream: &str, mut rows: Vec<Self>) -> Self {
        rows.sort_by_key(|row| (Reverse(row.result.rank()), row.stream.len(), row.stream.clone()));
        let result = rows.first().map_or(Outcome::Unchanged, |row| row.result);
        let mut detail =
            partitions::details(rows.iter().map(|row| (row.stream.as_str(), row.detail.as_str())));
        let sum = |of: fn(&Self) -> Option<u64>| rows.iter().filter_map(of).reduce(u64::saturating_add);
        let (last_seq, diverged_messages) = (sum(|row| row.last_seq), sum(|row| row.diverged_messages));
        // The count in a shared text is not the sum.
        if rows.iter().any(|row| row.detail == detail && row.diverged_messages != diverged_messages) {
            detail.insert_str(0, "each partition: ");
        }
        Self {
            epoch: rows.iter().filter_map(|row| row.epoch).max(),
            last_seq,
            diverged_messages,
            acknowledged_loss: rows.iter().filter_map(|row| row.acknowledged_loss).max(),
            partitions: rows,
            ..Self::new(stream, result, detail)
        }
    }

    /// The rows of its partitions, or else itself.
    pub(super) fn unfolded(self) -> Vec<Self> {
        if self.partitions.is_empty() { vec![self] } else { self.partitions }
    }

    pub(super) fn failed(stream: &str, error: &anyhow::Error) -> Self {
        Self::new(stream, Outcome::Failed, format!("{error:#}"))
    }

    /// A stream that the command does not apply to. That is a failure only if `--stream` named it.
    pub(super) fn not_applicable(stream: &str, reason: impl Into<String>, options: &Options) -> Self {
        Self::new(stream, if options.selects_all() { Outcome::Skipped } else { Outcome::Failed }, reason)
    }

    pub(super) fn left_out(LeftOut { stream, kind, detail }: &LeftOut, here: &SiteView) -> Self {
        let (outcome, state) = match (kind, here.streams.get(stream)) {
            (LeftOutKind::Unchanged, state) => (Outcome::Unchanged, state),
            (LeftOutKind::Skipped, state) => {
                (Outcome::Skipped, state.filter(|state| state.origin_loss.is_some()))
            }
            (LeftOutKind::Failed, _) => (Outcome::Failed, None),
        };
        state.into_iter().fold(Self::new(stream, outcome, detail), Self::with_state)
    }

    /// Its account and stream.
    pub(super) fn key(&self) -> (String, String) {
        (self.account.clone(), self.stream.clone())
    }

    pub(super) fn in_account(self, account: &str) -> Self {
        Self { account: account.to_owned(), ..self }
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

    pub(super) const fn has_diverged(&self) -> bool {
        !self.diverged_stream.is_empty()
    }

    /// The row of a plan that was carried out.
    pub(super) fn carried_out(self) -> Self {
        let result = if self.result == Outcome::Planned { Outcome::Done } else { self.result };
        Self { result, partitions: self.partitions.into_iter().map(Self::carried_out).collect(), ..self }
    }

    /// A later step failed. The row keeps what was done before it.
    pub(super) fn failed_later(self, error: &anyhow::Error) -> Self {
        self.failed_because(&format!("{error:#}"))
    }

    pub(super) fn failed_because(self, reason: &str) -> Self {
        Self { result: Outcome::Failed, detail: format!("{}; {reason}", self.detail), ..self }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    site: String,
    from: String,
    dry_run: bool,
    pub(super) streams: Vec<Row>,
    conflicts: Vec<InAccount<Conflict>>,
    resources: Vec<InAccount<ResourceStatus>>,
    pub(super) notes: Vec<String>,
    /// By account and partition, the name of its stream.
    #[serde(skip)]
    wholes: BTreeMap<(String, String), String>,
}

impl Report {
    pub(super) fn new(site: &str, options: &Options) -> Self {
        let (site, from) = (site.to_owned(), options.from.clone());
        Self {
            site,
            from,
            dry_run: options.dry_run,
            streams: Vec::new(),
            conflicts: Vec::new(),
            resources: Vec::new(),
            notes: Vec::new(),
            wholes: BTreeMap::new(),
        }
    }

    /// Has the partitions of a site's streams reported together.
    pub(super) fn learn_partitions(&mut self, site: &Snapshot) {
        for stream in site.streams.values().filter(|stream| !stream.partition_of.is_empty()) {
            self.wholes
                .insert((site.account().to_owned(), stream.stream.clone()), stream.partition_of.clone());
        }
    }

    /// Adds the result of a command in one account. Among all accounts, an error in one is a row and stops no other.
    pub(super) fn absorb(&mut self, account: &str, result: Result<Self>) -> Result<()> {
        match result {
            Ok(mut other) => {
                other.streams.iter_mut().for_each(|row| account.clone_into(&mut row.account));
                self.append(other);
            }
            Err(error) if account.is_empty() => return Err(error),
            Err(error) => self.streams.push(Row::failed(ALL_STREAMS, &error).in_account(account)),
        }
        Ok(())
    }

    pub(super) fn append(&mut self, other: Self) {
        self.streams.extend(other.streams);
        self.conflicts.extend(other.conflicts);
        self.resources.extend(other.resources);
        self.notes.extend(other.notes);
        self.wholes.extend(other.wholes);
    }

    /// Adds notes that concern one account.
    pub(super) fn note(&mut self, account: &str, notes: impl IntoIterator<Item = String>) {
        self.notes.extend(notes.into_iter().map(|note| accounts::note(account, &note)));
    }

    /// Lists the conflicts, and adds the warnings as notes. The caller fails the rows of the others.
    pub(super) fn add_findings(&mut self, account: &str, findings: &Findings) {
        self.conflicts.extend(InAccount::all(account, findings.all().cloned()));
        self.note(account, findings.warnings());
    }

    pub(super) fn has_conflict(&self, kind: ConflictKind) -> bool {
        self.conflicts.iter().any(|conflict| conflict.item.kind == kind)
    }

    pub(super) fn add_resources(&mut self, account: &str, resources: Resources) {
        self.note(account, resources.notes());
        self.resources.extend(InAccount::all(account, resources.rows));
    }

    /// Fails the rows, so far all of one account, for which `reason` has one.
    pub(super) fn fail_where(&mut self, reason: impl Fn(&str) -> Option<String>) {
        for row in &mut self.streams {
            if let Some(reason) = reason(&row.stream) {
                *row = row.clone().failed_because(&reason);
            }
        }
    }

    pub(super) fn has(&self, outcome: Outcome) -> bool {
        self.streams.iter().any(|row| row.result == outcome)
    }

    /// Whether the command could not even begin in an account.
    pub(super) fn has_failed_as_a_whole(&self, account: &str) -> bool {
        self.streams.iter().any(|row| row.account == account && row.stream == ALL_STREAMS)
    }

    /// Adds a note for each stream that holds diverged messages. `site` is where those streams are.
    pub(super) fn note_divergence(&mut self, site: &str) {
        let verb = if self.dry_run { "would keep" } else { "keeps" };
        for row in self.streams.iter().filter(|row| row.has_diverged()) {
            let messages = table::count(row.diverged_messages.unwrap_or(0), "message");
            let note = format!(
                "{site} {verb} the {messages} that diverged in the stream {}, from sequence {} on.",
                row.diverged_stream,
                row.common_seq.unwrap_or(0) + 1
            );
            self.notes.push(accounts::note(&row.account, &note));
        }
    }

    /// The rows of a dry run, as the first part of a plan.
    pub(super) fn into_plan(mut self) -> String {
        if self.streams.is_empty() {
            return String::new();
        }
        self.fold_partitions();
        let rows = self.streams.into_iter().map(|Row { account, stream, result, detail, .. }| {
            [account, stream, if result == Outcome::Failed { format!("FAILS: {detail}") } else { detail }]
        });
        table::render(["ACCOUNT", "STREAM", "PLAN"], rows) + "\n"
    }

    fn fold_partitions(&mut self) {
        let whole = |row: &Row| Some((row.account.clone(), self.wholes.get(&row.key())?.clone()));
        let merge = |(account, stream): (String, String), rows| {
            vec![Row::of_partitions(&stream, rows).in_account(&account)]
        };
        self.streams = partitions::fold(std::mem::take(&mut self.streams), whole, merge);
        self.streams.sort_by_cached_key(Row::key);
    }

    /// Prints the report, and ends the command with [`Exit::Problem`] if a stream has failed.
    pub(super) fn finish(mut self, options: &Options) -> Result<()> {
        self.fold_partitions();
        let mut seen = BTreeSet::new();
        self.notes.retain(|note| seen.insert(note.clone()));
        table::print(&if options.json { serde_json::to_string_pretty(&self)? + "\n" } else { self.text() });
        let failed = self.streams.iter().filter(|row| row.result == Outcome::Failed).count();
        let streams = table::count(self.streams.len() as u64, "stream");
        Exit::Problem
            .ensure(failed == 0, format!("{failed} of {streams} failed; the command can be run again"))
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
                row.account.clone(),
                row.stream.clone(),
                result.to_owned(),
                number(row.epoch),
                number(row.last_seq),
                row.detail.clone(),
            ]
        });
        let mut parts = Vec::new();
        if !self.streams.is_empty() {
            parts.push(table::render(["ACCOUNT", "STREAM", "RESULT", "EPOCH", "LAST SEQ", "DETAIL"], rows));
        }
        let dry_run = self.dry_run.then_some("This was a dry run: nothing was changed.");
        let notes = self.notes.iter().map(String::as_str).chain(dry_run);
        parts.push(notes.map(|note| table::printable(note) + "\n").collect());
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_that_all_partitions_share_is_not_shown_as_their_sum() {
        for (diverged_messages, expected) in [(0, "0 diverged"), (9, "each partition: 9 diverged")] {
            let rejoined = Rejoined { diverged_messages, ..Rejoined::default() };
            let row = |name| {
                Row::new(name, Outcome::Done, format!("{diverged_messages} diverged"))
                    .with_divergence(&rejoined)
            };

            assert_eq!(Row::of_partitions("S", vec![row("first"), row("second")]).detail, expected);
        }
    }
}
