//! A planned failover in one account: what is left to do for each stream, and what keeps the streams from moving. See
//! broker/design/failover.md.

mod progress;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::backup::staged_name;
use levee_protocol::api::site::{Conflict, ConflictKind, IMPORT_SITE, OriginLoss, Replication, Role};

pub use self::progress::{Account, Failure, Member, Phase, Progress, State, Step, Wave};
use crate::copies::{
    NAME_CLASH, has_moved, is_name_clash, is_other_stream, is_same_stream, is_standby_of, outranks,
};
use crate::{LeftOut, LeftOutKind, Selection, SiteView, Topology};

/// The streams that a switchover moves.
#[derive(Debug, Default)]
pub struct Plan {
    /// The standbys that take over, with their [depths](Topology::depths) once the plan is [ordered](Self::order).
    pub standbys: BTreeMap<String, usize>,
    /// The streams that an earlier run has promoted. Their old origins have yet to rejoin.
    pub promoted: Vec<String>,
    /// The other selected streams.
    pub left_out: Vec<LeftOut>,
    topology: Topology,
}

/// What is left to do for a stream.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Work {
    /// Fence, drain, promote and rejoin.
    Everything,
    /// It was promoted here, and the old origin has yet to rejoin.
    Rejoin,
    Nothing,
    NotApplicable(String),
    Impossible(String),
}

impl Plan {
    /// Plans to move the selected origins from `there` to `here`.
    #[must_use]
    pub fn new(here: &SiteView, there: &SiteView, selection: Selection<'_>) -> Self {
        let (site, from, mut plan) = (here.name(), there.name(), Self::default());
        let followers = here.streams.values().filter(|stream| is_standby_of(stream, from));
        // Not the standbys of streams that have always been here.
        let origins =
            there.streams.values().filter(|stream| stream.role != Role::Standby || has_moved(stream));
        for name in selection.among(followers.chain(origins), &[here, there]) {
            let mut left = work(here.streams.get(name), there.streams.get(name), site, from);
            if left == Work::Everything
                && let Some(reason) = restore_of(name, there).or_else(|| restore_of(name, here))
            {
                left = Work::Impossible(reason);
            }
            match left {
                Work::Everything => drop(plan.standbys.insert(name.to_owned(), 0)),
                Work::Rejoin => plan.promoted.push(name.to_owned()),
                Work::Nothing => {
                    plan.left_out.push(LeftOut::new(name, LeftOutKind::Unchanged, swapped(site, from)))
                }
                Work::NotApplicable(reason) => {
                    plan.left_out.push(LeftOut::not_applicable(name, selection, reason))
                }
                Work::Impossible(reason) => {
                    plan.left_out.push(LeftOut::new(name, LeftOutKind::Failed, reason))
                }
            }
        }
        plan
    }

    /// The streams of `there` whose topology the plan needs: the origins that are still there, if any stream moves.
    #[must_use]
    pub fn streams_to_read<'a>(&self, here: &SiteView, there: &'a SiteView) -> Vec<&'a Replication> {
        let is_still_there = |stream: &&Replication| {
            let local = here.streams.get(&stream.stream);
            stream.role != Role::Standby
                && work(local, Some(stream), here.name(), there.name()) != Work::Rejoin
        };
        there.streams.values().filter(|_| !self.standbys.is_empty()).filter(is_still_there).collect()
    }

    /// Completes the plan with the topology of those streams.
    pub fn order(&mut self, topology: Topology) {
        let depths = topology.depths(&self.moving());
        self.standbys = depths.into_iter().map(|(name, depth)| (name.to_owned(), depth)).collect();
        self.topology = topology;
    }

    /// Whether the stream, or its partitions, take over.
    #[must_use]
    pub fn moves(&self, here: &SiteView, stream: &str) -> bool {
        self.standbys.contains_key(stream)
            || here.partitions(stream).any(|one| self.standbys.contains_key(&one.stream))
    }

    /// The standbys that would not catch up.
    #[must_use]
    pub fn stuck(&self, here: &SiteView) -> Vec<Conflict> {
        let conflict = |name: &String| {
            let error = &here.streams.get(name)?.origins.first()?.error;
            let reason = format!("it can not follow its origin: {error}");
            (!error.is_empty()).then(|| Conflict::new(name, ConflictKind::NotReady, reason))
        };
        self.standbys.keys().filter_map(conflict).collect()
    }

    /// Where the move separates streams that depend on each other.
    #[must_use]
    pub fn splits(&self, here: &SiteView, there: &SiteView) -> Vec<Conflict> {
        let (from, moving) = (there.name(), self.moving());
        let has_standby = |name: &str| {
            let both = here.streams.get(name).zip(there.streams.get(name));
            both.is_some_and(|(local, origin)| is_standby_of(local, from) && !is_other_stream(local, origin))
        };
        let cuts = self.topology.cuts(&moving, has_standby).into_iter().map(|cut| {
            let (staying, edge) = (cut.staying, cut.edge);
            let remedy = if has_standby(staying) {
                format!("add --stream {staying}")
            } else {
                format!("protect {staying} and move it too")
            };
            let reason = format!("{edge}, and {staying} would stay in {from}: {remedy}");
            if cut.is_lossy() {
                Conflict::new(
                    cut.moving,
                    ConflictKind::Split,
                    reason + ", or accept the loss with --allow-split",
                )
            } else {
                Conflict::new(cut.moving, ConflictKind::Split, reason).warning()
            }
        });
        let unknown = self.topology.unknown.iter().map(|(name, error)| {
            let reason = format!(
                "its links to other streams are unknown ({error}); pass --allow-split to continue anyway"
            );
            Conflict::new(name, ConflictKind::Split, reason)
        });
        cuts.chain(self.topology.misdirected_readers(&moving, here)).chain(unknown).collect()
    }

    fn moving(&self) -> BTreeSet<&str> {
        self.standbys.keys().map(String::as_str).collect()
    }
}

/// The state after a switchover from `from` to `site`, for the operator.
#[must_use]
pub fn swapped(site: &str, from: &str) -> String {
    format!("origin in {site}, standby in {from}")
}

/// Describes the restore that is about to replace a stream in this site, and would undo its new role.
fn restore_of(name: &str, site: &SiteView) -> Option<String> {
    let staged = staged_name(site.whole_name(name));
    let mut copies = site.streams.get(&staged).into_iter().chain(site.partitions(&staged));
    copies.any(|copy| is_standby_of(copy, IMPORT_SITE)).then(|| {
        format!(
            "a restore in {} is about to replace it; let that finish, or delete the stream {staged} there",
            site.name()
        )
    })
}

fn work(local: Option<&Replication>, remote: Option<&Replication>, site: &str, from: &str) -> Work {
    let Some(remote) = remote else { return Work::NotApplicable(format!("{from} has no such stream")) };
    let unprotected = || Work::NotApplicable(format!("it has no standby here, and stays in {from}"));
    let Some(local) = local else { return unprotected() };
    if let Some(silent) = [local, remote].into_iter().find(|stream| !stream.error.is_empty()) {
        return Work::Impossible(silent.error.clone());
    }
    match (local.role, remote.role) {
        (Role::Standby, _) if local.site != from => unprotected(),
        (Role::Standby, _) if is_other_stream(local, remote) => Work::Impossible(format!(
            "{}; run `levee site rejoin` to follow the new stream",
            OriginLoss::Recreated.describe(from)
        )),
        (Role::Standby, Role::Fenced) if remote.site != site => {
            Work::Impossible(format!("{from} has handed it over to {}", remote.site))
        }
        (Role::Standby, Role::Standby) => Work::Impossible(format!("it is a standby in {from} too")),
        (Role::Standby, _) => Work::Everything,
        _ if is_name_clash(local, remote) => Work::Impossible(NAME_CLASH.to_owned()),
        _ if !is_same_stream(local, remote) => unprotected(),
        (Role::Fenced, _) => Work::Impossible("it is fenced here; run `levee site rejoin`".to_owned()),
        (_, Role::Standby) => Work::Nothing,
        _ if outranks(local, remote) || remote.role == Role::Fenced => Work::Rejoin,
        _ => Work::Impossible("both sites accept writes; run `levee site rejoin`".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::stream;

    fn work_of(local: &Replication, remote: &Replication) -> Work {
        work(Some(local), Some(remote), "west", "east")
    }

    #[test]
    fn an_interrupted_switchover_continues_where_it_stopped() {
        let (standby, promoted) = (stream(Role::Standby, "east", 1, "a"), stream(Role::Origin, "", 2, "a"));
        let fenced = stream(Role::Fenced, "west", 1, "a");

        assert_eq!(work_of(&standby, &stream(Role::Origin, "", 1, "a")), Work::Everything);
        assert_eq!(work_of(&standby, &fenced), Work::Everything);
        assert_eq!(work_of(&promoted, &fenced), Work::Rejoin);
        assert_eq!(work_of(&promoted, &stream(Role::Standby, "west", 2, "a")), Work::Nothing);
    }

    #[test]
    fn an_unrelated_or_newer_stream_in_the_other_site_is_not_demoted() {
        let promoted = stream(Role::Origin, "", 2, "a");

        assert!(matches!(work_of(&promoted, &stream(Role::Origin, "", 1, "b")), Work::Impossible(_)));
        assert!(matches!(work_of(&promoted, &stream(Role::Origin, "", 3, "a")), Work::Impossible(_)));
    }
}
