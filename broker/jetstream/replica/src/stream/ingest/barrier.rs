//! Publish barriers: a node that has just published into a stream waits until the stream has stored or
//! rejected those messages. Later publishes by others are not awaited.
//!
//! The barrier request follows the messages on the same link, so it cannot overtake them. The leader replies
//! once it has answered all publishes that it had then.
//!
//! The reply says whether the stream has refused republished copies for a cause that can end, such as its role or a lack of space.
//! For a request that names its [`Copies`], it also has [a report](super::copy_reports) on those.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use levee_cluster::kinds::Forward;
use levee_meta::unavailable;
use levee_protocol::api::ApiError;
use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::tasks;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::stream::{LeaderHandle, StreamHost};

/// How a barrier ended. The error is [`ApiError::not_available`] if the leader has stepped down.
pub type Verdict = Result<(), ApiError>;
/// A [`Verdict`] with the reasons for which single copies were rejected, by the sequences of their originals.
pub(crate) type Report = Result<BTreeMap<u64, String>, ApiError>;

/// The copies that a barrier follows.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Copies {
    /// The streams that they have come through, the nearest last. Empty if no publisher needs a report on them.
    pub(crate) sources: Vec<String>,
    /// Their first and last sequence in the nearest one.
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// The body of a reply, unless that is empty.
#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Reply {
    Rejected(Vec<(u64, String)>),
    Refused(ApiError),
}

/// Barrier requests that await a reply.
#[derive(Default)]
pub struct PendingBarriers {
    last: AtomicU64,
    open: Mutex<HashMap<u64, oneshot::Sender<Report>>>,
}

/// Completes when the stream has processed all earlier publishes; never if a remote leader is lost. `None` if
/// the stream has no leader.
pub(crate) fn request(
    host: &Arc<StreamHost>,
    group: GroupId,
    copies: Copies,
) -> Option<BoxFuture<'static, Report>> {
    // The request must not overtake publishes that are held for the next leader.
    let Some(sent) = host.forwarder().held_are_sent(group) else {
        return request_from_leader(host, group, copies);
    };
    let host = Arc::downgrade(host);
    Some(Box::pin(async move {
        sent.await;
        let barrier_passed = host.upgrade().and_then(|host| request_from_leader(&host, group, copies));
        barrier_passed.ok_or_else(ApiError::not_available)?.await
    }))
}

fn request_from_leader(
    host: &Arc<StreamHost>,
    group: GroupId,
    copies: Copies,
) -> Option<BoxFuture<'static, Report>> {
    if let Some(LeaderHandle { leader, .. }) = host.local_leader(group) {
        return Some(leader.ingest.barrier_for_copies(copies));
    }
    let leader = host.server.directory().leader(group).filter(|leader| *leader != host.nodes.node())?;
    let questions = host.pending_barriers();
    let token = questions.last.fetch_add(1, Ordering::Relaxed) + 1;
    let (notify, barrier_passed) = oneshot::channel();
    questions.open.lock().insert(token, notify);
    let open = BarrierGuard { host: Arc::clone(host), token };
    let mut frame = BytesMut::new();
    frame.put_u64_le(token);
    frame.put_u64_le(group.0);
    frame.extend_from_slice(&serde_json::to_vec(&copies).expect("names and numbers are plain JSON"));
    host.nodes.peers().forward(leader, Forward::BarrierRequest, frame.freeze()).ok()?;
    Some(Box::pin(async move {
        let verdict = barrier_passed.await;
        drop(open);
        verdict.unwrap_or_else(|_| {
            Err(unavailable::because("confirming republished copies", "the barrier was dropped"))
        })
    }))
}

/// Unregisters a barrier request when its waiter is dropped.
struct BarrierGuard {
    host: Arc<StreamHost>,
    token: u64,
}

impl Drop for BarrierGuard {
    fn drop(&mut self) {
        self.host.pending_barriers().open.lock().remove(&self.token);
    }
}

/// Handles a peer's [`Forward::BarrierRequest`].
pub fn on_request(host: &Arc<StreamHost>, node: NodeId, mut frame: Bytes) {
    if frame.remaining() < 16 {
        return;
    }
    let (token, group) = (frame.get_u64_le(), GroupId(frame.get_u64_le()));
    let Some(LeaderHandle { leader, .. }) = host.local_leader(group) else { return };
    let Ok(copies) = serde_json::from_slice(&frame) else { return };
    let barrier_passed = leader.ingest.barrier_for_copies(copies);
    let host = Arc::downgrade(host);
    tasks::spawn("reply to a publish barrier", async move {
        let reply = match barrier_passed.await {
            Ok(rejected) => (!rejected.is_empty()).then(|| Reply::Rejected(Vec::from_iter(rejected))),
            Err(error) => Some(Reply::Refused(error)),
        };
        let body =
            reply.map(|reply| serde_json::to_vec(&reply).expect("a reply is plain JSON")).unwrap_or_default();
        if let Some(host) = host.upgrade() {
            let reply = [&token.to_le_bytes()[..], &body].concat();
            // The peer notices a broken link itself.
            let _ = host.nodes.peers().forward(node, Forward::BarrierReply, reply.into());
        }
    });
}

/// Handles a peer's [`Forward::BarrierReply`].
pub fn on_reply(pending_barriers: &PendingBarriers, mut frame: Bytes) {
    if frame.remaining() >= 8
        && let Some(notify) = pending_barriers.open.lock().remove(&frame.get_u64_le())
    {
        let decode = || match serde_json::from_slice(&frame) {
            Ok(Reply::Rejected(rejected)) => Ok(BTreeMap::from_iter(rejected)),
            Ok(Reply::Refused(error)) => Err(error),
            Err(error) => Err(unavailable::because("decoding the verdict on republished copies", error)),
        };
        // The waiter may have timed out.
        let _ = notify.send(if frame.is_empty() { Ok(BTreeMap::new()) } else { decode() });
    }
}
