//! A client inside this process, without a socket. Publishers, peers and consumers treat it like any other
//! subscriber, with the same pending limit and backpressure. One that acts for a user also publishes, with that user's
//! permissions; [`Requester`] adds request and response.

mod requester;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use levee_auth::permissions::PermissionChecker;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::{is_valid_filter, is_valid_literal};
use levee_runtime::budget::Share;

pub use self::requester::{Request, RequestError, Requester, Response, Responses};
use crate::encoding::Encoding;
pub use crate::encoding::Received;
use crate::outbound::Outbound;
use crate::publisher::{self, Publisher};
use crate::stage::Staged;
use crate::{ClientInfo, InboundItem, MessageRef, Router, Subscriber, Subscription};

/// Numbers of local clients, far from those of connections.
pub(crate) const FIRST_CID: u64 = 1 << 62;
static NEXT: AtomicU64 = AtomicU64::new(FIRST_CID);

/// A number for a subscriber that is no client session.
pub fn next_cid() -> u64 {
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The user for which a local client acts.
#[derive(Clone, Debug)]
pub struct LocalUser {
    /// Its identity and permissions. The client gets a number of its own.
    pub client: ClientInfo,
    /// The prefix of API requests that name this server's domain, if it has one.
    pub domain_prefix: Option<Box<[u8]>>,
    /// The limit on the header and payload of a message together.
    pub max_payload: usize,
}

/// Why a local client may not publish a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The user's permissions deny the subject, or it is reserved.
    #[error("the user may not publish to this subject")]
    Subject,
    /// The reply subject is reserved.
    #[error("the reply subject is reserved")]
    Reply,
    /// The subject is too long, or has wildcards, white space or empty tokens.
    #[error("invalid subject")]
    InvalidSubject,
    /// The message is larger than `max_payload`.
    #[error("maximum payload exceeded")]
    MaxPayload,
}

/// Subscriptions and the messages that arrived for them. Its own subscription ends when it is dropped.
pub struct LocalClient {
    subscriber: SubscribeHandle,
    subscription: Option<LocalSubscription>,
    outbound: Arc<Outbound>,
    ready: VecDeque<Received>,
    /// Only for a client that acts for a user.
    publishing: Option<Box<Publishing>>,
}

struct Publishing {
    publisher: Publisher,
    client: Arc<ClientInfo>,
    max_payload: usize,
    /// The messages since the last flush.
    chunk: Vec<u8>,
}

impl LocalClient {
    /// Subscribes. The client is cut off if more than `max_pending` bytes are unread.
    pub fn subscribe(
        router: &Arc<Router>,
        account: &AccountName,
        subject: &[u8],
        max_pending: usize,
    ) -> Self {
        let client = Self::without_subscription(router, max_pending);
        Self { subscription: Some(client.subscriber.subscribe(account, subject, b"", 1)), ..client }
    }

    /// A client that publishes for a user. It is cut off if more than `max_pending` bytes are unread.
    #[must_use]
    pub fn connect(router: &Arc<Router>, user: LocalUser, max_pending: usize) -> Self {
        let local = Self::without_subscription(router, max_pending);
        let owner = &local.subscriber.owner;
        let client = Arc::new(ClientInfo { cid: owner.cid, ..user.client });
        owner.set_client(Arc::clone(&client));
        let mut publisher = Publisher::new(Arc::clone(router), Arc::clone(owner));
        publisher.account = Some(router.account(&client.account));
        let guard =
            |permissions| Arc::new(PermissionChecker::new(permissions, user.domain_prefix.as_deref()));
        publisher.set_guard(client.permissions.clone().map(guard));
        let publishing = Publishing { publisher, client, max_payload: user.max_payload, chunk: Vec::new() };
        Self { publishing: Some(Box::new(publishing)), ..local }
    }

    /// A client for the subscriptions that are made through [`Self::subscriber`].
    #[must_use]
    pub fn without_subscription(router: &Arc<Router>, max_pending: usize) -> Self {
        Self::with_queue(router, Outbound::without_socket(max_pending))
    }

    /// Like [`Self::without_subscription`], but its unread bytes count in a budget, and it is never cut off.
    #[must_use]
    pub fn within(router: &Arc<Router>, share: Share) -> Self {
        Self::with_queue(router, Outbound::lossless(share))
    }

    fn with_queue(router: &Arc<Router>, outbound: Outbound) -> Self {
        let outbound = Arc::new(outbound);
        let client = ClientInfo { cid: next_cid(), ..ClientInfo::internal(AccountName::global()) };
        let owner = Subscriber::new(client, Arc::clone(&outbound), Encoding::Structured);
        owner.headers.store(true, Ordering::Relaxed);
        let subscriber = SubscribeHandle { router: Arc::clone(router), owner };
        Self { subscriber, subscription: None, outbound, ready: VecDeque::new(), publishing: None }
    }

    /// Subscribes to an inbox in the client's account, in place of its earlier subscription. Subscribe permissions do
    /// not apply, so `inbox` must be chosen by this process and be unguessable.
    pub fn listen(&mut self, inbox: &[u8]) {
        let account = self.subscriber.owner.client().account.clone();
        self.subscription = Some(self.subscriber.subscribe(&account, inbox, b"", 1));
    }

    /// Stages a message until [`Self::flush`]. A request that nothing receives gets "no responders". A client that acts
    /// for no user may publish nothing.
    pub fn publish(&mut self, message: MessageRef<'_>) -> Result<(), Refusal> {
        self.stage(message, is_valid_literal)
    }

    /// Like [`Self::publish`], for an API request whose subject ends with a filter.
    pub fn publish_with_filter(&mut self, message: MessageRef<'_>) -> Result<(), Refusal> {
        self.stage(message, is_valid_filter)
    }

    fn stage(&mut self, message: MessageRef<'_>, is_valid: fn(&[u8]) -> bool) -> Result<(), Refusal> {
        let Publishing { publisher, max_payload, chunk, .. } =
            self.publishing.as_deref_mut().ok_or(Refusal::Subject)?;
        let MessageRef { subject, reply, header, payload } = message;
        if !is_valid(subject) {
            return Err(Refusal::InvalidSubject);
        }
        if header.len() + payload.len() > *max_payload {
            return Err(Refusal::MaxPayload);
        }
        if chunk.is_empty() {
            publisher.refresh_routes();
        }
        let route = publisher.authorize(subject, reply).map_err(|refusal| match refusal {
            publisher::Refusal::NoAccount | publisher::Refusal::Subject => Refusal::Subject,
            publisher::Refusal::Reply => Refusal::Reply,
        })?;
        let item = InboundItem::append(chunk, message);
        if publisher.publish(route, &Staged { message, to: subject, tail: &[] }, item, true).has_no_responders
        {
            publisher.send_no_responders(subject, reply);
        }
        Ok(())
    }

    /// Stages a request that only the stream of its subject gets. Its first publisher has made the checks.
    fn publish_to_stream(&mut self, message: MessageRef<'_>) -> Result<(), Refusal> {
        let Publishing { publisher, chunk, .. } = self.publishing.as_deref_mut().ok_or(Refusal::Subject)?;
        if chunk.is_empty() {
            publisher.refresh_routes();
        }
        if !publisher.publish_to_stream(message, InboundItem::append(chunk, message)) {
            publisher.send_no_responders(message.subject, message.reply);
        }
        Ok(())
    }

    /// The size of the messages since the last flush.
    #[must_use]
    pub fn staged_bytes(&self) -> usize {
        self.publishing.as_ref().map_or(0, |publishing| publishing.chunk.len())
    }

    /// Sends the staged messages. If a service is full, returns a future to await before publishing more.
    #[must_use]
    pub fn flush(&mut self) -> Option<BoxFuture<'static, ()>> {
        let Publishing { publisher, client, chunk, .. } = self.publishing.as_deref_mut()?;
        let mut full = Vec::new();
        publisher.flush_messages();
        publisher.stage.flush_sinks(client, &std::mem::take(chunk).into(), &mut full);
        publisher.stage.flush_own();
        full.extend(publisher.stage.take_drain());
        (!full.is_empty()).then(|| join_all(full).map(drop).boxed())
    }

    /// A handle that adds subscriptions to this client.
    #[must_use]
    pub fn subscriber(&self) -> SubscribeHandle {
        self.subscriber.clone()
    }

    /// Returns when a message may have arrived. Cancel safe.
    pub async fn arrival(&self) {
        self.outbound.data_available().await;
    }

    /// Whether the pending limit was exceeded. Later messages are lost.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.outbound.ended().is_some()
    }
}

/// Yields the messages received so far. More may arrive after `None`.
impl Iterator for LocalClient {
    type Item = Received;

    fn next(&mut self) -> Option<Received> {
        if self.ready.is_empty() {
            for buffer in self.outbound.take_queued() {
                let mut buffer = Bytes::from(buffer);
                self.ready.extend(std::iter::from_fn(|| Received::take(&mut buffer)));
            }
        }
        self.ready.pop_front()
    }
}

/// Adds subscriptions to a local client.
#[derive(Clone)]
pub struct SubscribeHandle {
    router: Arc<Router>,
    owner: Arc<Subscriber>,
}

impl SubscribeHandle {
    /// `queue` may be empty. Messages carry `id` as their `sid`.
    #[must_use]
    pub fn subscribe(
        &self,
        account: &AccountName,
        subject: &[u8],
        queue: &[u8],
        id: u64,
    ) -> LocalSubscription {
        let (table, sid, owner) = (self.router.account(account), id.to_string(), Arc::clone(&self.owner));
        let subscription = Subscription::new(&table, subject, queue, sid.as_bytes(), owner, None);
        self.router.subscribe(&subscription);
        LocalSubscription { router: Arc::clone(&self.router), subscription }
    }
}

/// A subscription of a local client. It ends when it is dropped.
pub struct LocalSubscription {
    router: Arc<Router>,
    subscription: Arc<Subscription>,
}

impl Drop for LocalSubscription {
    fn drop(&mut self) {
        self.router.unsubscribe(&self.subscription);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MessageRef;

    fn text(received: Option<Received>) -> String {
        let Some(Received { subject, reply, header, payload, .. }) = received else {
            return "nothing".to_owned();
        };
        let parts = [subject, reply, header, payload];
        parts.iter().map(|part| String::from_utf8_lossy(part)).collect::<Vec<_>>().join("|")
    }

    #[tokio::test]
    async fn it_gets_what_is_published_on_its_subject() {
        let router = Router::new();
        let account = AccountName::global();
        let mut client = LocalClient::subscribe(&router, &account, b"a.b", 1 << 20);
        assert!(router.has_interest(&account, b"a.b"));
        assert_eq!(text(client.next()), "nothing");

        let mut batch = router.batch();
        let header = b"NATS/1.0\r\nA: b\r\n\r\n";
        let messages = [
            MessageRef { subject: b"s", reply: b"r", header, payload: b"x\r\ny" },
            MessageRef { subject: b"s", header, ..MessageRef::default() },
            MessageRef { subject: b"s", payload: b"MSG s 1 3\r\n", ..MessageRef::default() },
        ];
        for message in messages {
            batch.send(&account, b"a.b", message);
        }
        batch.flush();
        client.arrival().await;

        assert_eq!(text(client.next()), "s|r|NATS/1.0\r\nA: b\r\n\r\n|x\r\ny");
        assert_eq!(text(client.next()), "s||NATS/1.0\r\nA: b\r\n\r\n|");
        assert_eq!(text(client.next()), "s|||MSG s 1 3\r\n");
        assert_eq!(text(client.next()), "nothing");
        drop(client);
        assert!(!router.has_interest(&account, b"a.b"));
    }

    #[test]
    fn too_many_unread_bytes_cut_the_client_off() {
        let router = Router::new();
        let account = AccountName::global();
        let client = LocalClient::subscribe(&router, &account, b"a", 100);
        let message = MessageRef { subject: b"a", payload: &[b'x'; 60], ..MessageRef::default() };

        router.send_one(&account, b"a", message);
        assert!(!client.has_overflowed());
        router.send_one(&account, b"a", message);
        assert!(client.has_overflowed());
    }
}
