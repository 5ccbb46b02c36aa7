//! Connects the consumers of a led stream to this node.

use std::sync::{Arc, Weak};

use levee_broker_core::consumer::{Advisory, DeadLetter, Ledger, Report};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_raft::Group;
use levee_router::{Inbound, MessageRef, RouteBatch};
use levee_runtime::clock::Clock;
use levee_tier::Fetch;

use crate::consumer::host::{Host, Published, StreamReplica};
use crate::consumer::{Consumers, Context};
use crate::stream::ingest::internal_publish::{self, NotStored};
use crate::stream::probe::{ConsumerProbe, ProbedDispatcher};
use crate::stream::{Leader, Replica, StreamHost, announce};

/// The broker's [`Host`]. Its references are weak, because the node owns the replica, which owns the leader.
pub struct ConsumerHost {
    host: Weak<StreamHost>,
    replica: Weak<Replica>,
    leader: Weak<Leader>,
    account: AccountName,
    group: GroupId,
    probe: Option<Box<dyn ConsumerProbe>>,
}

/// Creates the consumers of `leader`, which runs on `clock`.
pub(super) fn consumers(
    host: &Arc<StreamHost>,
    replica: &Arc<Replica>,
    leader: Weak<Leader>,
    clock: Clock,
) -> Arc<Consumers<ConsumerHost>> {
    let account = replica.assignment().account.clone();
    let consumer_host = ConsumerHost {
        host: Arc::downgrade(host),
        replica: Arc::downgrade(replica),
        leader,
        account: account.clone(),
        group: replica.group_id(),
        probe: host.probe.get().and_then(|probe| probe.leader(replica)),
    };
    let (router, scans) = (Arc::clone(host.server.router()), Arc::clone(&host.server.permits().scans));
    Consumers::new(Context { host: consumer_host, router, account, clock, scans })
}

impl Host for ConsumerHost {
    type Replica = Replica;
    type Dispatcher = ProbedDispatcher;

    fn replica(&self) -> Option<Arc<Replica>> {
        self.replica.upgrade().filter(|_| self.host.strong_count() > 0)
    }

    /// Not before meta confirms a restore, nor if the account has lost JetStream.
    fn may_deliver(&self, replica: &Replica) -> bool {
        let is_served = |host: Arc<StreamHost>| host.server.accounts().may_have_streams(&self.account);
        !replica.assignment().restoring && self.host.upgrade().is_some_and(is_served)
    }

    fn take_over(&self, ledger: &Ledger, machine: &StreamMachine, now: Timestamp) -> ProbedDispatcher {
        let mut dispatcher = ProbedDispatcher::new(self.probe.as_deref(), ledger, machine, now);
        if let ProbedDispatcher::Plain(plain) = &mut dispatcher
            && self.leader.upgrade().is_some_and(|leader| leader.predates_leadership(ledger.incarnation()))
        {
            plain.0.announce_leader();
        }
        dispatcher
    }

    fn on_acks_applied(&self, replies: &[bytes::Bytes]) {
        if let Some(probe) = &self.probe {
            probe.on_acks_applied(replies);
        }
    }

    async fn store_dead_letter(&self, letter: &DeadLetter) -> Result<Published, String> {
        let host = self.host.upgrade().ok_or_else(|| NotStored::stopping().to_string())?;
        let (subject, header, payload) = (&letter.subject[..], &letter.header[..], &letter.payload[..]);
        let message = MessageRef { subject, reply: &[], header, payload };
        internal_publish::publish(&host.server, &self.account, message)
            .await
            .map_err(|error| error.to_string())
    }

    fn track_pull(&self, reply: &[u8]) {
        if let Some(host) = self.host.upgrade() {
            host.pulls().reply_subjects().track(&self.account, self.group, reply);
        }
    }

    fn report_pulls(&self, route: &mut RouteBatch, reports: &[Report]) {
        if let Some(host) = self.host.upgrade() {
            host.pulls().report(route, self.group, reports);
        }
    }

    fn is_owner_gone(&self, owner: NodeId, within: Nanos) -> bool {
        self.host.upgrade().is_some_and(|host| host.pulls().has_disconnected_within(owner, within))
    }

    fn hold_acks(&self, batch: &Inbound) {
        if let Some(host) = self.host.upgrade() {
            host.pulls().hold_acks(&self.account, self.group, batch);
        }
    }

    fn pull_from_partitions(&self, consumer: &ConsumerName, reply: &[u8], body: &[u8]) -> bool {
        self.host
            .upgrade()
            .is_some_and(|host| host.pulls().accept_next(&self.account, self.group, consumer, reply, body))
    }

    fn on_reconnect(&self, consumer: &ConsumerName, workers: (u64, u64)) {
        if let Some(host) = self.host.upgrade() {
            host.pulls().report_reconnect(&self.account, self.group, consumer, workers);
        }
    }

    fn advise(&self, route: &mut RouteBatch, stream: &str, consumer: &ConsumerName, advice: &Advisory) {
        if let Some(host) = self.host.upgrade() {
            advisory::consumer(&host.server, route, &self.account, stream, consumer, advice);
        }
    }

    fn on_created(&self, consumer: &ConsumerName) {
        if let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) {
            announce::new_consumer(&host.server, &replica, consumer);
        }
    }

    fn on_deleted(&self, consumer: &ConsumerName) {
        if let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) {
            let stream = replica.stream_name();
            advisory::consumer_action(
                &host.server,
                &self.account,
                &stream,
                consumer.as_str(),
                Action::Delete,
            );
        }
    }

    fn on_inactive_part(&self, consumer: &ConsumerName) {
        if let Some(leader) = self.leader.upgrade() {
            leader.duties.iter().for_each(|duty| duty.on_inactive_part(consumer));
        }
    }

    fn request_rebuild(&self) {
        if let Some(leader) = self.leader.upgrade() {
            leader.rebuild();
        }
    }
}

impl StreamReplica for Replica {
    fn stream_name(&self) -> String {
        self.assignment().config.name.clone()
    }

    fn acks_early(&self) -> bool {
        Self::acks_early(self)
    }

    fn group(&self) -> &Group {
        Self::group(self)
    }

    fn now(&self, clock: &Clock) -> Timestamp {
        Self::now(self, clock)
    }

    #[track_caller]
    fn read<T>(&self, look: impl FnOnce(&StreamMachine, &dyn MessageView) -> T) -> T {
        Self::read(self, look)
    }

    #[track_caller]
    fn try_read_messages<T>(
        &self,
        look: impl FnMut(&StreamMachine, &dyn MessageView) -> Result<T, ReadFailed>,
    ) -> Result<T, ReadFailed> {
        Self::try_read_messages(self, look)
    }

    async fn fetched(&self, seq: Seq) -> Option<Fetch> {
        match self.fetch_tiered(seq).await {
            Ok(fetch) => fetch,
            // It is logged, and the driver retries on its timer.
            Err(_) => std::future::pending().await,
        }
    }
}
