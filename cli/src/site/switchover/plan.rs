//! What a switchover has to do in one account, and whether all of it would work.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use levee_protocol::api::site::{Conflict, ConflictKind, OriginLoss, Replication, Role};

use crate::site::api::Snapshot;
use crate::site::check::{Failover, Findings, resource_blockers};
use crate::site::graph::Graph;
use crate::site::report::{Outcome, Report, Row};
use crate::site::{
    CONCURRENCY, Options, has_moved, is_other_stream, is_same_stream, is_standby_of, outranks, resources,
};

/// What is left to do for a stream.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Step {
    /// Fence, drain, promote and rejoin.
    Everything,
    /// It was promoted here, and the old origin has yet to rejoin.
    Rejoin,
    Nothing,
    NotApplicable(String),
    Impossible(String),
}

pub(super) struct Plan<'a> {
    pub(super) here: &'a Snapshot,
    pub(super) there: Snapshot,
    /// The standbys that take over, with their [depths](Graph::depths).
    pub(super) standbys: BTreeMap<String, usize>,
    /// The streams that an earlier run has promoted. Their old origins have yet to rejoin.
    pub(super) promoted: Vec<String>,
    /// The origins that are still in the other site.
    pub(super) graph: Graph,
}

/// When a plan is checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stage {
    /// Before the standbys have caught up.
    Start,
    /// The same, as the only check.
    DryRun,
    BeforeFence,
}

impl<'a> Plan<'a> {
    /// The plan, and the rows of the selected streams that are not part of it.
    pub(super) async fn new(here: &'a Snapshot, there: Snapshot, options: &Options) -> (Self, Report) {
        let (site, from) = (here.name(), options.from.as_str());
        let step_of = |name: &str| step(here.streams.get(name), there.streams.get(name), site, from);
        let followers = here.streams.values().filter(|stream| is_standby_of(stream, from));
        // Not the standbys of streams that have always been here.
        let origins =
            there.streams.values().filter(|stream| stream.role != Role::Standby || has_moved(stream));
        let (mut report, mut moving, mut promoted) =
            (Report::new(site, options), BTreeSet::new(), Vec::new());
        report.learn_partitions(&there);
        for name in options.select(followers.chain(origins), &[here, &there]) {
            match step_of(name) {
                Step::Everything => drop(moving.insert(name)),
                Step::Rejoin => promoted.push(name.to_owned()),
                Step::Nothing => report.streams.push(
                    Row::new(name, Outcome::Unchanged, swapped(site, from)).with_state(&here.streams[name]),
                ),
                Step::NotApplicable(reason) => {
                    report.streams.push(Row::not_applicable(name, reason, options))
                }
                Step::Impossible(reason) => report.streams.push(Row::new(name, Outcome::Failed, reason)),
            }
        }
        let is_still_there =
            |stream: &&Replication| stream.role != Role::Standby && step_of(&stream.stream) != Step::Rejoin;
        let graph = if moving.is_empty() {
            Graph::default()
        } else {
            Graph::read(&there.api, there.streams.values().filter(is_still_there)).await
        };
        let standbys =
            graph.depths(&moving).into_iter().map(|(name, depth)| (name.to_owned(), depth)).collect();
        (Self { here, there, standbys, promoted, graph }, report)
    }

    /// Whether the stream, or its partitions, take over.
    pub(super) fn moves(&self, stream: &str) -> bool {
        self.standbys.contains_key(stream)
            || self.here.partitions(stream).any(|one| self.standbys.contains_key(&one.stream))
    }

    /// Everything that would make a later phase fail. The report has the failed streams, and the warnings.
    pub(super) async fn check(&self, stage: Stage, allow_split: bool, options: &Options) -> Result<Report> {
        let (here, site, from) = (self.here, self.here.name(), self.there.name());
        let mut report = Report::new(site, options);
        let names: Vec<&str> = self.standbys.keys().map(String::as_str).collect();
        let (mut findings, rejoins) = tokio::try_join!(
            Findings::of_promotions(here, from, &names, Failover::Planned),
            Findings::of_rejoins(&self.there, site, &names, Failover::Planned)
        )?;
        findings.merge(rejoins);
        if stage != Stage::BeforeFence {
            self.check_permissions()
                .await
                .context("a switchover needs the permission to update its streams in both sites")?;
        }
        // The origin of each of these exists and is the same stream, whatever the standby remembers.
        findings.forget(ConflictKind::OriginLost);
        if stage != Stage::BeforeFence {
            findings = findings.without_transient();
        }
        if stage == Stage::DryRun {
            self.stuck().for_each(|conflict| findings.add(conflict));
        }
        for conflict in self.splits() {
            findings.add(if allow_split { conflict.warning() } else { conflict });
        }
        let resources = match stage {
            Stage::DryRun | Stage::BeforeFence if !names.is_empty() => {
                resources::check(&here.api, from).await
            }
            Stage::Start | Stage::DryRun | Stage::BeforeFence => resources::Resources::default(),
        };
        let resources = resources.of_streams(|stream| self.moves(stream));
        let concerned: BTreeSet<&str> =
            findings.all().map(|conflict| conflict.stream.as_str()).chain(names).collect();
        for name in concerned {
            let reason = findings.blockers(name).or_else(|| resource_blockers(&resources, name));
            let reason = reason.or_else(|| resource_blockers(&resources, here.partition_of(name)?));
            report.streams.extend(reason.map(|reason| Row::new(name, Outcome::Failed, reason)));
        }
        report.add_findings(here.account(), &findings);
        report.add_resources(here.account(), resources);
        Ok(report)
    }

    /// A user who may fence a stream and not promote its standby would leave no site that accepts writes.
    async fn check_permissions(&self) -> Result<()> {
        let streams =
            self.standbys.keys().flat_map(|name| [Ok((&self.here.api, name)), Ok((&self.there.api, name))]);
        futures::stream::iter(streams)
            .try_for_each_concurrent(CONCURRENCY, |(api, name)| api.check_may_update(name))
            .await
    }

    /// The standbys that would not catch up.
    fn stuck(&self) -> impl Iterator<Item = Conflict> {
        self.standbys.keys().filter_map(|name| {
            let error = &self.here.streams.get(name)?.origins.first()?.error;
            let reason = format!("it can not follow its origin: {error}");
            (!error.is_empty()).then(|| Conflict::new(name, ConflictKind::NotReady, reason))
        })
    }

    /// Where the selection separates streams that feed each other.
    fn splits(&self) -> Vec<Conflict> {
        let from = self.there.name();
        let has_standby = |name: &str| {
            let both = self.here.streams.get(name).zip(self.there.streams.get(name));
            both.is_some_and(|(local, origin)| is_standby_of(local, from) && !is_other_stream(local, origin))
        };
        let moving = self.standbys.keys().map(String::as_str).collect();
        let cuts = self.graph.cuts(&moving, has_standby).into_iter().map(|cut| {
            let (staying, edge) = (cut.staying, cut.edge);
            let remedy = if has_standby(staying) {
                format!("add --stream {staying}")
            } else {
                format!("protect {staying} and move it too")
            };
            let reason = format!(
                "{edge}, and {staying} would stay in {from}: {remedy}, or accept the loss with --allow-split"
            );
            Conflict::new(cut.moving, ConflictKind::Split, reason)
        });
        let unknown = self.graph.unknown.iter().map(|(name, error)| {
            let reason = format!(
                "its links to other streams are unknown ({error}); pass --allow-split to continue anyway"
            );
            Conflict::new(name, ConflictKind::Split, reason)
        });
        cuts.chain(unknown).collect()
    }
}

pub(super) fn swapped(site: &str, from: &str) -> String {
    format!("origin in {site}, standby in {from}")
}

fn step(local: Option<&Replication>, remote: Option<&Replication>, site: &str, from: &str) -> Step {
    let Some(remote) = remote else { return Step::NotApplicable(format!("{from} has no such stream")) };
    let unprotected = || Step::NotApplicable(format!("it has no standby here, and stays in {from}"));
    let Some(local) = local else { return unprotected() };
    if let Some(silent) = [local, remote].into_iter().find(|stream| !stream.error.is_empty()) {
        return Step::Impossible(silent.error.clone());
    }
    match (local.role, remote.role) {
        (Role::Standby, _) if local.site != from => unprotected(),
        (Role::Standby, _) if is_other_stream(local, remote) => Step::NotApplicable(format!(
            "{}, and the new stream stays there",
            OriginLoss::Recreated.describe(from)
        )),
        (Role::Standby, Role::Fenced) if remote.site != site => {
            Step::Impossible(format!("{from} has handed it over to {}", remote.site))
        }
        (Role::Standby, Role::Standby) => Step::Impossible(format!("it is a standby in {from} too")),
        (Role::Standby, _) => Step::Everything,
        _ if !is_same_stream(local, remote) => unprotected(),
        (Role::Fenced, _) => {
            Step::Impossible(format!("it is fenced here; run `levee site rejoin --from {}`", local.site))
        }
        (_, Role::Standby) => Step::Nothing,
        _ if outranks(local, remote) || remote.role == Role::Fenced => Step::Rejoin,
        _ => Step::Impossible(format!("both sites accept writes; run `levee site rejoin --from {from}`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::stream;

    fn step_of(local: &Replication, remote: &Replication) -> Step {
        step(Some(local), Some(remote), "west", "east")
    }

    #[test]
    fn an_interrupted_switchover_continues_where_it_stopped() {
        let (standby, promoted) = (stream(Role::Standby, "east", 1, "a"), stream(Role::Origin, "", 2, "a"));
        let fenced = stream(Role::Fenced, "west", 1, "a");

        assert_eq!(step_of(&standby, &stream(Role::Origin, "", 1, "a")), Step::Everything);
        assert_eq!(step_of(&standby, &fenced), Step::Everything);
        assert_eq!(step_of(&promoted, &fenced), Step::Rejoin);
        assert_eq!(step_of(&promoted, &stream(Role::Standby, "west", 2, "a")), Step::Nothing);
    }

    #[test]
    fn an_unrelated_or_newer_stream_in_the_other_site_is_not_demoted() {
        let promoted = stream(Role::Origin, "", 2, "a");

        assert!(matches!(step_of(&promoted, &stream(Role::Origin, "", 1, "b")), Step::NotApplicable(_)));
        assert!(matches!(step_of(&promoted, &stream(Role::Origin, "", 3, "a")), Step::Impossible(_)));
    }
}
