//! The results of the backup commands, as text.

use indicatif::{HumanBytes, HumanCount};
use levee_backup::prune::Pruned;
use levee_backup::restore::{Outcome, Report};
use levee_backup::verify::Verified;
use levee_backup::{Error, Omission, Summary};
use levee_protocol::time::Nanos;
use serde::Serialize;

use crate::table::{self, count};

/// The backups at a URL.
#[derive(Serialize)]
pub(super) struct Listing {
    backups: Vec<Summary>,
    /// Why each of the others can not be read.
    pub(super) unreadable: Vec<String>,
}

impl Listing {
    pub(super) fn of(listed: Vec<Result<Summary, Error>>) -> Self {
        let unreadable = listed.iter().filter_map(|one| one.as_ref().err()).map(Error::to_string).collect();
        Self { backups: listed.into_iter().flatten().collect(), unreadable }
    }

    pub(super) fn text(&self) -> String {
        let rows = self.backups.iter().map(|backup| {
            [
                backup.id.clone(),
                table::duration(took(backup)),
                backup.accounts.to_string(),
                backup.streams.to_string(),
                HumanCount(backup.messages).to_string(),
                HumanBytes(backup.bytes).to_string(),
                HumanBytes(backup.uploaded_bytes).to_string(),
                match backup.left_out.len() {
                    0 => "complete".to_owned(),
                    omissions => format!("incomplete: {}", count(omissions as u64, "omission")),
                },
            ]
        });
        let header = ["BACKUP", "TOOK", "ACCOUNTS", "STREAMS", "MESSAGES", "SIZE", "UPLOADED", "STATE"];
        let table =
            if self.backups.is_empty() { "No backups.\n".to_owned() } else { table::render(header, rows) };
        self.unreadable.iter().fold(table, |text, error| text + &table::printable(error) + "\n")
    }
}

pub(super) fn created(backup: &Summary) -> String {
    let state = if backup.left_out.is_empty() { "complete" } else { "INCOMPLETE" };
    format!(
        "Backup {} is {state}: {} in {} of {}. It uploaded {} in {}.\n{}",
        backup.id,
        count(backup.messages, "message"),
        count(backup.streams as u64, "stream"),
        count(backup.accounts as u64, "account"),
        HumanBytes(backup.uploaded_bytes),
        table::duration(took(backup)),
        omissions("Left out", &backup.left_out)
    )
}

pub(super) fn verified(results: &[Verified]) -> String {
    let texts = results.iter().map(|Verified { id, damage, left_out }| {
        let state = match (damage.is_empty(), left_out.is_empty()) {
            (false, _) => "DAMAGED",
            (true, false) => "intact, but INCOMPLETE",
            (true, true) => "intact",
        };
        format!(
            "Backup {id} is {state}.\n{}{}",
            omissions("Damaged", damage),
            omissions("Left out", left_out)
        )
    });
    let is_damaged = results.iter().any(|result| !result.damage.is_empty());
    let advice =
        "Later backups may share the damaged parts. `levee backup create --full` makes one that does not.\n";
    texts.chain(is_damaged.then(|| advice.to_owned())).collect()
}

pub(super) fn pruned(pruned: &Pruned, dry_run: bool) -> String {
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    let removed = pruned.removed.iter().fold(String::new(), |text, id| text + verb + " backup " + id + ".\n");
    let (parts, kept) =
        (count(pruned.removed_parts as u64, "part"), count(pruned.kept.len() as u64, "backup"));
    format!("{removed}{verb} {parts} of {}. Kept: {kept}.\n", HumanBytes(pruned.removed_bytes))
}

pub(super) fn restored(report: &Report) -> String {
    let rows = report.streams.iter().map(|stream| {
        let result = match stream.outcome {
            Outcome::Restored { messages } => {
                let partitions = stream.partitions.map(|partitions| format!(" in {partitions} partitions"));
                format!("restored with {}{}", count(messages, "message"), partitions.unwrap_or_default())
            }
            Outcome::AlreadyRestored => "unchanged: it was restored from this backup before".to_owned(),
        };
        [stream.account.clone(), stream.stream.clone(), result]
    });
    let table = if report.streams.is_empty() {
        String::new()
    } else {
        table::render(["ACCOUNT", "STREAM", "RESULT"], rows)
    };
    format!(
        "{table}The restore from backup {} is {}: {}, {}.\n{}",
        report.backup,
        if report.left_out.is_empty() { "complete" } else { "INCOMPLETE" },
        count(report.streams.len() as u64, "stream"),
        count(report.resources as u64, "gateway resource"),
        omissions("Left out", &report.left_out)
    )
}

const fn took(backup: &Summary) -> Nanos {
    backup.finished.since(backup.started)
}

fn omissions(label: &str, omissions: &[Omission]) -> String {
    let lines = omissions.iter().map(|Omission { account, stream, reason }| {
        let place = match (account.as_str(), stream.as_str()) {
            ("", _) => String::new(),
            (account, "") => format!("account {account}: "),
            (account, stream) => format!("stream {stream} of account {account}: "),
        };
        table::printable(&format!("{label}: {place}{reason}")) + "\n"
    });
    lines.collect()
}
