//! Planned changes of a stream's leader, which clients do not notice.
//!
//! The ingest is paused and drained first, so no proposal is in flight when leadership ends and every queued
//! publish goes to the next leader (broker/design/streams.md). Deliveries are suspended until they and the acks are in
//! the log. The next leader continues from there, and gets the waiting pull requests, the pins and the later acks
//! (broker/design/consumers.md).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use levee_cluster::Peers;
use levee_meta::nodes::Nodes;
use levee_protocol::ids::NodeId;
use levee_raft::{Group, Urgency};
use levee_router::local_client::LocalClient;
use levee_runtime::{clock, nuid};

use crate::consumer::{Handover, pins, pulls};
use crate::stream::Replica;
use crate::stream::leader::Leader;

/// How long a transfer waits for consumer progress to be committed, beyond two round trips of its log.
const PROGRESS_COMMIT_TIMEOUT: Duration = Duration::from_millis(750);
/// How long a leader that removed itself keeps its ingest paused while it waits to step down.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBERSHIP_RETRY: Duration = Duration::from_millis(20);
/// The length of clients' inbox names.
const INBOX_CHARS: usize = 22;
/// Far more than the single expected message.
const INBOX_BYTES_MAX: usize = 4096;

impl Replica {
    /// Transfers leadership. The new leader continues from the delivery sequences in the log.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), levee_raft::Error>> {
        Box::pin(async move {
            let began = clock::monotonic();
            self.group().prepare_transfer(to).await?;
            let round_trip = began.elapsed();
            let leader = self.leader();
            if let Some(leader) = &leader {
                leader.drop_served_pulls(self).await;
            }
            let (_paused, handover) = match &leader {
                Some(leader) => (
                    Some(leader.ingest.pause().await),
                    Some(leader.suspend_consumers(self, round_trip).await),
                ),
                None => (None, None),
            };
            if let Some(leader) = &leader {
                leader.send_pins(self, &[to]).await;
            }
            self.group().transfer(to).await?;
            // Its consumers have ended, or are about to.
            std::mem::forget(handover);
            Ok(())
        })
    }

    /// Makes exactly these nodes the members. If that removes this leader, publishes go on until the new members have
    /// caught up, and are then held as for any other handover.
    pub(crate) async fn set_members(
        &self,
        nodes: &Nodes,
        members: BTreeSet<NodeId>,
    ) -> Result<(), levee_raft::Error> {
        let group = self.group();
        let Some(leader) = self.leader().filter(|_| !members.contains(&nodes.node())) else {
            add_connected_voters(nodes.peers(), group, &members).await?;
            return group.set_members(members).await;
        };
        let voters = group.status().voters;
        try_join_all(members.difference(&voters).map(|node| catch_up(group, *node))).await?;
        leader.drop_served_pulls(self).await;
        // Without a quorum of the new members the change is refused, again and again, and must not stall publishers.
        let connected = members.iter().filter(|node| nodes.peers().is_connected(**node)).count();
        let _paused = if 2 * connected > members.len() {
            let paused = (leader.ingest.pause().await, leader.suspend_consumers(self, Duration::ZERO).await);
            let successors: Vec<NodeId> = members.iter().copied().collect();
            leader.send_pins(self, &successors).await;
            Some(paused)
        } else {
            None
        };
        group.set_members(members).await?;
        // A removed leader steps down a moment later.
        let mut leadership = group.leadership();
        let _ = tokio::time::timeout(STEP_DOWN_TIMEOUT, leadership.wait_for(|now| !now.leading)).await;
        Ok(())
    }
}

/// If the group only grows and an added node is offline, makes voters of the others first, so that publishes reach a quorum
/// of the new replica count meanwhile. That takes enough of them for a quorum of the same size.
async fn add_connected_voters(
    peers: &Peers,
    group: &Group,
    members: &BTreeSet<NodeId>,
) -> Result<(), levee_raft::Error> {
    let voters = group.status().voters;
    let may_vote = |node: &NodeId| voters.contains(node) || peers.is_connected(*node);
    let next: BTreeSet<NodeId> = members.iter().copied().filter(may_vote).collect();
    let is_step = voters.is_subset(&next) && (voters.len() + 1..members.len()).contains(&next.len());
    if is_step && next.len() / 2 == members.len() / 2 { group.change_voters(next).await } else { Ok(()) }
}

/// Adds a learner and waits until it has caught up. A group takes one membership change at a time, so this retries while
/// another learner is being added.
async fn catch_up(group: &Group, node: NodeId) -> Result<(), levee_raft::Error> {
    loop {
        match group.add_learner(node).await {
            Err(levee_raft::Error::Membership { .. }) => tokio::time::sleep(MEMBERSHIP_RETRY).await,
            result => return result,
        }
    }
}

impl Leader {
    /// Spares the clients of served pull requests without reports the status that announces the next leader.
    async fn drop_served_pulls(&self, replica: &Replica) {
        if let Some(host) = self.host.upgrade().filter(|_| self.consumers.was_pulled()) {
            let waiting = || self.consumers.waiting_inboxes();
            pulls::drop_served(host.nodes.peers(), host.nodes.node(), replica.group_id(), waiting).await;
        }
    }

    /// Suspends deliveries, and waits until they and the acks so far are committed or a timeout passes.
    async fn suspend_consumers(&self, replica: &Replica, round_trip: Duration) -> Handover<'_> {
        let handover = self.consumers.begin_handover();
        let committed = async {
            self.consumers.settle().await;
            if !self.progress.is_idle() {
                self.progress_committed(replica).await;
            }
        };
        if tokio::time::timeout(PROGRESS_COMMIT_TIMEOUT + 2 * round_trip, committed).await.is_err() {
            tracing::warn!(
                group = %replica.group_id(),
                "the leader changes before its consumers' progress is committed; messages may be delivered again"
            );
        }
        handover
    }

    /// Lets the next leader keep the pinned clients. Deliveries must be suspended.
    async fn send_pins(&self, replica: &Replica, successors: &[NodeId]) {
        let Some(host) = self.host.upgrade() else { return };
        let raft_term = replica.group().leadership().borrow().raft_term;
        if let Ok(pinned) = tokio::time::timeout(pins::TIMEOUT, self.consumers.pins()).await {
            pins::send(host.nodes.peers(), successors, replica.group_id(), raft_term, &pinned).await;
        }
    }

    /// Waits until all reported consumer progress is committed, using the mechanism of a confirmed ack.
    async fn progress_committed(&self, replica: &Replica) {
        let Some(host) = self.host.upgrade() else { return };
        let subject = Bytes::from(format!("_INBOX.{}", nuid::generate(INBOX_CHARS)));
        let account = &replica.assignment().account;
        let mut inbox = LocalClient::subscribe(host.server.router(), account, &subject, INBOX_BYTES_MAX);
        self.progress.report(None, vec![subject], Urgency::Now);
        while inbox.next().is_none() {
            inbox.arrival().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use levee_protocol::api::ConsumerConfig;
    use levee_protocol::ids::{AccountName, ConsumerName};
    use levee_protocol::record::BlockBuilder;
    use levee_runtime::tasks;
    use levee_runtime::testing::wait_until;
    use levee_storage::kind::BLOCK;

    use super::*;
    use crate::stream::LeaderHandle;
    use crate::stream::leader::tests::leading;
    use crate::stream::testing::create_consumer;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deliveries_are_suspended_during_a_leadership_transfer() {
        let (jetstream, LeaderHandle { replica, leader }) = leading().await;
        let mut client =
            LocalClient::subscribe(jetstream.server.router(), &AccountName::global(), b"client", 1 << 20);
        let (name, deliver_subject) = (ConsumerName::parse("C").unwrap(), "client".into());
        let config =
            ConsumerConfig { durable_name: "C".into(), deliver_subject, ..ConsumerConfig::default() };
        let create = create_consumer(replica.now(jetstream.server.clock()), &name, config);
        replica.commit(&create).await.unwrap();
        let publish = async || {
            let mut block = BlockBuilder::default();
            block.push(b"S", b"", b"x");
            let block = block.finish(replica.now(jetstream.server.clock()));
            replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        };
        publish().await;
        wait_until("the first message is delivered", || client.next().is_some()).await;

        let handover = leader.suspend_consumers(&replica, Duration::ZERO).await;
        let in_log =
            replica.read(|machine, _| machine.consumer(&name).unwrap().ack_state().delivered().consumer);
        assert_eq!(in_log, 1, "the next leader knows of it");
        publish().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(client.next(), None);

        drop(handover);
        wait_until("it goes on", || client.next().is_some()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_busy_stream_does_not_hold_up_those_that_are_handed_over_with_it() {
        let (_jetstream, LeaderHandle { replica, leader }) = leading().await;
        let (tell, done) = channel();
        let stream = Arc::clone(&replica);

        let _busy = replica.machine.write();
        tasks::spawn("hand over", async move {
            let another = async move {
                let _ = tell.send(());
            };
            let _ = futures::future::join(leader.suspend_consumers(&stream, Duration::ZERO), another).await;
        });

        assert_eq!(done.recv_timeout(Duration::from_secs(10)), Ok(()));
    }
}
