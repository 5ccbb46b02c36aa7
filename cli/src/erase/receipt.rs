//! The plan and the receipt of `levee erase`: what is gone where, and what is not.

use std::collections::BTreeSet;

use levee_protocol::api::erasure::{Copies, Plan, Progress, ReplicaStatus, Selection, Started, Status};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::time::Timestamp;
use serde::Serialize;

/// How far a part of the work has got. The whole is as far as its least part.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Stage {
    /// It is worth waiting for.
    Working,
    /// It has failed, or a server or a site does not respond.
    Absent,
    Done,
}

/// The result of the command. Field names are its JSON output.
#[derive(Debug, Serialize)]
pub(super) struct Receipt {
    account: String,
    /// Every replica has finished.
    #[serde(rename = "complete")]
    pub(super) is_complete: bool,
    erased: Vec<Erased>,
    /// What may still hold the messages or their subjects, in words.
    pub(super) not_erased: Vec<String>,
    copies: Vec<Copies>,
    last_backup: Option<Timestamp>,
}

/// One step of the plan, and its progress.
#[derive(Debug, Serialize)]
pub(super) struct Erased {
    pub(super) stream: String,
    #[serde(flatten)]
    selection: Selection,
    #[serde(skip)]
    pub(super) id: u64,
    removed: u64,
    /// Why it has not started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
    /// This site, and then those of the standbys.
    pub(super) sites: Vec<Site>,
}

/// The progress of a stream in one site.
#[derive(Debug, Default, Serialize)]
pub(super) struct Site {
    /// Empty for the one that the command is connected to.
    pub(super) site: String,
    pub(super) stream: String,
    replicas: Vec<ReplicaStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pending_rewrites: Option<u64>,
    #[serde(rename = "deleted", skip_serializing_if = "std::ops::Not::not")]
    is_deleted: bool,
    /// Why its progress is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Erased {
    pub(super) fn new(stream: String, selection: Selection, started: Result<Started, String>) -> Self {
        let sites = started.iter().map(|_| Site::new(String::new(), stream.clone())).collect();
        let Started { id, removed } = started.clone().unwrap_or_default();
        Self { stream, selection, id, removed, error: started.err(), sites }
    }

    pub(super) fn stage(&self) -> Stage {
        self.sites.iter().map(Site::stage).min().unwrap_or(Stage::Absent)
    }

    fn describe(&self, lines: &mut Vec<String>) {
        let (stream, what) = (&self.stream, selected(&self.selection));
        lines.push(match &self.error {
            Some(error) => format!("{stream}: the {what} are NOT erased: {error}"),
            None => format!("{stream}: {what}: {} removed", self.removed),
        });
        for site in &self.sites {
            let place =
                if site.site.is_empty() { String::new() } else { format!("standby in {}: ", site.site) };
            lines.extend(site.describe().into_iter().map(|line| format!("  {place}{line}")));
        }
    }
}

impl Site {
    pub(super) fn new(site: String, stream: String) -> Self {
        Self { site, stream, ..Self::default() }
    }

    /// Returns the standbys that it names. A replica that has finished stays so if its server stops.
    pub(super) fn update(&mut self, mut status: Status) -> BTreeSet<RemoteStream> {
        for replica in status.replicas.iter_mut().filter(|one| one.progress == Progress::Unreachable) {
            let is_done =
                |known: &&ReplicaStatus| known.server == replica.server && known.progress == Progress::Done;
            if let Some(known) = self.replicas.iter().find(is_done) {
                replica.clone_from(known);
            }
        }
        self.pending_rewrites = status.pending_rewrites.or(self.pending_rewrites);
        (self.replicas, self.error, self.is_deleted) = (status.replicas, None, false);
        status.standbys
    }

    pub(super) fn note_deleted(&mut self) -> BTreeSet<RemoteStream> {
        *self = Self { is_deleted: true, ..Self::new(self.site.clone(), self.stream.clone()) };
        BTreeSet::new()
    }

    pub(super) fn note_failure(&mut self, error: String) -> BTreeSet<RemoteStream> {
        self.error = (self.stage() != Stage::Done).then_some(error);
        BTreeSet::new()
    }

    fn stage(&self) -> Stage {
        if self.is_deleted {
            return Stage::Done;
        }
        let replicas = self.replicas.iter().map(|replica| match replica.progress {
            Progress::Behind | Progress::Overwriting => Stage::Working,
            Progress::Unreachable => Stage::Absent,
            Progress::Done => Stage::Done,
        });
        let tier = self.pending_rewrites.filter(|count| *count > 0).map(|_| Stage::Working);
        replicas.chain(tier).min().filter(|_| self.error.is_none()).unwrap_or(Stage::Absent)
    }

    fn describe(&self) -> Vec<String> {
        if self.is_deleted {
            return vec!["it no longer exists".to_owned()];
        }
        if let Some(error) = &self.error {
            return vec![format!("NOT confirmed: {error}")];
        }
        let mut lines = Vec::new();
        for (progress, before, after) in [
            (Progress::Done, "overwritten on", ""),
            (Progress::Overwriting, "NOT yet overwritten on", ": in progress"),
            (Progress::Behind, "NOT yet overwritten on", ": behind the leader"),
            (Progress::Unreachable, "NOT overwritten on", ": down or unreachable"),
        ] {
            let replicas = self.replicas.iter().filter(|replica| replica.progress == progress);
            let servers: Vec<&str> = replicas.map(|replica| replica.server.as_str()).collect();
            lines.extend((!servers.is_empty()).then(|| format!("{before} {}{after}", servers.join(", "))));
        }
        lines.extend(self.pending_rewrites.map(|count| match count {
            0 => "rewritten in the object store".to_owned(),
            _ => format!("NOT yet rewritten in the object store; objects left: {count}"),
        }));
        lines
    }
}

impl Receipt {
    pub(super) fn new(
        account: String,
        erased: Vec<Erased>,
        copies: Vec<Copies>,
        last_backup: Option<Timestamp>,
    ) -> Self {
        let sites = || erased.iter().flat_map(|one| &one.sites);
        let mut not_erased: Vec<String> = copies.iter().map(describe_copies).collect();
        not_erased.push(match last_backup {
            Some(time) => format!(
                "the backups up to {time}, until they are pruned: run `levee backup create`, so that no restore \
                 brings the messages back; `levee backup list` then marks those that have them"
            ),
            None => "any backups or exports; the cluster has no record of one".to_owned(),
        });
        if sites().any(|site| site.pending_rewrites.is_some()) {
            not_erased
                .push("the replaced objects in the object store, until their grace period ends and any noncurrent versions expire".to_owned());
        }
        let file_systems: BTreeSet<String> = sites()
            .flat_map(|site| &site.replicas)
            .filter_map(|one| Some((&one.server, one.copy_on_write.as_ref()?)))
            .map(|(server, kind)| {
                format!("the free space on {server}, because {kind} does not overwrite in place")
            })
            .collect();
        not_erased.extend(file_systems);
        not_erased.push("the subjects and message ids, which may stay in indexes".to_owned());
        not_erased.push(
            "streams that `backup restore --as` has made, and dead letters of deleted consumers".to_owned(),
        );
        not_erased
            .push("copies in other accounts and clusters, and on servers that once had a replica".to_owned());
        let is_complete = erased.iter().all(|one| one.stage() == Stage::Done);
        Self { account, is_complete, erased, not_erased, copies, last_backup }
    }

    pub(super) fn describe(&self) -> String {
        let mut lines = vec![String::new()];
        self.erased.iter().for_each(|one| one.describe(&mut lines));
        lines.push("Not erased:".to_owned());
        lines.extend(self.not_erased.iter().map(|line| format!("  {line}")));
        let verdict = if self.is_complete {
            "Every replica has finished."
        } else if self.erased.iter().any(|one| one.error.is_some()) {
            "The erasure is NOT complete. Remove the cause, and run the command again."
        } else {
            "The erasure is NOT complete. The servers go on by themselves; run the command again to confirm it."
        };
        lines.push(verdict.to_owned());
        lines.join("\n") + "\n"
    }
}

pub(super) fn describe_plan(stream: &str, subject: &str, plan: &Plan) -> String {
    let mut lines = vec!["To be erased, with those that were removed earlier:".to_owned()];
    for step in &plan.steps {
        let count = step.messages.map(|count| format!(": {count} stored")).unwrap_or_default();
        lines.push(format!("  {}: {}{count}", step.stream, selected(&step.selection)));
    }
    if !plan.is_captured {
        lines.push(uncaptured(stream, subject));
    }
    lines.join("\n") + "\n"
}

pub(super) fn uncaptured(stream: &str, subject: &str) -> String {
    format!(
        "Check the subject: stream {stream} has no message on {subject}, and does not capture or keep that subject."
    )
}

fn selected(selection: &Selection) -> String {
    let kind = match selection {
        Selection { is_attempts: true, .. } => "records of attempts for",
        _ if selection.is_by_subject() => "messages on",
        _ => "dead letters from",
    };
    format!("{kind} {}", selection.subject)
}

fn describe_copies(Copies { stream, relation }: &Copies) -> String {
    format!("stream {stream}, which {relation}: run the command for it too")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(progress: [Progress; 2], pending_rewrites: Option<u64>) -> Status {
        let replica = |(server, progress): (&str, Progress)| ReplicaStatus {
            server: server.to_owned(),
            progress,
            copy_on_write: (server == "n2").then(|| "btrfs".to_owned()),
        };
        let replicas = ["n1", "n2"].into_iter().zip(progress).map(replica).collect();
        Status { replicas, pending_rewrites, ..Status::default() }
    }

    fn receipt(statuses: impl IntoIterator<Item = Status>) -> Receipt {
        let mut erased = Erased::new("S".into(), Selection::of_subject("s.a"), Ok(Started::default()));
        statuses.into_iter().for_each(|status| drop(erased.sites[0].update(status)));
        Receipt::new("A".into(), vec![erased], Vec::new(), None)
    }

    #[test]
    fn it_is_complete_only_if_every_replica_and_the_tier_have_finished() {
        use Progress::{Behind, Done, Overwriting, Unreachable};

        assert!(receipt([status([Done, Done], Some(0))]).is_complete);
        assert!(receipt([status([Done, Behind], None), status([Unreachable, Done], None)]).is_complete);
        assert!(!receipt([status([Done, Done], Some(1))]).is_complete);
        assert!(!receipt([]).is_complete);
        for other in [Behind, Overwriting, Unreachable] {
            assert!(!receipt([status([Done, other], None)]).is_complete, "{other:?}");
        }
    }

    #[test]
    fn it_names_a_file_system_that_does_not_overwrite_in_place() {
        let text = receipt([status([Progress::Done; 2], None)]).describe();

        assert!(text.contains("the free space on n2, because btrfs does not overwrite in place"), "{text}");
    }
}
