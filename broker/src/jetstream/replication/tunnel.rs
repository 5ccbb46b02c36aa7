//! Carries a feed between the server that has the reader's channel and the origin's leader.
//!
//! This is the fallback for a reader that has no connection to the leader, as when its site lists only some servers. Each
//! update and each report is one RPC.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::feed::{Progress, Subscribe};
use levee_protocol::ids::{AccountName, NodeId};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::cluster::kinds::Call;
use crate::jetstream::JetStream;
use crate::jetstream::replication::origin::{self, Ends};
use crate::runtime::rng::Rng;
use crate::runtime::{clock, tasks};

/// How long the leader holds a poll while there is no update.
const POLL_WAIT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
/// A tunnel without requests for this long is closed: the server at its other end is gone.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Requests are `kind u8 | tunnel u64 | body`. Responses are empty if the tunnel is closed, else `1 | update, if any`.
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
pub(super) async fn carry(jetstream: &JetStream, leader: NodeId, subscribe: &Subscribe, ends: Ends) {
    let id = Rng::new().draw();
    let call = |kind: u8, body: Vec<u8>| async move {
        let mut frame = BytesMut::with_capacity(9 + body.len());
        frame.put_u8(kind);
        frame.put_u64_le(id);
        frame.put_slice(&body);
        let response = jetstream.peers().call(leader, Call::FeedTunnel, frame.freeze(), CALL_TIMEOUT).await;
        response.ok().filter(|response| !response.is_empty()).map(|response| response.slice(1..))
    };
    if !jetstream.peers().supports(leader, FeatureLevel::V2)
        || call(kind::OPEN, subscribe.encode_to_vec()).await.is_none()
    {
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

/// Answers a peer's [`Call::FeedTunnel`].
pub(crate) fn answer_peer(jetstream: Arc<JetStream>, frame: Bytes) -> BoxFuture<'static, Bytes> {
    Box::pin(async move {
        answer(&jetstream, frame).await.map_or_else(Bytes::new, |update| [&[1][..], &update].concat().into())
    })
}

async fn answer(jetstream: &Arc<JetStream>, mut frame: Bytes) -> Option<Bytes> {
    let (kind, id) = (frame.try_get_u8().ok()?, frame.try_get_u64_le().ok()?);
    if kind == kind::OPEN {
        return open(jetstream, id, Subscribe::decode(frame).ok()?).map(|()| Bytes::new());
    }
    let tunnel = jetstream.replication().tunnels.0.lock().get(&id).cloned()?;
    *tunnel.used.lock() = clock::monotonic();
    match kind {
        kind::POLL => {
            let next = async { tunnel.updates.lock().await.recv().await };
            tokio::time::timeout(POLL_WAIT, next).await.unwrap_or_else(|_| Some(Bytes::new()))
        }
        kind::PROGRESS if frame.is_empty() => Some(frame),
        kind::PROGRESS => {
            tunnel.report.send_replace(Progress::decode(frame).ok()?);
            Some(Bytes::new())
        }
        _ => None,
    }
}

fn open(jetstream: &Arc<JetStream>, id: u64, subscribe: Subscribe) -> Option<()> {
    let account = AccountName::parse(&subscribe.request.account).ok()?;
    let (report, progress) = watch::channel(Progress::default());
    let (updates, outgoing) = mpsc::channel(1);
    let tunnel = Arc::new(Tunnel { report, updates: outgoing.into(), used: clock::monotonic().into() });
    jetstream.replication().tunnels.0.lock().insert(id, Arc::clone(&tunnel));
    let jetstream = Arc::clone(jetstream);
    tasks::spawn("serve a tunneled feed", async move {
        let serve = async {
            origin::serve(&jetstream, &account, subscribe, Ends { progress, updates }).await;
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
        jetstream.replication().tunnels.0.lock().remove(&id);
    });
    Some(())
}
