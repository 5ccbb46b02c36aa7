//! The result of a drill: a verdict for each stream, consumer and gateway resource.

use std::cmp::Reverse;

use anyhow::Result;
use levee_failover::drill::{StreamRow, Verdict};
use levee_failover::loss::AcknowledgedLoss;
use levee_protocol::api::site::Conflict;
use levee_protocol::api::site::resources::ResourceStatus;
use serde::Serialize;

use crate::site::accounts::{self, InAccount};
use crate::site::partitions;
use crate::site::resources::Resources;
use crate::table;

#[derive(Debug, Serialize)]
pub(super) struct Report {
    site: String,
    from: String,
    /// Whether everything is known to be protected, and a promotion to work.
    is_ready: bool,
    pub(super) is_reachable: bool,
    /// The other site lacks streams that it has no record of deleting.
    pub(super) has_lost_streams: bool,
    /// The site stands by for streams that do not exist yet, so it is ready without a standby.
    #[serde(skip)]
    pub(super) awaits_streams: bool,
    pub(super) streams: Vec<InAccount<Row>>,
    pub(super) conflicts: Vec<InAccount<Conflict>>,
    resources: Vec<InAccount<ResourceStatus>>,
    pub(super) notes: Vec<String>,
    /// The same resources as text.
    #[serde(skip)]
    resource_tables: Vec<String>,
}

/// The last line of a drill.
#[derive(Debug, Serialize)]
pub(in crate::site) struct Readiness {
    from: String,
    is_ready: bool,
    pub(in crate::site) verdict: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) own: StreamRow,
    /// The rows that this one sums up, if the stream is partitioned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<StreamRow>,
}

impl From<StreamRow> for Row {
    fn from(own: StreamRow) -> Self {
        Self { own, partitions: Vec::new() }
    }
}

impl Report {
    pub(super) fn new(site: &str, from: &str) -> Self {
        Self {
            site: site.to_owned(),
            from: from.to_owned(),
            is_ready: true,
            is_reachable: true,
            has_lost_streams: false,
            awaits_streams: false,
            streams: Vec::new(),
            conflicts: Vec::new(),
            resources: Vec::new(),
            notes: Vec::new(),
            resource_tables: Vec::new(),
        }
    }

    pub(super) fn add_resources(&mut self, account: &str, resources: Resources) {
        self.is_ready &= resources.is_protected();
        self.notes.extend(resources.warning.iter().map(|warning| accounts::note(account, warning)));
        if !resources.rows.is_empty() {
            self.resource_tables.push(format!(
                "{}\n{}",
                accounts::note(account, "Gateway resources"),
                resources.table()
            ));
        }
        self.resources.extend(InAccount::all(account, resources.rows));
    }

    pub(super) fn append(&mut self, other: Self) {
        self.is_ready &= other.is_ready;
        self.is_reachable &= other.is_reachable;
        self.has_lost_streams |= other.has_lost_streams;
        self.streams.extend(other.streams);
        self.conflicts.extend(other.conflicts);
        self.resources.extend(other.resources);
        self.notes.extend(other.notes);
        self.resource_tables.extend(other.resource_tables);
    }

    /// If the other site is gone, nothing can be confirmed, but a promotion may be just what is needed.
    pub(super) fn readiness(&self) -> Readiness {
        let (site, from, rows) = (&self.site, &self.from, || self.streams.iter().map(|row| &row.item.own));
        let ready = rows().filter(|row| row.result == Verdict::Ready).count();
        let concerned = rows().filter(|row| row.result != Verdict::Skipped).count();
        let has_nothing = concerned == 0 && !self.awaits_streams;
        let count = if has_nothing {
            "it has no standby to promote".to_owned()
        } else {
            format!("{ready} of {} can be promoted", table::count(concerned as u64, "stream"))
        };
        let is_gone = !self.is_reachable || self.has_lost_streams;
        let is_ready = self.is_ready && !is_gone && !has_nothing && !rows().any(StreamRow::is_problem);
        let verdict = if is_gone && ready > 0 {
            let state = if self.has_lost_streams { "has lost streams" } else { "does not respond" };
            format!(
                "Site {site} can take over from {from}, which {state}: {count}, with `levee site promote`."
            )
        } else {
            format!(
                "Site {site} is {} to take over from {from}: {count}.",
                if is_ready { "ready" } else { "NOT READY" }
            )
        };
        Readiness { from: from.clone(), is_ready, verdict }
    }

    /// Prints the report, and returns whether all is well.
    pub(super) fn finish(mut self, as_json: bool) -> Result<bool> {
        let has_problems = self.streams.iter().any(|row| row.item.own.is_problem());
        self.is_ready = self.readiness().is_ready;
        if !has_problems
            && self
                .streams
                .iter()
                .any(|row| row.item.own.acknowledged_loss == Some(AcknowledgedLoss::NoneInZeroLossMode))
        {
            self.notes.push(AcknowledgedLoss::zero_loss_note(&self.from));
        }
        table::print(&if as_json { serde_json::to_string_pretty(&self)? + "\n" } else { self.text() });
        Ok(self.is_ready)
    }

    fn text(&self) -> String {
        let mut rows = Vec::new();
        for InAccount { account, item: Row { own: row, .. } } in &self.streams {
            let line = |consumer: &str, result: &str, missing: String, detail: &str| {
                [
                    account.clone(),
                    row.stream.clone(),
                    consumer.to_owned(),
                    result.to_owned(),
                    missing,
                    detail.to_owned(),
                ]
            };
            rows.push(line("", label(row.result), missing(row), &row.detail));
            rows.extend(
                row.consumers
                    .iter()
                    .map(|one| line(&one.consumer, label(one.result), String::new(), &one.detail)),
            );
            if row.consumers_not_listed > 0 {
                rows.push(line(&format!("({} more)", row.consumers_not_listed), "", String::new(), ""));
            }
        }
        let mut parts = Vec::new();
        if !rows.is_empty() {
            parts.push(table::render(
                ["ACCOUNT", "STREAM", "CONSUMER", "RESULT", "WOULD BE MISSING", "DETAIL"],
                rows,
            ));
        }
        parts.extend(self.resource_tables.iter().cloned());
        let verdict = self.readiness().verdict;
        parts.push(self.notes.iter().chain([&verdict]).map(|note| table::printable(note) + "\n").collect());
        parts.join("\n")
    }
}

/// The row of a partitioned stream.
pub(super) fn of_partitions(stream: &str, rows: Vec<Row>) -> Row {
    let mut all: Vec<StreamRow> = rows.into_iter().map(|row| row.own).collect();
    all.sort_by_key(|row| Reverse(row.result));
    let result = all.first().map_or(Verdict::Skipped, |row| row.result);
    let detail = partitions::details(all.iter().map(|row| (row.stream.as_str(), row.detail.as_str())));
    let rows: Vec<&StreamRow> = all.iter().filter(|row| row.result != Verdict::Skipped).collect();
    let mut whole = StreamRow {
        missing_messages: rows.iter().filter_map(|row| row.missing_messages).reduce(u64::saturating_add),
        is_lower_bound: rows.iter().any(|row| row.is_lower_bound || row.missing_messages.is_none()),
        acknowledged_loss: rows.iter().filter_map(|row| row.acknowledged_loss).max(),
        consumers_not_listed: rows.iter().map(|row| row.consumers_not_listed).max().unwrap_or(0),
        ..StreamRow::new(stream, result, detail)
    };
    whole.consumers.extend(rows.iter().flat_map(|row| &row.consumers).cloned());
    whole.consumers.sort_by_key(|row| (row.consumer.clone(), Reverse(row.result)));
    whole.consumers.dedup_by(|later, first| later.consumer == first.consumer);
    Row { own: whole, partitions: all }
}

const fn label(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Ready => "ready",
        Verdict::Behind => "behind",
        Verdict::Skipped => "skipped",
        Verdict::Unprotected => "UNPROTECTED",
        Verdict::WouldFail => "WOULD FAIL",
    }
}

fn missing(row: &StreamRow) -> String {
    match row.missing_messages {
        None if row.result == Verdict::Skipped => table::NONE.to_owned(),
        None => "unknown".to_owned(),
        Some(0) if row.is_lower_bound => "any since the last contact".to_owned(),
        Some(messages) if row.is_lower_bound => {
            format!("at least {}", table::count(messages, "message"))
        }
        Some(messages) => table::count(messages, "message"),
    }
}
