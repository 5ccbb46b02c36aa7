//! One pass over a group's findings, in batches: confirm, request copies from one peer after another, rewrite,
//! and decide what becomes of the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_storage::{Confirmed, Finding, Item, Offer, Relocation, RepairState, Wanted};
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::repair::RepairOutcome;
use crate::repair::protocol::ITEMS_MAX;
use crate::runtime::tasks::run_blocking;
use crate::store::state_machine::write_completion;

/// A batch ends with the item that brings it to this size, so that readers that wait get their turn.
const BATCH_BYTES: usize = 16 << 20;
/// How long a replica may take to remove the messages that its peers have removed, before it is rebuilt.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The findings that a pass covers.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Scope {
    /// Those that were not tried yet.
    New,
    All,
}

pub(super) struct Pass<'a> {
    node: &'a Groups,
    group: GroupId,
    /// When each item was first found to be dropped by a peer.
    outdated_since: &'a mut BTreeMap<Item, Instant>,
    /// Peers that did not respond in this pass. Later batches do not wait for them again.
    unresponsive: BTreeSet<NodeId>,
    /// A peer on which the group runs without findings has responded.
    has_whole_peer: bool,
}

/// A confirmed finding, and what peers have offered for it.
struct Case {
    finding: Finding,
    wanted: Wanted,
    is_only_in_log: bool,
    /// A peer has dropped the item, and its records do not replace it yet.
    is_outdated: bool,
    /// A peer whose records replace the block once it is purged from the log, and those records.
    records: Option<(NodeId, Vec<(Seq, Bytes)>)>,
}

/// The confirmed findings of a batch.
#[derive(Default)]
struct Batch {
    cases: Vec<Case>,
    local: Vec<(Case, Bytes)>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        node: &'a Groups,
        group: GroupId,
        outdated_since: &'a mut BTreeMap<Item, Instant>,
    ) -> Self {
        Self { node, group, outdated_since, unresponsive: BTreeSet::new(), has_whole_peer: false }
    }

    pub(super) async fn run(mut self, scope: Scope) {
        let (node, group) = (self.node, self.group);
        let members = run_blocking(|| node.other_members(group));
        let mut after = None;
        loop {
            let Ok(_permit) = node.repairs.batches.acquire().await else { return };
            let awaited = node.storage.take_awaited(group);
            if !awaited.is_empty() {
                let batch = run_blocking(|| self.confirm(&awaited, Scope::All, &mut None));
                self.repair(batch, members.as_ref()).await;
            }
            let findings = node.storage.findings_after(group, after, ITEMS_MAX);
            if findings.is_empty() {
                return;
            }
            let batch = run_blocking(|| self.confirm(&findings, scope, &mut after));
            self.repair(batch, members.as_ref()).await;
        }
    }

    /// Confirms as many findings as fit into a batch, and sets `last` to the last of them.
    fn confirm(&self, findings: &[Finding], scope: Scope, last: &mut Option<Item>) -> Batch {
        let (mut batch, mut bytes, mut from) = (Batch::default(), 0, Seq(0));
        for finding in findings.iter().take(ITEMS_MAX) {
            if bytes >= BATCH_BYTES {
                break;
            }
            *last = Some(finding.item);
            if scope == Scope::New && finding.state != RepairState::Repairing {
                continue;
            }
            let (wanted, is_only_in_log, copy) = match self.node.storage.confirm(self.group, finding, from) {
                Ok(Confirmed::Dismissed) => continue,
                Ok(Confirmed::Local(wanted, copy)) => (wanted, false, Some(copy)),
                Ok(Confirmed::Corrupt(wanted)) => (wanted, false, None),
                Ok(Confirmed::OnlyInLog(wanted)) => (wanted, true, None),
                Err(error) => {
                    self.postpone(&[*finding], &error);
                    continue;
                }
            };
            bytes += wanted.size as usize;
            from = wanted.sequences.map_or(from, |(first, _)| first);
            let sequences = wanted.sequences.or(finding.sequences).filter(|_| !is_only_in_log);
            let finding = Finding { sequences, ..*finding };
            let case = Case { finding, wanted, is_only_in_log, is_outdated: false, records: None };
            match copy {
                Some(copy) => batch.local.push((case, copy)),
                None => batch.cases.push(case),
            }
        }
        batch
    }

    async fn repair(&mut self, Batch { mut cases, local }: Batch, members: Option<&BTreeSet<NodeId>>) {
        // A group that is not opened yet may be about to be removed.
        let Some(members) = members.filter(|_| !cases.is_empty() || !local.is_empty()) else { return };
        self.node.health.set_unreadable(self.group, true);
        let all = cases.iter().chain(local.iter().map(|(case, _)| case)).map(|case| case.finding);
        self.publish(all.filter(|finding| finding.state == RepairState::Repairing), RepairOutcome::Found);
        self.rewrite(local, self.node.node()).await;
        let mut peers: Vec<NodeId> = members.iter().copied().collect();
        peers.sort_by_key(|peer| !self.node.peers.is_alive(*peer));
        for peer in peers {
            if !cases.is_empty() && !self.unresponsive.contains(&peer) {
                cases = self.fetch(peer, cases).await;
            }
        }
        let cases = self.purge(cases).await;
        self.conclude(cases);
    }

    /// Repairs what a peer has copies of, and returns the other cases.
    async fn fetch(&mut self, peer: NodeId, cases: Vec<Case>) -> Vec<Case> {
        let (mut left, mut unasked): (Vec<_>, Vec<_>) =
            cases.into_iter().partition(|case| matches!(case.wanted.item, Item::Rows(_)));
        loop {
            // If only rows are left, the empty request finds out whether the peer is whole.
            let wanted: Vec<Wanted> = unasked.iter().map(|case| case.wanted).collect();
            let Some(response) = self.node.request_copies(peer, self.group, &wanted).await else {
                self.unresponsive.insert(peer);
                break;
            };
            self.has_whole_peer |= response.is_whole;
            let mut copies = Vec::new();
            let rest = unasked.split_off(response.offers.len());
            for (mut case, offer) in std::mem::replace(&mut unasked, rest).into_iter().zip(response.offers) {
                match offer {
                    Offer::Copy(copy) if case.wanted.accepts(&copy) => copies.push((case, copy)),
                    Offer::Records(records) if !case.is_only_in_log => {
                        case.is_outdated = true;
                        left.extend(self.relocate(case, peer, records));
                    }
                    Offer::Copy(_) | Offer::Records(_) | Offer::Corrupt | Offer::Missing => left.push(case),
                }
            }
            self.rewrite(copies, peer).await;
            if unasked.is_empty() {
                break;
            }
        }
        left.append(&mut unasked);
        left
    }

    async fn rewrite(&self, copies: Vec<(Case, Bytes)>, from: NodeId) {
        if copies.is_empty() {
            return;
        }
        let (findings, copies): (Vec<_>, Vec<_>) =
            copies.into_iter().map(|(case, copy)| (case.finding, (case.wanted, copy))).unzip();
        let (done, written) = write_completion();
        self.node.storage.rewrite(self.group, copies, done);
        match written.await {
            Ok(()) => self.publish(findings, RepairOutcome::Repaired(from)),
            Err(error) => self.postpone(&findings, &error),
        }
    }

    /// Replaces a block with a peer's records of it. Returns the case if it remains.
    fn relocate(&self, mut case: Case, peer: NodeId, records: Vec<(Seq, Bytes)>) -> Option<Case> {
        match run_blocking(|| self.node.storage.relocate_from(self.group, &case.wanted, &records)) {
            Ok(Relocation::Done) => {
                self.publish([case.finding], RepairOutcome::Repaired(peer));
                return None;
            }
            Ok(Relocation::NeedsPurge) => case.records = Some((peer, records)),
            Ok(Relocation::Incomplete) => {}
            Err(error) => tracing::debug!(group = %self.group, "cannot store relocated records: {error}"),
        }
        Some(case)
    }

    /// Purges the log past the blocks that only it keeps from being dropped. Returns the cases that remain.
    async fn purge(&self, cases: Vec<Case>) -> Vec<Case> {
        let Some(group) = self.node.group(self.group).filter(|group| !group.has_stopped()) else {
            return cases;
        };
        let index = |case: &Case| match case.wanted.item {
            Item::Block(index) if case.is_only_in_log || case.records.is_some() => Some(index),
            Item::Block(_) | Item::Record(_) | Item::Rows(_) => None,
        };
        let applied = cases.iter().filter_map(index).filter(|index| *index < group.applied_next());
        let Some(last) = applied.max() else { return cases };
        // A reader that waits for the repair may hold the lock that the checkpoint needs.
        for case in cases.iter().filter(|case| case.finding.state == RepairState::Repairing) {
            self.node.storage.set_repair_state(self.group, case.finding.item, RepairState::Waiting);
        }
        self.node.purge_through(&group, last).await;
        let (mut left, mut purged) = (Vec::new(), Vec::new());
        for mut case in cases {
            let confirm = || run_blocking(|| self.node.storage.confirm(self.group, &case.finding, Seq(0)));
            if case.is_only_in_log && matches!(confirm(), Ok(Confirmed::Dismissed)) {
                purged.push(case.finding);
            } else if let Some((peer, records)) = case.records.take() {
                left.extend(self.relocate(case, peer, records));
            } else {
                left.push(case);
            }
        }
        self.publish(purged, RepairOutcome::Purged);
        left
    }

    /// Sets the state of the findings that no peer could repair.
    fn conclude(&mut self, cases: Vec<Case>) {
        let mut changes: BTreeMap<RepairState, Vec<Finding>> = BTreeMap::new();
        for case in cases {
            let state = self.verdict(&case);
            self.node.storage.set_repair_state(self.group, case.finding.item, state);
            if state != case.finding.state {
                changes.entry(state).or_default().push(case.finding);
            }
        }
        for (state, findings) in changes {
            let outcome = match state {
                RepairState::Repairing | RepairState::Waiting => {
                    RepairOutcome::Waiting(self.unresponsive.clone())
                }
                RepairState::NoGoodCopy => RepairOutcome::NoGoodCopy,
                RepairState::NeedsRebuild => {
                    self.node
                        .request_rebuild(self.group, "it has corrupt data that cannot be repaired in place");
                    RepairOutcome::Rebuilding
                }
            };
            self.publish(findings, outcome);
        }
    }

    fn verdict(&mut self, case: &Case) -> RepairState {
        let item = case.finding.item;
        let is_overdue = case.is_outdated
            && self.outdated_since.entry(item).or_insert_with(Instant::now).elapsed() >= CATCH_UP_TIMEOUT;
        if self.has_whole_peer && (is_overdue || matches!(item, Item::Rows(_))) {
            RepairState::NeedsRebuild
        } else if case.is_outdated || case.is_only_in_log || !self.unresponsive.is_empty() {
            RepairState::Waiting
        } else {
            RepairState::NoGoodCopy
        }
    }

    /// Leaves findings for a later pass after a failure of the local store.
    fn postpone(&self, findings: &[Finding], error: &levee_storage::Error) {
        if findings.iter().any(|finding| finding.state == RepairState::Repairing) {
            tracing::warn!(group = %self.group, "cannot repair corrupt data yet: {error}");
        }
        for finding in findings {
            self.node.storage.set_repair_state(self.group, finding.item, RepairState::Waiting);
        }
    }

    fn publish(&self, findings: impl IntoIterator<Item = Finding>, outcome: RepairOutcome) {
        self.node.publish_repair(self.group, findings.into_iter().collect(), outcome);
    }
}
