//! Asks a site what stands in the way of promotions and rejoins.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use levee_client::fitting_count;
use levee_protocol::api::site::outlook::Outlook;
use levee_protocol::api::site::{CHECK_STREAMS_MAX, CheckRequest, Conflict, ConflictKind};
use levee_protocol::api::{StreamConfig, call};

use crate::site::api::Snapshot;
use crate::site::resources::Resources;

/// The conflicts of the streams that were checked.
#[derive(Default)]
pub(super) struct Findings {
    conflicts: BTreeMap<String, Vec<Conflict>>,
    /// What could not be checked, and remarks that are no conflicts.
    pub(super) notes: Vec<String>,
    /// By stream, the settings that a promotion changes.
    differences: BTreeMap<String, Vec<String>>,
}

/// The change of role that is checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Failover {
    Planned,
    Unplanned,
}

impl Findings {
    /// Whether these standbys of `from` could be promoted together.
    pub(super) async fn of_promotions(
        here: &Snapshot,
        from: &str,
        names: &[&str],
        failover: Failover,
    ) -> Result<Self> {
        // Of two streams that exclude each other, the one whose origin still exists must win.
        let loss_of = |name: &str| here.streams.get(name)?.origin_loss;
        let mut names = names.to_vec();
        names.sort_by_key(|name| loss_of(name).is_some());
        let check = |names: &[&str]| CheckRequest { promote: owned(names), ..request(from, failover) };
        let mut findings = Self::collect(here, &names, check).await?;
        for name in names {
            if let Some(loss) = loss_of(name).filter(|_| !findings.has(name, ConflictKind::OriginLost)) {
                findings.add(Conflict::new(name, ConflictKind::OriginLost, loss.describe(from)));
            }
        }
        Ok(findings)
    }

    /// The same for a command that goes on if the check fails.
    pub(super) async fn of_promotions_or_note(here: &Snapshot, from: &str, names: &[&str]) -> Self {
        let checked = Self::of_promotions(here, from, names, Failover::Unplanned).await;
        checked.unwrap_or_else(|error| Self {
            notes: vec![format!("Conflicts are unknown: {error:#}")],
            ..Self::default()
        })
    }

    /// Whether streams of `from` with these configurations could get standbys here, and those be promoted.
    pub(super) async fn of_configurations(
        here: &Snapshot,
        from: &str,
        configs: Vec<StreamConfig>,
        replicas: Option<i32>,
    ) -> Result<Self> {
        let check = |configs: &[StreamConfig]| CheckRequest {
            protect: configs.to_vec(),
            replicas: replicas.unwrap_or(0),
            ..request(from, Failover::Unplanned)
        };
        Self::collect(here, &configs, check).await
    }

    /// Whether these origins in `there` could become standbys of `site`.
    pub(super) async fn of_rejoins(
        there: &Snapshot,
        site: &str,
        names: &[&str],
        failover: Failover,
    ) -> Result<Self> {
        Self::collect(there, names, |names| CheckRequest { rejoin: owned(names), ..request(site, failover) })
            .await
    }

    /// Adds a note for each stream whose settings will differ in `site`.
    pub(super) fn note_differences(&mut self, site: &str) {
        for (stream, settings) in &self.differences {
            self.notes.push(format!("Once promoted in {site}, {stream} has {}.", settings.join(", ")));
        }
    }

    /// Checks the streams in one request, or in several if they exceed its limits.
    async fn collect<T>(
        at: &Snapshot,
        mut streams: &[T],
        check: impl Fn(&[T]) -> CheckRequest,
    ) -> Result<Self> {
        let (mut findings, request) = (Self::default(), |streams: &[T]| call::site_outlook(&check(streams)));
        while !streams.is_empty() {
            let most = &streams[..streams.len().min(CHECK_STREAMS_MAX)];
            // A stream that does not fit alone gets the connection's error.
            let (next, rest) =
                streams.split_at(fitting_count(most, |some| at.api.takes(request(some))).max(1));
            streams = rest;
            let checked = at.api.call(request(next)).await;
            let Outlook { conflicts, differences } =
                checked.with_context(|| format!("check the streams in {}", at.name()))?;
            conflicts.into_iter().for_each(|conflict| findings.add(conflict));
            findings.differences.extend(differences);
        }
        Ok(findings)
    }

    pub(super) fn add(&mut self, conflict: Conflict) {
        self.conflicts.entry(conflict.stream.clone()).or_default().push(conflict);
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.conflicts.into_values().flatten().for_each(|conflict| self.add(conflict));
        self.notes.extend(other.notes);
    }

    /// Forgets the conflicts that end when a standby has caught up.
    pub(super) fn without_transient(mut self) -> Self {
        self.forget(ConflictKind::NotReady);
        self.forget(ConflictKind::Seeding);
        self
    }

    pub(super) fn forget(&mut self, kind: ConflictKind) {
        self.conflicts.values_mut().for_each(|conflicts| conflicts.retain(|conflict| conflict.kind != kind));
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Conflict> {
        self.conflicts.values().flatten()
    }

    pub(super) fn of(&self, stream: &str) -> &[Conflict] {
        self.conflicts.get(stream).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has(&self, stream: &str, kind: ConflictKind) -> bool {
        self.of(stream).iter().any(|conflict| conflict.kind == kind)
    }

    /// The stream's conflicts that are more than warnings, in one line.
    pub(super) fn blockers(&self, stream: &str) -> Option<String> {
        self.blockers_where(stream, |_| true)
    }

    /// Those of some kinds.
    pub(super) fn blockers_where(
        &self,
        stream: &str,
        counts: impl Fn(ConflictKind) -> bool,
    ) -> Option<String> {
        let blockers =
            self.of(stream).iter().filter(|conflict| !conflict.is_warning && counts(conflict.kind));
        Some(blockers.map(describe).collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
    }

    /// A line for each warning, and what could not be checked.
    pub(super) fn warnings(&self) -> Vec<String> {
        let warnings = self.all().filter(|conflict| conflict.is_warning);
        let lines =
            warnings.map(|conflict| format!("Warning for {}: {}.", conflict.stream, describe(conflict)));
        lines.chain(self.notes.iter().cloned()).collect()
    }
}

fn request(from: &str, failover: Failover) -> CheckRequest {
    CheckRequest { from: from.to_owned(), planned: failover == Failover::Planned, ..CheckRequest::default() }
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// The gateway resources of a stream that would not continue here as they are in the other site, in one line.
pub(super) fn resource_blockers(resources: &Resources, stream: &str) -> Option<String> {
    let blockers = resources.blockers().filter(|row| row.stream == stream);
    let lines: Vec<String> = blockers.map(|row| format!("{}: {}", row.resource, row.detail)).collect();
    (!lines.is_empty()).then(|| lines.join("; "))
}

/// A conflict without the name of its stream.
pub(super) fn describe(conflict: &Conflict) -> String {
    match conflict.consumer.as_str() {
        "" => conflict.reason.clone(),
        consumer => format!("consumer '{consumer}': {}", conflict.reason),
    }
}
