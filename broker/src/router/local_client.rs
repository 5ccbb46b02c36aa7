//! A client inside this process, without a socket. Publishers, peers and consumers treat it like any other
//! subscriber, with the same pending limit and backpressure.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use levee_protocol::ids::AccountName;

use crate::router::encoding::Encoding;
pub use crate::router::encoding::Received;
use crate::router::outbound::Outbound;
use crate::router::{ClientInfo, Router, Subscriber, Subscription};

/// Numbers of local clients, far from those of connections.
static NEXT: AtomicU64 = AtomicU64::new(1 << 62);

/// Subscriptions and the messages that arrived for them. Its own subscription ends when it is dropped.
pub struct LocalClient {
    subscriber: SubscribeHandle,
    _subscription: Option<LocalSubscription>,
    outbound: Arc<Outbound>,
    ready: VecDeque<Received>,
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
        Self { _subscription: Some(client.subscriber.subscribe(account, subject, b"", 1)), ..client }
    }

    /// A client for the subscriptions that are made through [`Self::subscriber`].
    pub(crate) fn without_subscription(router: &Arc<Router>, max_pending: usize) -> Self {
        let outbound = Arc::new(Outbound::without_socket(max_pending));
        let cid = NEXT.fetch_add(1, Ordering::Relaxed);
        let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let owner =
            Subscriber::new(ClientInfo::unnamed(cid, nowhere), Arc::clone(&outbound), Encoding::Structured);
        owner.headers.store(true, Ordering::Relaxed);
        let subscriber = SubscribeHandle { router: Arc::clone(router), owner };
        Self { subscriber, _subscription: None, outbound, ready: VecDeque::new() }
    }

    /// A handle that adds subscriptions to this client.
    pub(crate) fn subscriber(&self) -> SubscribeHandle {
        self.subscriber.clone()
    }

    /// Returns when a message may have arrived. Cancel safe.
    pub async fn arrival(&self) {
        self.outbound.data_available().await;
    }

    /// Whether the pending limit was exceeded. Later messages are lost.
    pub(crate) fn has_overflowed(&self) -> bool {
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
pub(crate) struct SubscribeHandle {
    router: Arc<Router>,
    owner: Arc<Subscriber>,
}

impl SubscribeHandle {
    /// `queue` may be empty. Messages carry `id` as their `sid`.
    pub(crate) fn subscribe(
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
pub(crate) struct LocalSubscription {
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
    use crate::router::MessageRef;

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
