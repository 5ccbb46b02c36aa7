//! The results of the backup commands, as text.

use indicatif::{HumanBytes, HumanCount};
use levee_backup::prune::Pruned;
use levee_backup::restore::{Action, Outcome, Report};
use levee_backup::verify::Verified;
use levee_backup::{Error, NameTags, Omission, Summary};
use levee_protocol::time::Nanos;
use serde::Serialize;

use crate::table::{self, count};

/// The backups at a URL.
#[derive(Serialize)]
pub(super) struct Listing {
    backups: Vec<Summary>,
    /// Why each of the others can not be read.
    unreadable: Vec<String>,
}

impl Listing {
    pub(super) fn of(listed: Vec<Result<Summary, Error>>) -> Self {
        let unreadable = listed.iter().filter_map(|one| one.as_ref().err()).map(Error::to_string).collect();
        Self { backups: listed.into_iter().flatten().collect(), unreadable }
    }

    pub(super) fn is_good(&self) -> bool {
        self.unreadable.is_empty() && self.backups.iter().all(|backup| backup.unreadable.is_none())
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
                    _ if backup.unreadable.is_some() => "UNREADABLE".to_owned(),
                    0 => "complete".to_owned(),
                    omissions => format!("incomplete: {}", count(omissions as u64, "omission")),
                } + if backup.holds_erased { ", may hold erased messages" } else { "" },
            ]
        });
        let header = ["BACKUP", "TOOK", "ACCOUNTS", "STREAMS", "MESSAGES", "SIZE", "UPLOADED", "STATE"];
        let table =
            if self.backups.is_empty() { "No backups.\n".to_owned() } else { table::render(header, rows) };
        let latest =
            self.backups.iter().rev().find_map(|backup| Some((&backup.id, backup.unreadable.as_ref()?)));
        let example = latest.map(|(id, why)| format!("Backup {id}: {why}"));
        example
            .iter()
            .chain(&self.unreadable)
            .fold(table, |text, error| text + &table::printable(error) + "\n")
    }
}

pub(super) fn created(backup: &Summary) -> String {
    let state = if backup.left_out.is_empty() { "complete" } else { "INCOMPLETE" };
    let lock = backup.locked_until.filter(|until| *until > backup.finished);
    let lock = lock
        .map(|until| format!("Object Lock protects its oldest and its newest object until {until}.\n"))
        .unwrap_or_default();
    let warnings: String = backup.warnings.iter().map(|text| warning(text)).collect();
    format!(
        "Backup {} is {state}: {} in {} of {}. It uploaded {} in {}.\n{lock}{warnings}{}{}",
        backup.id,
        count(backup.messages, "message"),
        count(backup.streams as u64, "stream"),
        count(backup.accounts as u64, "account"),
        HumanBytes(backup.uploaded_bytes),
        table::duration(took(backup)),
        // A verification lists them too.
        omissions(
            "Left out",
            if backup.verified.is_some() { &[] } else { &backup.left_out },
            &backup.name_tags
        ),
        verified(backup.verified.as_slice())
    )
}

pub(super) fn verified(results: &[Verified]) -> String {
    let texts = results.iter().map(|Verified { id, damage, left_out, name_tags, .. }| {
        let state = match (damage.is_empty(), left_out.is_empty()) {
            (false, _) => "DAMAGED",
            (true, false) => "intact, but INCOMPLETE",
            (true, true) => "intact",
        };
        format!(
            "Backup {id} is {state}.\n{}{}",
            omissions("Damaged", damage, name_tags),
            omissions("Left out", left_out, name_tags)
        )
    });
    let advice =
        results.iter().find(|result| !result.damage.is_empty()).map(|result| match &result.unrecorded {
            None => "The next backup reads the damaged streams again.\n".to_owned(),
            Some(why) => format!(
                "The damage could not be recorded, so later backups may share it: {}\n\
             `levee backup create --full` makes one that does not.\n",
                table::printable(why)
            ),
        });
    texts.chain(advice).collect()
}

pub(super) fn pruned(pruned: &Pruned, dry_run: bool) -> String {
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    let removed = pruned.removed.iter().fold(String::new(), |text, id| text + verb + " backup " + id + ".\n");
    let (parts, kept) =
        (count(pruned.removed_parts as u64, "part"), count(pruned.kept.len() as u64, "backup"));
    let damage = pruned.damage.as_ref().map(|damage| table::printable(&format!("Damaged: {damage}")) + "\n");
    let left = pruned.left.first().map(|first| {
        format!(
            "Not deleted: {} that no kept backup needs, such as {first}. The store does not return them, so they may not be \
             Levee's. --json lists them; delete them by hand.\n",
            count(pruned.left.len() as u64, "object")
        )
    });
    let versions = (pruned.is_versioned && (pruned.removed_parts > 0 || !pruned.removed.is_empty())).then(|| {
        warning(
            "the bucket keeps deleted objects as noncurrent versions. They take space, and hold any erased messages, until a \
             lifecycle rule expires them and their Object Lock has ended",
        )
    });
    let unreadable = (pruned.unreadable_parts > 0).then(|| {
        let parts = count(pruned.unreadable_parts as u64, "archived or missing part");
        warning(&format!(
            "the kept backups need {parts}; `levee backup verify --all` shows which backups are affected"
        ))
    });
    let notes: String = [damage, left, versions, unreadable].into_iter().flatten().collect();
    format!("{removed}{verb} {parts} of {}. Kept: {kept}.\n{notes}", HumanBytes(pruned.removed_bytes))
}

fn warning(text: &str) -> String {
    format!("Warning: {}\n", table::printable(text))
}

pub(super) fn planned(report: &Report) -> String {
    let rows = report.plan.iter().map(|stream| {
        let action = match stream.action {
            Action::Create => "create",
            Action::Resume => "continue",
            Action::Replace => "replace when whole",
            Action::DeleteFirst => "DELETE, then restore",
            Action::Merge => "merge",
        };
        [
            account_name(&stream.account, &report.name_tags),
            stream.stream.clone(),
            if stream.leaves_gap { format!("{action}, with a gap") } else { action.to_owned() },
            HumanCount(stream.messages).to_string(),
            HumanCount(stream.expired).to_string(),
            stream.backup.clone(),
            if stream.discarded == 0 { String::new() } else { count(stream.discarded, "live message") },
        ]
    });
    let header = ["ACCOUNT", "STREAM", "PLAN", "MESSAGES", "EXPIRED", "BACKUP", "DISCARDS"];
    let table = if report.plan.is_empty() {
        "No stream to restore.\n".to_owned()
    } else {
        table::render(header, rows)
    };
    let lists = [("Left out", &report.left_out), ("Note", &report.notices), ("Warning", &report.questions)];
    lists.iter().fold(table, |text, (label, list)| text + &omissions(label, list, &report.name_tags))
}

/// The table of what became of each stream.
fn results(report: &Report) -> String {
    let rows = report.streams.iter().map(|stream| {
        let result = match stream.outcome {
            Outcome::Restored { messages, expired } => {
                let partitions = stream.partitions.map(|partitions| format!(" in {partitions} partitions"));
                let expired =
                    (expired > 0).then(|| format!("; {} more expired at once", HumanCount(expired)));
                let (partitions, expired) = (partitions.unwrap_or_default(), expired.unwrap_or_default());
                format!("restored with {}{partitions}{expired}", count(messages, "message"))
            }
            Outcome::AlreadyRestored => "unchanged: it was restored from this backup before".to_owned(),
            Outcome::Merged { messages } => format!("added {}", count(messages, "message")),
        };
        [account_name(&stream.account, &report.name_tags), stream.stream.clone(), result]
    });
    if report.streams.is_empty() {
        String::new()
    } else {
        table::render(["ACCOUNT", "STREAM", "RESULT"], rows)
    }
}

pub(super) fn merged(report: &Report) -> String {
    format!(
        "{}The merge from backup {} is {}.\n{}{}",
        results(report),
        report.backup,
        if report.left_out.is_empty() { "complete" } else { "INCOMPLETE" },
        omissions("Note", &report.notices, &report.name_tags),
        omissions("Left out", &report.left_out, &report.name_tags)
    )
}

pub(super) fn restored(report: &Report) -> String {
    let (table, mut streams, mut all_messages, mut all_expired) = (results(report), 0, 0, 0);
    for stream in &report.streams {
        if let Outcome::Restored { messages, expired } = stream.outcome {
            (streams, all_messages, all_expired) =
                (streams + 1, all_messages + messages, all_expired + expired);
        }
    }
    let expired = (all_expired > 0).then(|| {
        let messages = count(all_expired, "message");
        format!("Expired at once: {messages}, by `max_age` or a TTL. A copy made with --as keeps them.\n")
    });
    format!(
        "{table}The restore from backup {} is {}. It restored {} in {}, and {}.\n{}{}{}",
        report.backup,
        if report.left_out.is_empty() { "complete" } else { "INCOMPLETE" },
        count(all_messages, "message"),
        count(streams, "stream"),
        count(report.resources as u64, "gateway resource"),
        expired.unwrap_or_default(),
        omissions("Note", &report.notices, &report.name_tags),
        omissions("Left out", &report.left_out, &report.name_tags)
    )
}

/// In operator mode, the name in its JWT. Its public key is added where another account has that name too.
fn account_name(account: &str, tags: &NameTags) -> String {
    match tags.get(account) {
        Some(tag) if tags.values().filter(|other| *other == tag).count() == 1 => tag.clone(),
        Some(tag) => format!("{tag} ({account})"),
        None => account.to_owned(),
    }
}

const fn took(backup: &Summary) -> Nanos {
    backup.finished.since(backup.started)
}

fn omissions(label: &str, omissions: &[Omission], tags: &NameTags) -> String {
    let lines = omissions.iter().map(|Omission { account, stream, reason }| {
        let place = match (account_name(account, tags).as_str(), stream.as_str()) {
            ("", _) => String::new(),
            (account, "") => format!("account {account}: "),
            (account, stream) => format!("stream {stream} of account {account}: "),
        };
        table::printable(&format!("{label}: {place}{reason}")) + "\n"
    });
    lines.collect()
}
