//! The standing comparison: each server compares the streams that it leads with what the linked sites have under their names
//! (broker/design/sites.md). This file decides when, and `pair` what follows for one stream and one site.

mod pair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use levee_meta::remote_request::RemoteAccount;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, GroupId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;

pub use self::pair::Finding;
use self::pair::Pair;
use crate::replication::names::{self, PAGE};
use crate::replication::{Replicator, RoleTasks, describe, records};

/// A comparison that has failed, or has left two writers, is repeated at the next tick.
const TICK: Duration = Duration::from_secs(1);
/// The ticks between two comparisons of a stream that is protected, or keeps messages for another site.
const REGULAR_TICKS: u64 = 5;
/// The same for any other stream, whose name may be protected in the other site.
const FULL_TICKS: u64 = 60;
/// Passes overlap, so that a site which does not respond delays no fence in another. Beyond this many, streams stay due.
const PASSES_MAX: usize = 16;

/// The streams to compare at once.
#[derive(Default)]
pub(super) struct Due {
    groups: Mutex<BTreeSet<GroupId>>,
    added: Notify,
}

impl Due {
    pub(super) fn add(&self, group: GroupId) {
        self.groups.lock().insert(group);
        self.added.notify_one();
    }
}

/// Which of the given streams a pass compares.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Coverage {
    All,
    /// Those that are known to concern the other site.
    Concerned,
}

/// Runs for as long as the server does.
pub(super) async fn run(replicator: Weak<Replicator>, due: Arc<Due>, mut connected: watch::Receiver<u64>) {
    let (mut passes, mut unsettled, mut ticks) = (FuturesUnordered::new(), Vec::<GroupId>::new(), 0_u64);
    let mut ticker = tokio::time::interval(TICK);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // All are cancel safe.
        let of_all = tokio::select! {
            biased;
            Some(groups) = passes.next() => {
                unsettled.extend::<Vec<GroupId>>(groups);
                None
            }
            Ok(()) = connected.changed() => {
                if passes.len() >= PASSES_MAX {
                    // They wait for a connection that is gone.
                    passes.clear();
                }
                Some(Coverage::All)
            }
            _ = ticker.tick() => {
                ticks += 1;
                due.groups.lock().extend(unsettled.drain(..));
                let coverage = if ticks.is_multiple_of(FULL_TICKS) { Coverage::All } else { Coverage::Concerned };
                ticks.is_multiple_of(REGULAR_TICKS).then_some(coverage)
            }
            () = due.added.notified() => None,
        };
        let Some(replicator) = replicator.upgrade() else { return };
        if passes.len() >= PASSES_MAX {
            continue;
        }
        let groups = std::mem::take(&mut *due.groups.lock());
        if let Some(coverage) = of_all.filter(|_| replicator.host.server.links().has_remotes()) {
            let all = replicator.host.replicas().all().into_iter().map(|replica| replica.group_id());
            let others = all.filter(|group| !groups.contains(group)).collect();
            passes.push(pass(Arc::clone(&replicator), others, coverage));
        }
        if !groups.is_empty() {
            passes.push(pass(replicator, groups, Coverage::All));
        }
    }
}

/// Compares those of the streams that this server leads, and updates their records. Returns the ones to compare again soon.
pub(super) async fn pass(
    replicator: Arc<Replicator>,
    groups: BTreeSet<GroupId>,
    coverage: Coverage,
) -> Vec<GroupId> {
    let (server, mut unrecorded) = (&replicator.host.server, Vec::new());
    let mut pairs = BTreeMap::<(String, AccountName), Vec<Pair>>::new();
    for group in groups {
        tokio::task::coop::consume_budget().await;
        let Some(led) = replicator.host.local_leader(group) else { continue };
        let stream = led.replica.assignment();
        let sites = server.links().sites_of(&stream.account);
        if sites.is_empty() {
            continue;
        }
        let state = describe(server, &led, &InfoRequest::default());
        // Its log has yet to adopt its name.
        if state.stream != stream.config.name {
            continue;
        }
        for site in sites {
            match Pair::of(server, &led, &state, &site) {
                Some(pair) if coverage == Coverage::Concerned && !pair.is_concerned => {}
                Some(pair) => pairs.entry((site, stream.account.clone())).or_default().push(pair),
                None => drop(led.leader.duty::<RoleTasks>().set_finding(&site, Finding::default())),
            }
        }
        if server.nodes.meta().read(|meta| meta.record_name(&stream, &state, server.nodes.domain())).is_some()
        {
            unrecorded.push(stream);
        }
    }
    let sites: Vec<_> = pairs
        .iter()
        .map(|((site, account), pairs)| with_site(&replicator, RemoteAccount { site, account }, pairs))
        .collect();
    let (unsettled, ()) = join(join_all(sites), record(&replicator, &unrecorded)).await;
    unsettled.concat()
}

async fn record(replicator: &Replicator, streams: &[Arc<StreamAssignment>]) {
    for page in streams.chunks(PAGE) {
        let updates: Vec<_> = page.iter().map(|stream| records::request_update(replicator, stream)).collect();
        // The next pass tries again.
        if join_all(updates).await.iter().all(Result::is_err) {
            return;
        }
    }
}

async fn with_site(replicator: &Replicator, remote: RemoteAccount<'_>, pairs: &[Pair]) -> Vec<GroupId> {
    let (server, mut settled) = (&replicator.host.server, Vec::new());
    pairs.iter().for_each(|pair| pair.notify_through_cluster_gateway(server));
    for page in pairs.chunks(PAGE) {
        let notices: Vec<_> = page.iter().map(|pair| pair.notify(server)).collect();
        let notified = join_all(notices).await;
        let mut request = names::Request::new();
        page.iter().for_each(|pair| pair.add_names(&mut request));
        let Ok(reports) = names::request(server, remote, request).await else { break };
        let steps: Vec<_> = page
            .iter()
            .zip(notified)
            .map(|(pair, notified)| pair.settle(replicator, &reports, notified))
            .collect();
        settled.extend(join_all(steps).await.iter().map(Result::is_ok));
    }
    settled.resize(pairs.len(), false);
    let unsettled = pairs.iter().zip(settled).filter(|(pair, is_settled)| pair.is_concerned && !is_settled);
    unsettled.map(|(pair, _)| pair.stream.group).collect()
}
