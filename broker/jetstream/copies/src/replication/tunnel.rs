//! Carries a feed between the server that has the reader's channel and the origin's leader.
//!
//! This is the fallback for a reader that has no connection to the leader, as when its site lists only some servers. Each
//! update and each report is one RPC.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Body, Malformed, Rpc};
use levee_protocol::feed::{Progress, Subscribe};
use levee_protocol::ids::{AccountName, NodeId};
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::replication::Replicator;
use crate::replication::origin::{self, Ends};

/// How long the leader holds a poll while there is no update.
const POLL_WAIT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
/// A tunnel without requests for this long is closed: the server at its other end is gone.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Opens, polls or reports to a tunnel. The response is `None` if the tunnel is closed.
struct FeedTunnelRpc;

impl Rpc for FeedTunnelRpc {
    const CALL: Call = Call::FeedTunnel;
    type Request = Request;
    type Response = Option<Update>;
}

/// `kind u8 | tunnel u64 | body`.
#[derive(Clone, Debug, PartialEq)]
struct Request {
    kind: u8,
    id: u64,
    body: Bytes,
}

impl Body for Request {
    fn into_wire(self) -> Bytes {
        let mut frame = BytesMut::with_capacity(9 + self.body.len());
        frame.put_u8(self.kind);
        frame.put_u64_le(self.id);
        frame.put_slice(&self.body);
        frame.freeze()
    }

    fn from_wire(mut bytes: Bytes) -> Result<Self, Malformed> {
        let kind = bytes.try_get_u8().map_err(Malformed::because)?;
        let id = bytes.try_get_u64_le().map_err(Malformed::because)?;
        Ok(Self { kind, id, body: bytes })
    }
}

/// `1 | update, if any`.
#[derive(Clone, Debug, PartialEq)]
struct Update(Bytes);

impl Body for Update {
    fn into_wire(self) -> Bytes {
        [&[1][..], &self.0].concat().into()
    }

    fn from_wire(mut bytes: Bytes) -> Result<Self, Malformed> {
        bytes.try_get_u8().map_err(Malformed::because)?;
        Ok(Self(bytes))
    }
}

/// The values of [`Request::kind`].
mod kind {
    pub(super) const OPEN: u8 = 1;
    pub(super) const POLL: u8 = 2;
    pub(super) const PROGRESS: u8 = 3;
}

/// The tunnels that end at this server.
#[derive(Default)]
pub(super) struct Tunnels(Mutex<HashMap<u64, Arc<Tunnel>>>);

struct Tunnel {
    report: watch::Sender<Progress>,
    updates: tokio::sync::Mutex<mpsc::Receiver<Bytes>>,
    used: Mutex<Instant>,
}

/// Has `leader` serve the feed, until either end closes it.
pub(super) async fn carry(peers: &Peers, leader: NodeId, subscribe: &Subscribe, ends: Ends) {
    let id = Rng::new().draw();
    let call = |kind: u8, body: Vec<u8>| async move {
        let request = Request { kind, id, body: body.into() };
        let response = peers.call(leader, FeedTunnelRpc, request, CALL_TIMEOUT).await;
        response.ok().flatten().map(|Update(update)| update)
    };
    if call(kind::OPEN, subscribe.encode_to_vec()).await.is_none() {
        return;
    }
    let Ends { mut progress, updates } = ends;
    let down = async {
        while let Some(update) = call(kind::POLL, Vec::new()).await
            && (update.is_empty() || updates.send(update).await.is_ok())
        {}
    };
    let up = async {
        // Also without news, to keep the tunnel open while the reader is slow.
        while !matches!(tokio::time::timeout(POLL_WAIT, progress.changed()).await, Ok(Err(_))) {
            let report = progress.borrow_and_update().clone();
            let body = if report == Progress::default() { Vec::new() } else { report.encode_to_vec() };
            if call(kind::PROGRESS, body).await.is_none() {
                return;
            }
        }
    };
    // Either branch ends the feed.
    tokio::select! {
        () = down => {}
        () = up => {}
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(replicator: &Arc<Replicator>) {
    replicator.host.nodes.peers().serve(FeedTunnelRpc, replicator, answer_peer);
}

async fn answer_peer(replicator: Arc<Replicator>, request: Request) -> Option<Update> {
    answer(&replicator, request).await.map(Update)
}

async fn answer(replicator: &Arc<Replicator>, Request { kind, id, body }: Request) -> Option<Bytes> {
    if kind == kind::OPEN {
        return open(replicator, id, Subscribe::decode(body).ok()?).map(|()| Bytes::new());
    }
    let tunnel = replicator.shared.tunnels.0.lock().get(&id).cloned()?;
    *tunnel.used.lock() = clock::monotonic();
    match kind {
        kind::POLL => {
            let next = async { tunnel.updates.lock().await.recv().await };
            tokio::time::timeout(POLL_WAIT, next).await.unwrap_or_else(|_| Some(Bytes::new()))
        }
        kind::PROGRESS if body.is_empty() => Some(body),
        kind::PROGRESS => {
            tunnel.report.send_replace(Progress::decode(body).ok()?);
            Some(Bytes::new())
        }
        _ => None,
    }
}

fn open(replicator: &Arc<Replicator>, id: u64, subscribe: Subscribe) -> Option<()> {
    let account = AccountName::parse(&subscribe.request.account).ok()?;
    let (report, progress) = watch::channel(Progress::default());
    let (updates, outgoing) = mpsc::channel(1);
    let tunnel = Arc::new(Tunnel { report, updates: outgoing.into(), used: clock::monotonic().into() });
    replicator.shared.tunnels.0.lock().insert(id, Arc::clone(&tunnel));
    let replicator = Arc::clone(replicator);
    tasks::spawn("serve a tunneled feed", async move {
        let serve = async {
            origin::serve(&replicator, &account, subscribe, Ends { progress, updates }).await;
            // Its last update is still to be polled.
            std::future::pending().await
        };
        let idle = async {
            while let until = { *tunnel.used.lock() + IDLE_MAX }
                && clock::monotonic() < until
            {
                tokio::time::sleep_until(until).await;
            }
        };
        tokio::select! {
            () = serve => {}
            () = idle => {}
        }
        replicator.shared.tunnels.0.lock().remove(&id);
    });
    Some(())
}

#[cfg(test)]
mod tests {
    use levee_cluster::rpc::assert_encoding;

    use super::*;

    #[test]
    fn encodings_are_pinned() {
        let request = Request { kind: kind::PROGRESS, id: 7, body: "body".into() };
        assert_encoding(request, b"\x03\x07\0\0\0\0\0\0\0body");
        assert_encoding(Some(Update("update".into())), b"\x01update");
        assert_encoding(Some(Update(Bytes::new())), b"\x01");
        assert_encoding(None::<Update>, b"");
    }
}
