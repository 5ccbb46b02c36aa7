//! Requests that have lost their subscriber, or come from a peer that has stopped. Each is parked until its client or leaf link has
//! reconnected. The node of the new connection then becomes its owner, because only that one sees the connection close.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::consumer::{Closed, Served};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::table::Interest;
use levee_router::{Inbound, MessageRef, Subscriber};
use levee_runtime::tasks;

use super::kept::{Ending, Place, Pull};
use super::workers::worker_header;
use super::{Pulls, now, only_message};
use crate::stream::forward;

/// How long a client has to subscribe again.
pub(super) const RECONNECT_TIMEOUT: Nanos = Nanos::from_secs(60);
/// A closing connection loses its subscriptions at most this long before it counts as closed.
const CLOSE_TIME_MAX: Nanos = Nanos::from_secs(1);
const INTEREST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Each parked request lengthens that interval, so that polling never takes much of a core.
const INTERVAL_PER_PULL: Duration = Duration::from_micros(10);
/// Further requests of this node are dropped, and a peer has to find another node.
const PARKED_MAX: usize = 1 << 16;
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const PULLS_PER_CALL: usize = 256;

/// A request whose client has not reconnected yet.
pub(super) struct ParkedPull {
    account: AccountName,
    stream: String,
    pull: Pull,
    since: Timestamp,
    /// Whether the last check found a subscriber. One check may still see that of the stopping peer.
    had_interest: bool,
}

impl ParkedPull {
    fn names(&self) -> (&str, &str) {
        (&self.stream, self.pull.consumer.as_str())
    }
}

impl Pulls {
    pub(super) fn listen_for_passed_pulls(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.peers.on_call(PassPullsRpc, move |_, request| {
            ready(weak.upgrade().is_some_and(|pulls| pulls.inherit(request.0)))
        });
    }

    /// Removes the requests that still wait for their clients, because this node stops.
    pub(super) fn pass_parked_on(&self) {
        let parked = self.parked.lock().take().unwrap_or_default();
        parked.iter().for_each(|it| self.pass_on(&it.account, &it.stream, &it.pull));
    }

    /// Removes the requests of an account whose clients reconnect to another site.
    pub(super) fn take_parked(&self, account: &AccountName) -> Vec<PassedPull> {
        let mut parked = self.parked.lock();
        let taken = parked.iter_mut().flat_map(|all| all.extract_if(.., |it| it.account == *account));
        taken.map(|it| PassedPull::of(&it.account, &it.stream, &it.pull)).collect()
    }

    /// Passes requests to a peer, and returns how many of the first ones it has taken.
    pub(super) async fn pass_to(&self, peer: NodeId, pulls: &[PassedPull]) -> usize {
        let mut taken = 0;
        for pulls in pulls.chunks(PULLS_PER_CALL) {
            let request = Proto(PassedPulls { pulls: pulls.to_vec() });
            if self.peers.call(peer, PassPullsRpc, request, CALL_TIMEOUT).await != Ok(true) {
                break;
            }
            taken += pulls.len();
        }
        taken
    }

    /// Returns whether this node takes the requests.
    fn inherit(self: &Arc<Self>, PassedPulls { pulls }: PassedPulls) -> bool {
        if self.is_stopping() || self.parked.lock().as_ref().map_or(0, Vec::len) + pulls.len() > PARKED_MAX {
            return false;
        }
        for (account, stream, pull) in pulls.into_iter().filter_map(PassedPull::into_parts) {
            self.await_client(account, stream, pull);
        }
        true
    }

    /// Keeps a request until its reply subject has a subscriber again.
    pub(super) fn await_client(self: &Arc<Self>, account: AccountName, stream: String, pull: Pull) {
        let mut parked = self.parked.lock();
        if parked.is_none() {
            tasks::spawn("parked pulls", watch(Arc::downgrade(self)));
        }
        let parked = parked.get_or_insert_default();
        if parked.len() < PARKED_MAX {
            parked.push(ParkedPull { account, stream, pull, since: now(), had_interest: false });
        }
    }

    /// Continues the requests whose clients are back. Returns how many others still wait.
    fn resume_parked(self: &Arc<Self>) -> usize {
        let (mut parked, now) = (self.parked.lock(), now());
        let (mut waiting, mut resumed) = (Vec::new(), Vec::new());
        for mut it in parked.take().unwrap_or_default() {
            let is_cancelled = self.is_cancelled(&it.pull);
            let has_interest = !is_cancelled && self.router.has_interest(&it.account, it.pull.reply());
            let timeout = if is_cancelled { CLOSE_TIME_MAX } else { RECONNECT_TIMEOUT };
            if std::mem::replace(&mut it.had_interest, has_interest) && has_interest && !self.is_stopping() {
                resumed.push(it);
            } else if now.since(it.since) < timeout {
                waiting.push(it);
            }
        }
        let count = waiting.len();
        *parked = (count > 0).then_some(waiting);
        drop(parked);
        self.follow_clients(resumed);
        count
    }

    /// Has each request continued by the node of its subscriber, or else by this one.
    fn follow_clients(self: &Arc<Self>, resumed: Vec<ParkedPull>) {
        let takes_pulls = |node| self.peers.lasting_connection(node).is_some();
        let mut moved = BTreeMap::<NodeId, Vec<ParkedPull>>::new();
        for it in resumed {
            match self.router.account(&it.account).inbox_subscriber(it.pull.reply()) {
                Some(Interest::Local(subscription)) => {
                    // A client that has pulled again, or a new one with the same inbox, would get more than it has asked for.
                    if !self.workers.has_pulled_to(&subscription.owner.client(), it.names(), it.pull.reply())
                    {
                        let worker = self.adopt_worker(&subscription.owner, &it);
                        self.resume(it, worker);
                    }
                }
                Some(Interest::Remote(remote)) if takes_pulls(remote.link.node()) => {
                    moved.entry(remote.link.node()).or_default().push(it);
                }
                Some(Interest::Remote(_)) | None => self.resume(it, None),
            }
        }
        for (peer, moved) in moved {
            let pulls = Arc::clone(self);
            tasks::spawn("pass pulls", async move {
                let passed: Vec<_> =
                    moved.iter().map(|it| PassedPull::of(&it.account, &it.stream, &it.pull)).collect();
                let taken = pulls.pass_to(peer, &passed).await;
                moved.into_iter().skip(taken).for_each(|it| pulls.resume(it, None));
            });
        }
    }

    /// Records a subscriber as if it had sent the request.
    fn adopt_worker(self: &Arc<Self>, subscriber: &Subscriber, it: &ParkedPull) -> Option<u64> {
        let worker = self.workers.record(&subscriber.client(), it.names(), None)?;
        // Its session may have ended before the record.
        if subscriber.outbound.ended().is_some() {
            self.on_disconnect(subscriber.cid);
        }
        Some(worker)
    }

    fn resume(self: &Arc<Self>, ParkedPull { account, stream, pull, .. }: ParkedPull, worker: Option<u64>) {
        let (header, now) = (worker_header(worker), now());
        let pull = Pull {
            message: Inbound::one(MessageRef { header: &header, ..only_message(&pull.message) }),
            place: Place::Unassigned(None),
            led_until: Some(pull.arrived),
            is_resumed: true,
            is_withdrawn: false,
            ..pull
        };
        let expires = pull.request().expires;
        if expires > Nanos::ZERO && now.since(pull.arrived) >= expires {
            // Messages may have arrived meanwhile, so an empty batch needs a status that makes the client pull again.
            let ending = if pull.served.messages > 0 {
                Ending::Expired
            } else {
                Ending::Closed(Closed::LeadershipChange)
            };
            self.conclude_one(&account, GroupId::META, &pull, ending);
        } else if let Some(group) = self.directory.group(&account, &stream) {
            self.keep(&account, group, pull);
            self.review(group);
        } else {
            self.resume_spanning(&account, &stream, &pull);
        }
    }
}

async fn watch(pulls: Weak<Pulls>) {
    let mut count = 0;
    loop {
        tokio::time::sleep(poll_interval(count)).await;
        count = pulls.upgrade().map_or(0, |pulls| pulls.resume_parked());
        if count == 0 {
            return;
        }
    }
}

/// The pause between two checks for the subscribers of this many subjects.
pub(super) fn poll_interval(count: usize) -> Duration {
    INTEREST_POLL_INTERVAL + INTERVAL_PER_PULL * count as u32
}

/// Passes requests to another owner. The response says whether the peer takes them.
struct PassPullsRpc;

impl Rpc for PassPullsRpc {
    const CALL: Call = Call::PassPulls;
    type Request = Proto<PassedPulls>;
    type Response = bool;
}

#[derive(Clone, PartialEq, prost::Message)]
struct PassedPulls {
    #[prost(message, repeated, tag = "1")]
    pulls: Vec<PassedPull>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PassedPull {
    #[prost(string, tag = "1")]
    stream: String,
    #[prost(string, tag = "2")]
    consumer: String,
    /// The account and the request, as [`forward::encode`] writes them.
    #[prost(bytes = "vec", tag = "3")]
    frame: Vec<u8>,
    #[prost(uint64, tag = "4")]
    served_messages: u64,
    #[prost(uint64, tag = "5")]
    served_bytes: u64,
    #[prost(int64, tag = "6")]
    age_nanos: i64,
}

impl PassedPull {
    pub(super) fn of(account: &AccountName, stream: &str, pull: &Pull) -> Self {
        Self {
            stream: stream.to_owned(),
            consumer: pull.consumer.to_string(),
            // Without its worker, because the client comes back on another connection.
            frame: forward::encode(account, GroupId::META, &Inbound::one(only_message(&pull.message)))
                .to_vec(),
            served_messages: pull.served.messages,
            served_bytes: pull.served.bytes,
            age_nanos: now().since(pull.arrived).0,
        }
    }

    /// The account, the stream and the request, unless it is malformed.
    pub(super) fn into_parts(self) -> Option<(AccountName, String, Pull)> {
        let (account, _, message) =
            forward::decode(Bytes::from(self.frame)).ok().filter(|it| it.2.items.len() == 1)?;
        let (consumer, now) = (ConsumerName::parse(&self.consumer).ok()?, now());
        let arrived = now.plus(Nanos(self.age_nanos.saturating_neg()));
        let served = Served { messages: self.served_messages, bytes: self.served_bytes };
        Some((account, self.stream, Pull { served, ..Pull::new(consumer, message, arrived) }))
    }
}
