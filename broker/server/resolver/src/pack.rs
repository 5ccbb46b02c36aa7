//! nats-server's `PACK` exchange: a request has the hash of the requester's JWTs, and is answered with `<key>|<JWT>` for
//! each account and an empty message, or only with that if the hashes agree.

use std::sync::Arc;

use levee_protocol::ids::AccountName;
use levee_router::Router;
use levee_router::local_client::LocalClient;
use sha2::{Digest, Sha256};

use super::convert::Converted;
use super::replication::Replication;

pub(super) const SUBJECT: &str = "$SYS.REQ.CLAIMS.PACK";
/// nats-server's queue group. It keeps a hub from passing one leaf's request to all others.
const QUEUE: &[u8] = b"responder";
/// Bytes of unread requests. Beyond it they are dropped, and their senders ask again.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// Subscribes at once. The future responds until it is dropped.
pub(super) fn serve(
    own: Arc<Replication>,
    router: Arc<Router>,
    system: AccountName,
) -> impl Future<Output = ()> {
    let subscribe = |router: &Arc<Router>, system: &AccountName| {
        let client = LocalClient::without_subscription(router, PENDING_BYTES_MAX);
        let subscription = client.subscriber().subscribe(system, SUBJECT.as_bytes(), QUEUE, 1);
        (client, subscription)
    };
    let mut subscribed = subscribe(&router, &system);
    async move {
        loop {
            subscribed.0.arrival().await;
            for request in subscribed.0.by_ref() {
                if request.reply.is_empty() {
                    continue;
                }
                let mut out = router.batch();
                for response in responses(&own, &request.payload) {
                    out.answer(&system, &request.reply, response.as_bytes());
                    out.wait_for_drain().await;
                }
                tokio::task::consume_budget().await;
            }
            if subscribed.0.has_overflowed() {
                tracing::warn!("requests for account JWTs arrived faster than they were answered");
                subscribed = subscribe(&router, &system);
            }
        }
    }
}

/// The responses to a request with this hash.
pub(super) fn responses(own: &Replication, their_hash: &[u8]) -> Vec<String> {
    let accounts = own.store.live();
    let mut lines = Vec::new();
    if their_hash != hash(&accounts) {
        let max_payload = own.max_payload();
        for account in accounts {
            let line = format!("{}|{}", account.token.key, account.token.encoded);
            // The other end of a link would close it, again after each reconnect.
            if line.len() > max_payload {
                tracing::warn!("account {} is not sent: its JWT exceeds max_payload", account.token.key);
            } else {
                lines.push(line);
            }
        }
    }
    lines.push(String::new());
    lines
}

pub(super) fn hash(accounts: &[Arc<Converted>]) -> [u8; 32] {
    let mut hash = [0_u8; 32];
    for account in accounts {
        hash.iter_mut().zip(Sha256::digest(&account.token.encoded)).for_each(|(sum, byte)| *sum ^= byte);
    }
    hash
}
