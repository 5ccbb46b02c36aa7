//! What a switchover has to do in one account, and whether all of it would work.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use levee_failover::{LeftOutKind, switchover};
use levee_protocol::api::site::{ConflictKind, Lag};

use crate::site::api::Snapshot;
use crate::site::check::{Failover, Findings, resource_blockers};
use crate::site::contents::{self, Pair};
use crate::site::report::{Outcome, Report, Row};
use crate::site::{CONCURRENCY, Options, exclusions, orphans, resources, staying_consumers, topology};

pub(super) struct Plan<'a> {
    pub(super) here: &'a Snapshot,
    pub(super) there: Snapshot,
    pub(super) streams: switchover::Plan,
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
    pub(super) async fn new(
        here: &'a Snapshot,
        there: Snapshot,
        options: &Options,
    ) -> Result<(Self, Report)> {
        let mut streams = switchover::Plan::new(here, &there, options.selected());
        if options.selects_all() {
            exclusions::excuse(&exclusions::of_failover(here, &there)?, here, &there, &mut streams.left_out);
        }
        orphans::fail_forgotten(here, &there, options.selected(), &mut streams.left_out).await?;
        let origins = streams.streams_to_read(here, &there);
        streams.order(topology::read(&there, there.name(), origins.into_iter()).await);
        let mut report = Report::new(here.name(), options);
        report.learn_partitions(&there);
        report.streams.extend(streams.left_out.iter().map(|stream| Row::left_out(stream, here)));
        Ok((Self { here, there, streams }, report))
    }

    /// Whether the stream, or its partitions, take over.
    pub(super) fn moves(&self, stream: &str) -> bool {
        self.streams.moves(self.here, stream)
    }

    /// Whether this site takes over any stream of the account, or has done so already.
    pub(super) fn takes_over(&self) -> bool {
        let switchover::Plan { standbys, promoted, left_out, .. } = &self.streams;
        !standbys.is_empty()
            || !promoted.is_empty()
            || left_out.iter().any(|stream| matches!(stream.kind, LeftOutKind::Unchanged))
    }

    pub(super) fn pair<'b>(&'b self, name: &'b str) -> Pair<'b> {
        Pair { here: self.here, there: &self.there, name }
    }

    /// Everything that would make a later phase fail. The report has the failed streams, and the warnings.
    pub(super) async fn check(&self, stage: Stage, allow_split: bool, options: &Options) -> Result<Report> {
        let (here, site, from) = (self.here, self.here.name(), self.there.name());
        let mut report = Report::new(site, options);
        let names: Vec<&str> = self.streams.standbys.keys().map(String::as_str).collect();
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
        for conflict in self.streams.stuck(here) {
            // Any other cause may pass while the command waits for the standby.
            if stage == Stage::DryRun || here.streams[&conflict.stream].origins.iter().any(Lag::needs_rejoin)
            {
                findings.add(conflict);
            }
        }
        contents::check(names.iter().map(|name| self.pair(name)), Failover::Planned, &mut findings).await;
        for conflict in self.streams.splits(here, &self.there) {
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
        let moving = self.streams.standbys.keys().map(String::as_str);
        report.note(here.account(), staying_consumers::warning(&self.there, moving).await);
        Ok(report)
    }

    /// A user who may fence a stream and not promote its standby would leave no site that accepts writes.
    async fn check_permissions(&self) -> Result<()> {
        let streams = self
            .streams
            .standbys
            .keys()
            .flat_map(|name| [Ok((&self.here.api, name)), Ok((&self.there.api, name))]);
        futures::stream::iter(streams)
            .try_for_each_concurrent(CONCURRENCY, |(api, name)| api.check_may_update(name))
            .await
    }
}
