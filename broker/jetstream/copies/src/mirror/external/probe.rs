//! Tells a lost response or consumer from one whose messages wait in the queue of a thin link.
//!
//! A probe is a request that the origin refuses. The refusal takes the same path as all that the origin has sent before, so what
//! has not arrived by then is lost. Until then, attaching again could only add to the queue.

use std::sync::Arc;
use std::time::Duration;

use levee_router::local_client::{LocalClient, LocalUser};
use levee_router::{MessageRef, Router};
use levee_runtime::nuid;
use tokio::sync::watch;

use super::api::{BYTES_MAX, INBOX};

/// No stream has this name. In a cluster of nats-server, `direct` makes the stream's leader respond.
pub(super) const INVALID_CREATE: &[u8] = br#"{"stream_name":".","config":{"direct":true}}"#;
pub(super) const INVALID_RESET: &[u8] = br#"{"seq":"probe"}"#;
/// A probe can be lost too, so it is repeated.
const INTERVAL: Duration = Duration::from_secs(5);

/// Whether a reader is waiting for a probe. Each wait holds a receiver, so a cancelled one does not count.
#[derive(Clone, Default)]
pub(super) struct Waits(watch::Sender<()>);

impl Waits {
    pub(super) fn any(&self) -> bool {
        !self.0.is_closed()
    }
}

pub(super) struct Probe {
    pub(super) router: Arc<Router>,
    pub(super) user: LocalUser,
    /// That of the request to attach, because an export may allow no other.
    pub(super) subject: String,
    pub(super) body: &'static [u8],
    pub(super) waits: Waits,
}

impl Probe {
    /// Returns when the origin has responded, or nothing leads there any more.
    pub(super) async fn round_trip(&self) {
        let _wait = self.waits.0.subscribe();
        let mut client = LocalClient::connect(&self.router, self.user.clone(), BYTES_MAX);
        let reply = format!("{INBOX}.{}", nuid::generate(22));
        let (subject, reply) = (self.subject.as_bytes(), reply.as_bytes());
        client.listen(reply);
        while client
            .publish_with_filter(MessageRef { subject, reply, header: b"", payload: self.body })
            .is_ok()
        {
            // One message at a time needs no backpressure.
            drop(client.flush());
            let response = async {
                while client.next().is_none() && !client.has_overflowed() {
                    client.arrival().await;
                }
            };
            if tokio::time::timeout(INTERVAL, response).await.is_ok() {
                return;
            }
        }
    }
}
