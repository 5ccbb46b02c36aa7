//! Leaderships that came from an operator's step-down, which balancing leaves alone. The new leader keeps the pin in memory
//! for as long as it leads: whatever ends that leadership also ends the operator's choice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use levee_cluster::kinds::Forward;
use levee_protocol::ids::{GroupId, NodeId};
use levee_replica::stream::StreamHost;
use levee_runtime::clock;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

use crate::balance::Balancer;

/// How long a pin waits for the leadership that it announces.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The pinned groups of this server, with when each pin arrived.
#[derive(Default)]
pub(super) struct Pins(Mutex<BTreeMap<GroupId, Instant>>);

impl Pins {
    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.0.lock().contains_key(&group)
    }

    /// How many of the pins arrived after `since`.
    pub(super) fn count_since(&self, since: Option<Instant>) -> u64 {
        self.0.lock().values().filter(|at| Some(**at) > since).count() as u64
    }

    /// Drops the pins of groups that this server no longer leads.
    pub(super) fn prune(&self, host: &StreamHost) {
        let leads = |group| {
            host.replica(group).is_some_and(|replica| {
                let leadership = *replica.group().leadership().borrow();
                leadership.leader == Some(host.nodes.node()) || leadership.quorum_lost
            })
        };
        self.0.lock().retain(|group, since| since.elapsed() < HANDOVER_TIMEOUT || leads(*group));
    }
}

/// An operator took a leadership from this server, perhaps to empty it, so it takes none for balance. That ends when a server
/// arrives, or when an election takes one of the leaderships that the operator left here, which this holds.
#[derive(Default)]
pub(super) struct Drain(Mutex<Option<BTreeSet<GroupId>>>);

impl Drain {
    pub(super) fn is_active(&self) -> bool {
        self.0.lock().is_some()
    }

    fn begin(&self, host: &StreamHost) {
        if !self.is_active() {
            let replicas = host.replicas().all();
            let led = replicas.iter().filter(|replica| replica.leader().is_some());
            let led = led.map(|replica| replica.group_id()).collect();
            self.0.lock().get_or_insert(led);
        }
    }

    /// Records that this server gives up a leadership on purpose.
    pub(super) fn release(&self, group: GroupId) {
        if let Some(left) = self.0.lock().as_mut() {
            left.remove(&group);
        }
    }

    pub(super) fn end(&self) {
        *self.0.lock() = None;
    }

    pub(super) fn end_after_election(&self, host: &StreamHost) {
        let (own, left) = (host.nodes.node(), self.0.lock().clone());
        for replica in left.into_iter().flatten().filter_map(|group| host.replica(group)) {
            let leader = replica.group().leadership().borrow().leader;
            if leader.is_some_and(|leader| leader != own) && replica.assignment().replicas.contains(&own) {
                self.0.lock().take_if(|left| left.contains(&replica.group_id()));
            }
        }
    }
}

/// Records an operator's step-down of `group` from this server to `to`, before the handover.
pub fn pin(balancer: &Balancer, group: GroupId, to: NodeId) {
    balancer.drain.begin(&balancer.host);
    balancer.drain.release(group);
    // The handover to a server that is gone fails too.
    let _ = balancer.host.nodes.peers().forward(to, Forward::LeaderPinned, group.0.encode_to_vec().into());
}

/// Handles a peer's [`Forward::LeaderPinned`].
pub fn on_pinned(balancer: &Balancer, _from: NodeId, frame: Bytes) {
    if let Some(replica) = u64::decode(frame).ok().and_then(|group| balancer.host.replica(GroupId(group))) {
        balancer.pins.0.lock().insert(replica.group_id(), clock::monotonic());
    }
}
