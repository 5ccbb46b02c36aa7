//! Consumer info. The pending count may require a long scan first.

use std::sync::Arc;

use levee_broker_core::consumer::{Dispatch, PendingScan};
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine};
use levee_protocol::api::ConsumerInfo;
use levee_protocol::time::Timestamp;
use levee_runtime::blocking::lock;
use levee_runtime::clock;
use tokio::time::Instant;

use super::{Driver, interest, sleep};
use crate::consumer::counting;
use crate::consumer::host::{Dispatcher, Host, StreamReplica};

impl<H: Host> Driver<H> {
    /// Takes the consumer info from before the first delivery, without cluster info. Only the first caller
    /// gets it.
    pub fn take_first_info(&self) -> Option<ConsumerInfo> {
        self.first_info.lock().take().map(|info| *info)
    }

    /// The current consumer info, without cluster info. `None` if it is not available now.
    pub fn info(self: &Arc<Self>, replica: &H::Replica) -> Option<ConsumerInfo> {
        self.info_by(replica, None)
    }

    /// Like `info`, but also `None` if the pending scan misses the deadline. The task then counts in the
    /// background, so that a retry can succeed.
    pub fn info_by(
        self: &Arc<Self>,
        replica: &H::Replica,
        deadline: Option<Instant>,
    ) -> Option<ConsumerInfo> {
        let info = self.read_info(replica, deadline);
        info.inspect_err(|error| tracing::error!("consumer '{}': {error}", self.name)).ok().flatten()
    }

    fn read_info(
        self: &Arc<Self>,
        replica: &H::Replica,
        deadline: Option<Instant>,
    ) -> Result<Option<ConsumerInfo>, ReadFailed> {
        let mut known = None;
        loop {
            let unread = match self.try_info(replica, known)? {
                Ok(info) => return Ok(Some(info)),
                Err(unread) => unread,
            };
            let is_in_time = || deadline.is_none_or(|deadline| clock::monotonic() < deadline);
            let permits = &self.cx.scans.info;
            known = counting::complete_now(permits, replica, unread, || !self.has_ended() && is_in_time())?;
            if known.is_none() {
                // The task completes the count before it delivers anything.
                if !self.represents_reader && !self.has_ended() {
                    self.wake();
                }
                return Ok(None);
            }
        }
    }

    /// Returns the consumer info, or the scan that it requires. `known` is a previously completed scan.
    fn try_info(
        self: &Arc<Self>,
        replica: &H::Replica,
        mut known: Option<PendingScan>,
    ) -> Result<Result<ConsumerInfo, PendingScan>, ReadFailed> {
        let now = self.cx.clock.now();
        // Same lock order as in `turn`: first the dispatcher, then the state machine.
        let mut dispatch = lock(&self.dispatch);
        let info = replica.try_read_messages(|machine, view| {
            self.sync_config(&mut dispatch, machine, now);
            if self.represents_reader
                && let Some(ledger) = machine.consumer(&self.name)
            {
                // A reader bypasses this dispatcher, so only the ledger is current.
                return info_or_scan(
                    &mut Dispatch::taking_over(ledger, machine, now),
                    &mut known,
                    machine,
                    view,
                    now,
                );
            }
            self.take_removals(&mut dispatch);
            self.skip_unmatched(&mut dispatch, machine);
            // Interest may not have been checked since the last message or request.
            let interest = interest(&self.cx, &dispatch);
            dispatch.check_interest(&interest, now);
            info_or_scan(&mut dispatch, &mut known, machine, view, now)
        });
        let has_news = dispatch.has_output();
        drop(dispatch);
        if has_news {
            self.inbox.lock().stream_moved = true;
            self.wake();
        }
        info
    }

    /// Completes the scan that the pending count requires.
    pub(super) async fn count_pending(&self, replica: &H::Replica, unread: PendingScan) {
        let permits = &self.cx.scans.background;
        match counting::complete(permits, replica, unread, || !self.has_ended()).await {
            Ok(Some(read)) => lock(&self.dispatch).set_pending_scan(read),
            Ok(None) => {}
            Err(error) => sleep(self.on_read_error(replica, &error)).await,
        }
    }

    /// Adopts the applied configuration now, so that no delivery starts after a pause is applied.
    pub fn apply_config(&self, replica: &H::Replica) {
        let now = self.cx.clock.now();
        let mut dispatch = lock(&self.dispatch);
        replica.read(|machine, _| self.sync_config(&mut dispatch, machine, now));
    }

    /// Adopts an applied update that the task has not processed yet.
    fn sync_config(&self, dispatch: &mut H::Dispatcher, machine: &StreamMachine, now: Timestamp) {
        if let Some(ledger) = machine.consumer(&self.name)
            && !dispatch.is_current(ledger)
        {
            dispatch.on_configured(ledger, now);
        }
    }
}

/// Returns the consumer info, or the scan that it requires. `known` is a previously completed scan, which stays there if a read
/// fails.
pub(super) fn info_or_scan(
    dispatch: &mut Dispatch,
    known: &mut Option<PendingScan>,
    machine: &StreamMachine,
    view: &dyn MessageView,
    now: Timestamp,
) -> Result<Result<ConsumerInfo, PendingScan>, ReadFailed> {
    if let Some(known) = known.take() {
        dispatch.set_pending_scan(known);
    }
    let scan = dispatch.required_scan(machine, view, now);
    match scan.inspect_err(|_| *known = dispatch.take_pending_scan())? {
        Some(unread) => Ok(Err(unread)),
        None => dispatch.info(machine, view, now).map(Ok),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckPolicy, AckReply, ConsumerConfig, DeliverPolicy, StreamConfig};
    use levee_protocol::ids::{AccountName, ConsumerName};
    use levee_protocol::record::BlockBuilder;
    use levee_router::local_client::LocalClient;
    use levee_router::{Inbound, MessageRef};
    use levee_runtime::testing::wait_until;
    use levee_storage::kind::BLOCK;

    use super::*;
    use crate::consumer::driver::{Built, Request, RequestKind, StartReason};
    use crate::stream::StreamHost;
    use crate::stream::leader::ConsumerHost;
    use crate::stream::testing::create_consumer;
    use crate::stream::{LeaderHandle, Replica};
    use crate::testing::{lead, serving};

    /// A consumer that matches half of the messages, in the middle of a stream too long to scan at once.
    async fn far_behind(skipped: u64) -> (Arc<StreamHost>, Arc<Replica>, Arc<Driver<ConsumerHost>>) {
        let host = serving().await;
        // Subject spans would shorten the count.
        host.server.permits().scans.subject_spans.acquire().await.unwrap().forget();
        let (subjects, max_msgs) = (vec!["s.*".into()], -1);
        let config = StreamConfig { name: "S".into(), subjects, max_msgs, ..StreamConfig::default() };
        let LeaderHandle { replica, leader } = lead(&host, &AccountName::global(), config).await;
        for _ in 0..skipped / 1000 {
            let mut block = BlockBuilder::default();
            for _ in 0..1000 {
                block.push(b"s.a", b"", b"x");
                block.push(b"s.b", b"", b"x");
            }
            let block = block.finish(replica.now(host.server.clock()));
            replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        }
        let name = ConsumerName::parse("C").unwrap();
        let config = ConsumerConfig {
            durable_name: "C".into(),
            ack_policy: AckPolicy::Explicit,
            deliver_policy: DeliverPolicy::ByStartSequence,
            opt_start_seq: skipped + 1,
            filter_subject: "s.a".into(),
            max_ack_pending: -1,
            ack_wait: levee_protocol::time::Nanos::from_secs(3600),
            ..ConsumerConfig::default()
        };
        let command = create_consumer(replica.now(host.server.clock()), &name, config);
        replica.commit(&command).await.unwrap();
        let built = Driver::build(&leader.consumers, &*replica, &name, StartReason::TakenOver, None);
        let Ok(Built::Driver(driver)) = built else { panic!("there is no such consumer") };
        (host, replica, driver)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_count_that_misses_its_deadline_is_ready_for_a_retry() {
        let (_host, replica, driver) = far_behind(60_000).await;
        let pending_by_now = || {
            let info = driver.info_by(&replica, Some(clock::monotonic()));
            info.map(|info| info.num_pending)
        };

        assert_eq!(pending_by_now(), None);

        wait_until("it was counted", || pending_by_now().is_some()).await;
        assert_eq!(pending_by_now(), Some(30_000));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_but_the_last_message_are_delivered_during_a_long_count() {
        let (host, replica, driver) = far_behind(66_000).await;
        let mut client =
            LocalClient::subscribe(host.server.router(), &AccountName::global(), b"client", 64 << 20);
        let scans = &host.server.permits().scans;
        let stopped = scans.background.acquire_many(4).await.unwrap();
        let pull = MessageRef { reply: b"client", payload: br#"{"batch":40000}"#, ..MessageRef::default() };
        let mut pending: Vec<u64> = Vec::new();
        let mut receive = || {
            let messages = std::iter::from_fn(|| client.next());
            pending.extend(messages.map(|message| AckReply::parse(&message.reply).unwrap().pending));
            pending.len()
        };

        assert!(driver.take(Request::new(RequestKind::Pull, Inbound::one(pull))));
        wait_until("it delivers", || receive() >= 32_999).await;
        assert_eq!(driver.info(&replica).unwrap().delivered.consumer_seq, 32_999);
        drop(stopped);
        wait_until("it has counted", || receive() == 33_000).await;

        assert_eq!((pending[0], pending[32_999]), (65_999, 0));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn acks_are_confirmed_while_pending_messages_are_counted() {
        let (host, _replica, driver) = far_behind(60_000).await;
        let mut client =
            LocalClient::subscribe(host.server.router(), &AccountName::global(), b"client", 1 << 20);
        let take = |kind, subject: &[u8], payload: &[u8]| {
            let message = MessageRef { subject, reply: b"client", payload, ..MessageRef::default() };
            driver.take(Request::new(kind, Inbound::one(message)))
        };
        let stopped = host.server.permits().scans.background.acquire_many(4).await.unwrap();
        assert!(take(RequestKind::Pull, b"", b""));
        wait_until("the task drains its inbox", || driver.inbox.lock().requests.is_empty()).await;
        // The task has finished its turn, and waits for a scan permit.
        drop(driver.dispatch.lock());

        assert!(take(RequestKind::Ack, b"$JS.ACK.S.C.1.1.1.1.0", b"+WPI"));

        let mut received = None;
        let is_told = || {
            received = client.next();
            received.is_some()
        };
        wait_until("the ack is answered", is_told).await;
        assert!(received.is_some_and(|received| received.header.is_empty() && received.payload.is_empty()));
        drop(stopped);
        let is_delivered = || client.next().is_some_and(|message| &message.subject[..] == b"s.a");
        wait_until("it delivers", is_delivered).await;
    }
}
