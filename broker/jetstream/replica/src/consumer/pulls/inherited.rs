//! The requests of a peer that has stopped. This node becomes the owner of each when its reply subject has a subscriber again,
//! on whichever node the client or its leaf link reconnects.

use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::consumer::{Closed, Served};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::Inbound;
use levee_runtime::tasks;

use super::kept::{Ending, Place, Pull};
use super::{Pulls, now, only_message};
use crate::stream::forward;

/// How long a client has to subscribe again.
const RECONNECT_TIMEOUT: Nanos = Nanos::from_secs(60);
const INTEREST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// With more waiting requests, a stopping peer has to find another node.
const INHERITED_MAX: usize = 1 << 16;

/// A request whose client has not reconnected yet.
pub(super) struct InheritedPull {
    account: AccountName,
    stream: String,
    pull: Pull,
    until: Timestamp,
    /// Whether the last check found a subscriber. One check may still see that of the stopping peer.
    had_interest: bool,
}

impl Pulls {
    pub(super) fn listen_to_stopping_peers(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.peers.on_call(PassPullsRpc, move |_, request| {
            ready(weak.upgrade().is_some_and(|pulls| pulls.inherit(request.0)))
        });
    }

    /// Removes the requests that still wait for their clients, because this node stops too.
    pub(super) fn pass_inherited_on(&self) {
        let inherited = self.inherited.lock().take().unwrap_or_default();
        inherited.iter().for_each(|it| self.pass_on(&it.account, &it.stream, &it.pull));
    }

    /// Returns whether this node takes the requests.
    fn inherit(self: &Arc<Self>, PassedPulls { pulls }: PassedPulls) -> bool {
        if self.is_stopping()
            || self.inherited.lock().as_ref().is_some_and(|known| known.len() >= INHERITED_MAX)
        {
            return false;
        }
        for (account, stream, pull) in pulls.into_iter().filter_map(PassedPull::into_parts) {
            self.await_client(account, stream, pull);
        }
        true
    }

    /// Keeps a request until its reply subject has a subscriber again.
    pub(super) fn await_client(self: &Arc<Self>, account: AccountName, stream: String, mut pull: Pull) {
        (pull.is_inherited, pull.place, pull.led_until) = (true, Place::Unassigned(None), Some(pull.arrived));
        let (mut inherited, until) = (self.inherited.lock(), now().plus(RECONNECT_TIMEOUT));
        if inherited.is_none() {
            tasks::spawn("inherited pulls", watch(Arc::downgrade(self)));
        }
        inherited.get_or_insert_default().push(InheritedPull {
            account,
            stream,
            pull,
            until,
            had_interest: false,
        });
    }

    /// Continues the requests whose clients are back. Returns whether others still wait.
    fn resume_inherited(self: &Arc<Self>) -> bool {
        let (mut inherited, now) = (self.inherited.lock(), now());
        let (mut waiting, mut resumed) = (Vec::new(), Vec::new());
        for mut it in inherited.take().unwrap_or_default() {
            let has_interest = self.router.has_interest(&it.account, it.pull.reply());
            if std::mem::replace(&mut it.had_interest, has_interest) && has_interest {
                resumed.push(it);
            } else if now < it.until {
                waiting.push(it);
            }
        }
        let has_any = !waiting.is_empty();
        *inherited = has_any.then_some(waiting);
        drop(inherited);
        resumed.into_iter().for_each(|it| self.resume(it, now));
        has_any
    }

    fn resume(self: &Arc<Self>, InheritedPull { account, stream, pull, .. }: InheritedPull, now: Timestamp) {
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
    loop {
        tokio::time::sleep(INTEREST_POLL_INTERVAL).await;
        if !pulls.upgrade().is_some_and(|pulls| pulls.resume_inherited()) {
            return;
        }
    }
}

/// Passes on the requests of a node that stops. The response says whether the peer takes them.
pub(super) struct PassPullsRpc;

impl Rpc for PassPullsRpc {
    const CALL: Call = Call::PassPulls;
    type Request = Proto<PassedPulls>;
    type Response = bool;
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PassedPulls {
    #[prost(message, repeated, tag = "1")]
    pub(super) pulls: Vec<PassedPull>,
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
    fn into_parts(self) -> Option<(AccountName, String, Pull)> {
        let (account, _, message) =
            forward::decode(Bytes::from(self.frame)).ok().filter(|it| it.2.items.len() == 1)?;
        let (consumer, now) = (ConsumerName::parse(&self.consumer).ok()?, now());
        let arrived = now.plus(Nanos(self.age_nanos.saturating_neg()));
        let served = Served { messages: self.served_messages, bytes: self.served_bytes };
        Some((account, self.stream, Pull { served, ..Pull::new(consumer, message, arrived) }))
    }
}
