//! Receives the responses of other servers in the system account, and notices when responders arrive.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::AccountName;
use levee_router::local_client::LocalClient;
use levee_router::{InterestWatcher, Router};
use levee_runtime::nuid;
use tokio::sync::Notify;

use super::error::Error;

/// The subjects that a link announces as it opens count as one change.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// Receives the responses to one request at a time. It is reused, because each subscription is announced on all links.
pub(super) struct Inbox {
    client: LocalClient,
    prefix: String,
    requests: u64,
    reply: String,
}

impl Inbox {
    /// It fails for good once more than `max_pending` bytes are unread.
    pub(super) fn new(router: &Arc<Router>, system: &AccountName, max_pending: usize) -> Self {
        // nats-server's prefix, which the permissions of a link may name.
        let prefix = format!("$SYS._INBOX.{}.", nuid::generate(22));
        let client = LocalClient::subscribe(router, system, format!("{prefix}*").as_bytes(), max_pending);
        Self { client, prefix, requests: 0, reply: String::new() }
    }

    /// The reply subject of a new request. Responses to earlier ones are dropped from now on.
    pub(super) fn begin(&mut self) -> &[u8] {
        self.requests += 1;
        self.reply = format!("{}{}", self.prefix, self.requests);
        self.reply.as_bytes()
    }

    /// A response that has already arrived.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        let reply = self.reply.as_bytes();
        self.client.find(|response| response.subject == reply).map(|response| response.payload)
    }

    /// Waits for a response. Cancel safe.
    pub(super) async fn response(&mut self) -> Result<Bytes, Error> {
        while !self.has_failed() {
            if let Some(response) = self.take() {
                return Ok(response);
            }
            self.client.arrival().await;
        }
        Err(Error::Overflow)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.client.has_overflowed()
    }
}

/// Signals that the interest in some subjects has changed, as when a link opens or a service subscribes.
pub(super) struct InterestSignal(Notify);

impl InterestSignal {
    pub(super) fn watch(router: &Router, system: &AccountName, subjects: &[&str]) -> Arc<Self> {
        let signal = Arc::new(Self(Notify::new()));
        for subject in subjects {
            let watcher: Weak<Self> = Arc::downgrade(&signal);
            router.watchers().add(system, subject.as_bytes(), watcher, || false);
        }
        signal
    }

    /// Waits for a change since the last call, for at most `limit`.
    pub(super) async fn wait(&self, limit: Duration) {
        if tokio::time::timeout(limit, self.0.notified()).await.is_ok() {
            tokio::time::sleep(SETTLE_TIME).await;
        }
    }
}

impl InterestWatcher for InterestSignal {
    fn interest_changed(self: Arc<Self>) {
        self.0.notify_one();
    }
}
