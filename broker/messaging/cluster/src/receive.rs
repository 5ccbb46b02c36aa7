//! Hot path: processes a peer's records. One route lookup per message, cached as for a client's publishes;
//! one flush per time slice and destination.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::reader::ByteReader;
use levee_protocol::subject;
use levee_protocol::time::Timestamp;
use levee_router::interest::PeerInterest;
use levee_router::outbound::TrafficCount;
use levee_router::peer_frames::{self, Malformed};
use levee_router::peer_queue::Link;
use levee_router::route::{AccountRoutes, RouteScope, RoutesByAccount, settle_uncounted};
use levee_router::stage::{Stage, Staged};
use levee_router::stall_budget::StallBudget;
use levee_router::yield_budget::YieldBudget;
use levee_runtime::{names, tasks};
use prost::Message;
use tonic::Streaming;

use crate::proto::{Frame, Identity, frame};
use crate::reroute::Passed;
use crate::timeouts::Timeouts;
use crate::{CallError, Peer, PeerEvent, Peers};

/// Reads from a peer until it ends, stays silent for too long, or sends garbage.
pub(super) async fn receive(receiver: &mut Receiver, connection: u64, mut frames: Streaming<Frame>) {
    let (peers, node) = (Arc::clone(&receiver.peers), receiver.node);
    let mut budget = StallBudget::default();
    let Timeouts { silent, idle, .. } = peers.timeouts;
    let is_current = || peers.state.lock().peers.get(&node).is_some_and(|peer| peer.incoming == connection);
    let mut has_begun = false;
    loop {
        // Cancel safe: a partial frame stays in the stream.
        let mut next = tokio::time::timeout(silent, frames.message()).await;
        if next.is_err() {
            if is_current() {
                receiver.link.mark_silent();
            }
            next = tokio::time::timeout(idle - silent, frames.message()).await;
        }
        let frame = match next {
            Ok(Ok(Some(Frame { body: Some(frame::Body::Records(records)) }))) => records,
            Ok(Ok(Some(_))) => {
                tracing::error!("server {}: a second hello on a link, closing it", names::server(node));
                break;
            }
            Ok(Ok(None) | Err(_)) => break,
            Err(_) => {
                tracing::warn!(
                    "server {}: unresponsive for {} s, closing the link",
                    names::server(node),
                    idle.as_secs()
                );
                break;
            }
        };
        receiver.link.mark_received();
        if !std::mem::replace(&mut has_begun, true) {
            on_stream_start(&peers, node, connection);
        }
        if !is_current() {
            break;
        }
        if let Err(malformed) = receiver.process_frame(frame).await {
            tracing::error!("server {} sent {malformed}, closing the link", names::server(node));
            break;
        }
        budget.wait_for_drain(&mut receiver.stage).await;
    }
}

/// The first records came, so the peer keeps this stream. It opens one for each address it knows of us, and drops those
/// that lead where it has a link already.
fn on_stream_start(peers: &Peers, node: NodeId, connection: u64) {
    {
        let mut state = peers.state.lock();
        // A newer stream replaces an older one, whose end may not have been noticed yet.
        if let Some(peer) = state.peers.get_mut(&node).filter(|peer| peer.incoming < connection) {
            let was_live = std::mem::replace(&mut peer.incoming, connection) != 0;
            // The peer saw its old stream end and dropped its state about this node, so signal `Up` again.
            if was_live && peer.is_up {
                let _ = peers.events.send(PeerEvent::Up(node));
            }
        }
    }
    peers.update_peer_status(node);
}

/// Updates the peer's state after its stream ended.
pub(super) fn on_stream_end(peers: &Peers, node: NodeId, connection: u64) {
    {
        let mut state = peers.state.lock();
        if let Some(peer) = state.peers.get_mut(&node).filter(|peer| peer.incoming == connection) {
            peer.incoming = 0;
            peer.subscriptions = 0;
            peers.clocks.lost(node);
        }
    }
    peers.update_peer_status(node);
}

/// The state of a peer's incoming stream.
pub(super) struct Receiver {
    peers: Arc<Peers>,
    node: NodeId,
    link: Arc<Link>,
    interest: PeerInterest,
    stage: Stage,
    accounts: RoutesByAccount,
    calls: Arc<AtomicUsize>,
    received: TrafficCount,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.interest.clear(&self.peers.router);
    }
}

impl Receiver {
    pub(super) fn new(peers: &Arc<Peers>, node: NodeId, link: &Arc<Link>) -> Self {
        Self {
            peers: Arc::clone(peers),
            node,
            link: Arc::clone(link),
            interest: PeerInterest::default(),
            stage: Stage::new(None),
            accounts: RoutesByAccount::default(),
            calls: Arc::new(AtomicUsize::new(0)),
            received: TrafficCount::default(),
        }
    }

    /// Removes the peer's interest, yielding in between, because it may have had very many clients.
    pub(super) async fn end(mut self) {
        while self.interest.clear_some(&self.peers.router) {
            tokio::task::yield_now().await;
        }
    }

    /// Processes a frame, yielding in between, because each message may have thousands of subscribers.
    async fn process_frame(&mut self, mut frame: Bytes) -> Result<(), Malformed> {
        while !frame.is_empty() {
            let taken = self.take(&frame)?;
            bytes::Buf::advance(&mut frame, taken);
            if !frame.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        // Buffered frames would otherwise be read without yielding.
        tokio::task::consume_budget().await;
        Ok(())
    }

    /// Processes records for at most one time slice. Returns the bytes consumed.
    fn take(&mut self, frame: &Bytes) -> Result<usize, Malformed> {
        self.accounts.refresh(&self.peers.router, &mut self.stage);
        let mut turn = YieldBudget::default();
        let mut interest_changed = false;
        let mut taken = 0;
        for record in peer_frames::records(frame) {
            let (kind, range) = record?;
            taken = range.end;
            let mut work = 0;
            if kind != peer_frames::MESSAGE && self.stage.staged() > 0 {
                // Flush first, to keep this record ordered after the earlier messages.
                self.flush();
            }
            match kind {
                peer_frames::MESSAGE => work = self.message(&frame[range])?,
                peer_frames::SYNC => {
                    self.interest.clear(&self.peers.router);
                    interest_changed = true;
                }
                peer_frames::INTEREST => {
                    self.interest(&frame[range])?;
                    interest_changed = true;
                }
                peer_frames::FORWARD => {
                    let kind = *frame[range.clone()].first().ok_or(Malformed)?;
                    let payload = range.start + 1..range.end;
                    // Copy a small payload: it may be queued, and would pin the whole frame.
                    let is_small = payload.len() <= COPIED_MAX;
                    let copy = || Bytes::copy_from_slice(&frame[payload.clone()]);
                    let payload = if is_small { copy() } else { frame.slice(payload.clone()) };
                    self.peers.forwarded(self.node, kind, payload);
                }
                peer_frames::CALL => self.call(frame.slice(range))?,
                peer_frames::ANSWER => self.answer(frame.slice(range))?,
                peer_frames::IDENTITY => self.identity(&frame[range])?,
                peer_frames::PING => {
                    let time = ByteReader::new(&frame[range]).i64_le().ok_or(Malformed)?;
                    self.peers.clocks.record(self.node, Timestamp(time));
                }
                _ => return Err(Malformed),
            }
            if turn.should_yield_after(work) {
                break;
            }
        }
        self.flush();
        self.link.count_received(std::mem::take(&mut self.received));
        if interest_changed && let Some(peer) = self.peers.state.lock().peers.get_mut(&self.node) {
            peer.subscriptions = self.interest.len();
        }
        Ok(taken)
    }

    /// Returns the number of copies made plus subscriptions examined.
    fn message(&mut self, body: &[u8]) -> Result<usize, Malformed> {
        let routed = peer_frames::message(body)?;
        self.received += routed.message.traffic();
        if self.stage.staged() > STAGED_MAX {
            self.flush();
        }
        let at = match self.accounts.find(routed.account) {
            Some(at) => at,
            None => self.accounts.add(&self.peers.router, &account_name(routed.account)?),
        };
        let AccountRoutes { table, routes } = self.accounts.at(at);
        let view = RouteScope { local_only: true, ..RouteScope::default() };
        self.stage.origin = routed.origin;
        let route_at = routes.find(&self.peers.router, table, routed.to, view, &mut self.stage);
        let looked_up = routes.take_looked_up();
        let staged = Staged { message: routed.message, to: routed.to, tail: &[] };
        let route = routes.route(route_at);
        let (copies, untaken) = self.stage.deliver_routed(
            &table.name,
            route_at,
            route,
            &staged,
            routed.plain,
            &routed.queues[..],
        );
        settle_uncounted(&mut self.stage, route);
        for queue in untaken {
            if let Some(passed) = Passed::after(routed.hop, self.node, &self.peers) {
                passed.send_on(&mut self.stage, table, &staged, queue);
            }
        }
        Ok(copies + looked_up)
    }

    fn interest(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let wanted = peer_frames::interest(body)?;
        // Reject only the client protocol's separators: clients may use any other queue name.
        let is_token = |text: &[u8]| !text.iter().any(|byte| b" \t\r\n".contains(byte));
        if !subject::is_valid_filter(wanted.filter) || !is_token(wanted.queue) {
            return Err(Malformed);
        }
        let table = self.peers.router.account(&account_name(wanted.account)?);
        self.interest.set(&self.peers.router, &table, &self.link, &wanted);
        Ok(())
    }

    fn call(&mut self, record: Bytes) -> Result<(), Malformed> {
        let mut body = ByteReader::new(&record);
        let id = body.array::<8>().ok_or(Malformed)?;
        let kind = body.u8().ok_or(Malformed)?;
        let payload = record.slice_ref(body.rest());
        let refuse = |status| {
            let _ = self.link.push(peer_frames::ANSWER, &[&id, &[status]]);
        };
        let Some(handler) = self.peers.call_handlers.load().get(&kind).cloned() else {
            refuse(peer_frames::NO_HANDLER);
            return Ok(());
        };
        if self.calls.fetch_add(1, Ordering::Relaxed) >= CALLS_MAX {
            self.calls.fetch_sub(1, Ordering::Relaxed);
            refuse(peer_frames::TOO_MANY_CALLS);
            return Ok(());
        }
        let (link, calls, from) = (Arc::clone(&self.link), Arc::clone(&self.calls), self.node);
        tasks::spawn("handle peer call", async move {
            let running = Running(calls);
            let answer = handler(from, payload).await;
            drop(running);
            // If the link is down, the call has failed already.
            let _ = link.push(peer_frames::ANSWER, &[&id, &[peer_frames::ANSWERED], &answer]);
        });
        Ok(())
    }

    fn answer(&mut self, record: Bytes) -> Result<(), Malformed> {
        let mut body = ByteReader::new(&record);
        let id = body.u64_le().ok_or(Malformed)?;
        let status = body.u8().ok_or(Malformed)?;
        let answer = match status {
            peer_frames::ANSWERED => Ok(record.slice_ref(body.rest())),
            peer_frames::NO_HANDLER => Err(CallError::NoHandler),
            peer_frames::TOO_MANY_CALLS => Err(CallError::Busy),
            _ => return Err(Malformed),
        };
        let call = {
            let mut calls = self.peers.calls.lock();
            // Only the called node may respond.
            if calls.get(&id).is_some_and(|call| call.node == self.node) { calls.remove(&id) } else { None }
        };
        if let Some(call) = call {
            let _ = call.answer.send(answer);
        }
        Ok(())
    }

    fn identity(&mut self, body: &[u8]) -> Result<(), Malformed> {
        let identity = Identity::decode(body).map_err(|_| Malformed)?;
        // The hello fixed the id and the name, and a certificate may have vouched for them.
        let is_renamed = |peer: &Peer| peer.identity.server_name != identity.server_name;
        if identity.node != self.node.0
            || self.peers.state.lock().peers.get(&self.node).is_some_and(is_renamed)
        {
            return Err(Malformed);
        }
        self.peers.agree_on_cluster_name(&identity);
        let known: Vec<_> =
            identity.known.iter().map(|known| (NodeId(known.node), known.cluster_address.clone())).collect();
        {
            let mut state = self.peers.state.lock();
            if let Some(peer) = state.peers.get_mut(&self.node)
                && peer.update_identity(identity)
            {
                let _ = self.peers.events.send(PeerEvent::Changed(self.node));
            }
        }
        self.peers.dial_discovered(known);
        Ok(())
    }

    fn flush(&mut self) {
        self.stage.flush_others(&self.peers.router);
        // Responses of imported services that a stream captures. The link does not wait for a full stream.
        drop(self.stage.flush_copies());
        self.accounts.refresh(&self.peers.router, &mut self.stage);
    }
}

/// Counts a running call down, also when its handler panics.
struct Running(Arc<AtomicUsize>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn account_name(name: &[u8]) -> Result<AccountName, Malformed> {
    std::str::from_utf8(name).ok().and_then(|name| AccountName::parse(name).ok()).ok_or(Malformed)
}

const STAGED_MAX: usize = 1 << 20;
/// A larger payload is shared, since its frame is not many times its size.
const COPIED_MAX: usize = 64 << 10;
/// Calls of one peer that run at the same time.
const CALLS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use levee_protocol::time::Nanos;
    use levee_router::table::Subscription;
    use levee_router::{MessageRef, Router, Subscriber};
    use levee_runtime::clock::{self, Clock};

    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn a_frame_for_many_subscribers_is_processed_in_time_slices() {
        const SUBSCRIPTIONS: usize = 5000;
        const MESSAGES: usize = 20;
        let (router, account) = (Router::new(), AccountName::global());
        let table = router.account(&account);
        let session = Subscriber::for_test(1, 64 << 20);
        let outbound = &session.outbound;
        for sid in 0..SUBSCRIPTIONS {
            let sid = sid.to_string();
            let one = Subscription::new(&table, b"a", b"", sid.as_bytes(), Arc::clone(&session), None);
            router.subscribe(&one);
        }
        let peers = testing::peers_beside(Arc::clone(&router), NodeId(1), "", Vec::new());
        let mut receiver = Receiver::new(&peers, NodeId(2), &Link::new(NodeId(2)));
        let message = MessageRef { subject: b"a", ..MessageRef::default() };
        let staged = Staged { message, to: b"a", tail: &[] };
        let mut frame = Vec::new();
        for _ in 0..MESSAGES {
            peer_frames::put_message(
                &mut frame,
                &account,
                &staged,
                true,
                std::iter::empty(),
                peer_frames::Hop::First,
                Default::default(),
            );
        }
        let frame = Bytes::from(frame);

        let taken = receiver.take(&frame).unwrap();
        assert!(taken < frame.len(), "{taken} of {}", frame.len());
        assert!(outbound.tally().msgs > 0, "others are not kept waiting for what was taken");

        receiver.process_frame(frame.slice(taken..)).await.unwrap();
        assert_eq!(outbound.tally().msgs, (SUBSCRIPTIONS * MESSAGES) as u64);
    }

    #[tokio::test]
    async fn a_node_whose_clock_most_others_contradict_uses_their_time() {
        let (peers, clock) = (testing::peers(NodeId(1), "", Vec::new()), Clock::system());
        peers.set_clock(clock.clone());
        let day = Nanos::from_secs(86_400);
        let yesterday = clock::wall().plus(Nanos(-day.0));
        let mut ping = Vec::new();
        peer_frames::put(&mut ping, peer_frames::PING, &[&yesterday.0.to_le_bytes()]);
        let ping = Bytes::from(ping);
        let hear = |node| Receiver::new(&peers, NodeId(node), &Link::new(NodeId(node))).take(&ping).unwrap();

        hear(2);
        assert!(
            clock.now() < yesterday.plus(Nanos::from_secs(3600)),
            "of two, the earlier time deletes less"
        );
        hear(3);
        assert!(clock.now() < yesterday.plus(Nanos::from_secs(3600)));
    }

    #[tokio::test]
    async fn a_peer_whose_stream_is_replaced_before_its_end_was_noticed_is_up_again() {
        let (node, peers) = (NodeId(2), testing::peers(NodeId(1), "", Vec::new()));
        let link = peers.register_peer(Identity { node: node.0, ..Identity::default() }, None);
        link.connect(1, Vec::new());
        let mut events = peers.events();

        on_stream_start(&peers, node, 2);
        assert_eq!(events.try_recv().unwrap(), PeerEvent::Up(node));
        on_stream_start(&peers, node, 3);
        assert_eq!(events.try_recv().unwrap(), PeerEvent::Up(node));

        on_stream_start(&peers, node, 2);
        assert!(events.try_recv().is_err(), "an older stream replaces nothing");
    }
}
