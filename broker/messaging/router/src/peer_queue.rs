//! Hot path: the send queue of one peer. Queued records are sent in as few frames as possible.
//!
//! The queue is bounded in bytes. Producers are stalled well before the bound, as long as the peer makes
//! progress. Each of possibly hundreds of producers has a chunk in flight by then, so the bound is higher
//! while frames are being sent, and only a hung peer reaches it. At the bound, routed messages are dropped
//! and counted, and forwards fail: both are at-most-once. Interest changes are never dropped; if they pile up
//! too, the link is closed and the next one starts with a full sync.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use levee_runtime::{clock, names};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::outbound::{Pressure, TrafficCount};
use crate::peer_frames;

/// The outgoing link to a peer. It survives reconnects, and accepts nothing while disconnected.
pub struct Link {
    node: NodeId,
    name: Mutex<String>,
    connected: AtomicBool,
    is_silent: AtomicBool,
    pending: AtomicUsize,
    stalled: AtomicBool,
    connected_at: AtomicU64,
    last_received_at: AtomicU64,
    sent: Counter,
    received: Counter,
    dropped: AtomicU64,
    state: Mutex<State>,
    drained: Notify,
}

#[derive(Default)]
struct State {
    /// The connection that drains the queue; 0 is none.
    connection: u64,
    /// The frames of the initial sync, sent before the queue. They are exempt from its bounds: there may be
    /// any number of subscriptions, and a link that failed to send them would reconnect forever.
    initial_sync: VecDeque<Vec<u8>>,
    queue: VecDeque<Vec<u8>>,
    /// [`clock::ticks`] when a frame was last sent during a backlog, or when the backlog began.
    progress_at: u64,
    waker: Option<Waker>,
    /// Only the first dropped message of a connection is logged.
    has_dropped: bool,
}

/// An atomic [`TrafficCount`], updated once per flush or frame.
#[derive(Default)]
struct Counter {
    msgs: AtomicU64,
    bytes: AtomicU64,
}

impl Counter {
    fn add(&self, tally: TrafficCount) {
        self.msgs.fetch_add(tally.msgs, Ordering::Relaxed);
        self.bytes.fetch_add(tally.bytes, Ordering::Relaxed);
    }

    fn read(&self) -> TrafficCount {
        TrafficCount { msgs: self.msgs.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

/// The peer is not connected, or too far behind.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the peer is not connected")]
pub struct PeerGone;

impl Link {
    /// An empty queue to `node`, not yet connected.
    pub fn new(node: NodeId) -> Arc<Self> {
        Arc::new(Self {
            node,
            name: Mutex::default(),
            connected: AtomicBool::new(false),
            is_silent: AtomicBool::new(false),
            pending: AtomicUsize::new(0),
            stalled: AtomicBool::new(false),
            connected_at: AtomicU64::new(0),
            last_received_at: AtomicU64::new(0),
            sent: Counter::default(),
            received: Counter::default(),
            dropped: AtomicU64::new(0),
            state: Mutex::new(State::default()),
            drained: Notify::new(),
        })
    }

    /// The peer's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The server name that the peer last announced.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.lock().clone()
    }

    /// Sets the peer's server name, for logs.
    pub fn set_name(&self, name: &str) {
        name.clone_into(&mut self.name.lock());
    }

    /// Whether it takes messages now.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// How long it has been connected this time.
    #[must_use]
    pub fn connected_for(&self) -> Duration {
        clock::since(self.connected_at.load(Ordering::Relaxed))
    }

    /// The number of the connection that takes from the queue; 0 is none.
    pub fn connection(&self) -> u64 {
        self.state.lock().connection
    }

    /// Records that a frame arrived from the peer.
    pub fn mark_received(&self) {
        self.last_received_at.store(clock::ticks(), Ordering::Relaxed);
        self.is_silent.store(false, Ordering::Relaxed);
    }

    /// Records that the peer's heartbeat is overdue. That holds until its next frame.
    pub fn mark_silent(&self) {
        self.is_silent.store(true, Ordering::Relaxed);
    }

    /// Whether it is connected, and the peer's heartbeat is not overdue.
    #[inline]
    #[must_use]
    pub fn is_responsive(&self) -> bool {
        self.is_connected() && !self.is_silent.load(Ordering::Relaxed)
    }

    /// The time since the last frame from the peer.
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        clock::since(self.last_received_at.load(Ordering::Relaxed))
    }

    /// Messages sent to the peer.
    #[must_use]
    pub fn sent(&self) -> TrafficCount {
        self.sent.read()
    }

    /// Messages that came from the peer.
    #[must_use]
    pub fn received(&self) -> TrafficCount {
        self.received.read()
    }

    /// Messages dropped because the peer was too far behind.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Counts messages received from the peer.
    pub fn count_received(&self, tally: TrafficCount) {
        self.received.add(tally);
    }

    /// Queued bytes.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.load(Ordering::Relaxed)
    }

    /// Attaches a connection, which sends the frames of `first` and then the queue. The queue starts empty.
    pub fn connect(&self, connection: u64, first: Vec<Vec<u8>>) {
        let mut state = self.state.lock();
        self.empty(&mut state);
        state.connection = connection;
        state.has_dropped = false;
        state.initial_sync = first.into();
        self.connected_at.store(clock::ticks(), Ordering::Relaxed);
        self.connected.store(true, Ordering::SeqCst);
    }

    /// Detaches a connection. False if another one has replaced it.
    pub fn disconnect(&self, connection: u64) -> bool {
        let mut state = self.state.lock();
        if state.connection != connection {
            return false;
        }
        self.cut(&mut state);
        true
    }

    /// Ends whatever connection there is.
    pub fn close(&self) {
        self.cut(&mut self.state.lock());
    }

    /// Queues routed messages and empties the buffer.
    pub fn push_messages(&self, staged: &mut Vec<u8>, tally: TrafficCount) -> Pressure {
        let mut state = self.state.lock();
        if state.connection == 0 {
            staged.clear();
            return Pressure::Gone;
        }
        // A single message always fits, however large a client may publish it.
        if self.is_full(&state) {
            staged.clear();
            self.drop_some(&mut state, tally.msgs);
            return Pressure::Hard;
        }
        if staged.len() > RECORDS_BYTES_MAX {
            self.refuse(staged.len());
            staged.clear();
            return self.pressure();
        }
        self.sent.add(tally);
        self.enqueue(&mut state, staged);
        self.pressure()
    }

    /// Changes of interest, which are never dropped.
    pub fn push_interest(&self, records: &[u8]) -> Pressure {
        let mut state = self.state.lock();
        if state.connection == 0 {
            return Pressure::Gone;
        }
        if self.pending() > 2 * PENDING_MOVING_MAX {
            tracing::warn!(
                "server {}: too far behind on subscription updates, reconnecting",
                names::server(self.node)
            );
            self.cut(&mut state);
            return Pressure::Gone;
        }
        self.enqueue(&mut state, &mut records.to_vec());
        self.pressure()
    }

    /// One record of another kind.
    pub fn push(&self, kind: u8, parts: &[&[u8]]) -> Result<(), PeerGone> {
        let mut state = self.state.lock();
        if state.connection == 0 {
            return Err(PeerGone);
        }
        if self.is_full(&state) {
            self.drop_some(&mut state, 1);
            return Err(PeerGone);
        }
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if bytes > RECORDS_BYTES_MAX {
            self.refuse(bytes);
            return Err(PeerGone);
        }
        let mut record = Vec::new();
        peer_frames::put(&mut record, kind, parts);
        self.enqueue(&mut state, &mut record);
        Ok(())
    }

    /// The link's backpressure.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        match self.pending() {
            _ if !self.is_connected() => Pressure::Gone,
            pending if pending > HARD_MARK => Pressure::Hard,
            pending if pending > SOFT_MARK => Pressure::Soft,
            _ => Pressure::None,
        }
    }

    /// Whether a producer that only polls may send more. Waiting producers refill the link as soon as it
    /// falls below its mark, so pollers get extra capacity while frames are being sent.
    pub(crate) fn has_capacity(&self) -> bool {
        let pending = self.pending();
        pending <= HARD_MARK
            || (pending <= POLLED_MARK && clock::since(self.state.lock().progress_at) <= NO_PROGRESS_TIMEOUT)
    }

    /// Whether messages are dropped.
    fn is_full(&self, state: &State) -> bool {
        let pending = self.pending();
        pending > PENDING_MAX
            && (pending > PENDING_MOVING_MAX || clock::since(state.progress_at) > NO_PROGRESS_TIMEOUT)
    }

    /// Waits, for a bounded time, until the queue has drained.
    pub async fn wait_for_drain(&self, pressure: Pressure) {
        if pressure == Pressure::Soft {
            self.drained_to(SOFT_MARK / 2, SOFT_STALL).await;
        }
        // Others may have filled the link during that moment.
        if self.pressure() == Pressure::Hard {
            self.drained_to(HARD_MARK, HARD_STALL).await;
        }
    }

    /// Waits until no more than `mark` bytes wait, for no longer than `timeout`.
    async fn drained_to(&self, mark: usize, timeout: Duration) {
        let until = clock::monotonic() + timeout;
        loop {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            // As in a session's `Outbound`: register, set the flag, then check.
            drained.as_mut().enable();
            self.stalled.store(true, Ordering::SeqCst);
            if self.pending.load(Ordering::SeqCst) <= mark || !self.connected.load(Ordering::SeqCst) {
                return;
            }
            // Each sent frame notifies. A stuck peer is waited for less long than a slow one.
            let standstill = clock::monotonic() + NO_PROGRESS_TIMEOUT;
            if tokio::time::timeout_at(until.min(standstill), drained).await.is_err() {
                return;
            }
        }
    }

    #[cold]
    fn drop_some(&self, state: &mut State, msgs: u64) {
        self.dropped.fetch_add(msgs, Ordering::Relaxed);
        if !std::mem::replace(&mut state.has_dropped, true) {
            tracing::warn!(
                "server {}: too far behind, dropping messages to it until its queue drains",
                names::server(self.node)
            );
        }
    }

    /// Drops records too large for a frame, which would end the connection and lose the queue.
    #[cold]
    fn refuse(&self, bytes: usize) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            "server {}: dropped {bytes} bytes that exceed the maximum frame size",
            names::server(self.node)
        );
    }

    fn enqueue(&self, state: &mut State, staged: &mut Vec<u8>) {
        let before = self.pending.fetch_add(staged.len(), Ordering::SeqCst);
        if before <= SOFT_MARK && before + staged.len() > SOFT_MARK {
            state.progress_at = clock::ticks();
        }
        match state.queue.back_mut() {
            Some(last) if last.len() + staged.len() <= FRAME_BYTES => last.append(staged),
            // Copy out of an oversized buffer, because only the length counts toward the limit.
            Some(_) | None if staged.capacity() > 2 * staged.len().max(FRAME_BYTES) => {
                state.queue.push_back(staged.as_slice().to_vec());
                staged.clear();
            }
            Some(_) | None => state.queue.push_back(std::mem::take(staged)),
        }
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    /// The records of the next frame; `None` once `connection` no longer drains the queue.
    pub fn poll_take(&self, connection: u64, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = self.state.lock();
        if state.connection != connection {
            return Poll::Ready(None);
        }
        let is_first = !state.initial_sync.is_empty();
        let taken = if is_first { state.initial_sync.pop_front() } else { state.queue.pop_front() };
        let Some(records) = taken else {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        if self.pending() > SOFT_MARK {
            state.progress_at = clock::ticks();
        }
        drop(state);
        if !is_first {
            self.pending.fetch_sub(records.len(), Ordering::SeqCst);
        }
        if self.stalled.swap(false, Ordering::SeqCst) {
            self.drained.notify_waiters();
        }
        Poll::Ready(Some(records.into()))
    }

    fn cut(&self, state: &mut State) {
        state.connection = 0;
        self.connected.store(false, Ordering::SeqCst);
        self.empty(state);
    }

    fn empty(&self, state: &mut State) {
        state.initial_sync.clear();
        for records in state.queue.drain(..) {
            self.pending.fetch_sub(records.len(), Ordering::SeqCst);
        }
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
        self.drained.notify_waiters();
    }
}

/// Messages are dropped when this many bytes are queued for a peer and no frame was sent for
/// [`NO_PROGRESS_TIMEOUT`].
const PENDING_MAX: usize = 64 << 20;
/// The limit while frames are being sent.
const PENDING_MOVING_MAX: usize = 4 * PENDING_MAX;
const SOFT_MARK: usize = 4 << 20;
const SOFT_STALL: Duration = Duration::from_millis(2);
const HARD_MARK: usize = 24 << 20;
/// Consumers fill a link up to here. Beyond [`PENDING_MAX`], any pause of the peer would drop the messages of all clients.
const POLLED_MARK: usize = 40 << 20;
const HARD_STALL: Duration = Duration::from_secs(5);
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_millis(250);
/// The usual frame size. A single larger flush makes a larger frame.
pub const FRAME_BYTES: usize = 256 << 10;
/// A frame holds at least one whole message; this bounds what a peer may make us allocate.
pub const FRAME_BYTES_MAX: usize = 256 << 20;
/// Leaves space for the frame's envelope.
const RECORDS_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn connected() -> Arc<Link> {
        let link = Link::new(NodeId(2));
        link.connect(1, Vec::new());
        link
    }

    fn push(link: &Link, bytes: usize) -> Pressure {
        link.push_messages(&mut vec![0; bytes], TrafficCount { msgs: 1, bytes: 0 })
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_takes_something_may_be_further_behind_than_one_that_hangs() {
        const PART: usize = PENDING_MAX / 2;
        let link = connected();
        let takes_more = || {
            let before = link.dropped();
            push(&link, PART);
            link.dropped() == before
        };

        assert!((0..4).all(|_| takes_more()));
        tokio::time::advance(NO_PROGRESS_TIMEOUT * 2).await;
        assert!(!takes_more(), "it hangs");

        assert!(link.poll_take(1, &Context::from_waker(Waker::noop())).is_ready());
        let more = (0..100).take_while(|_| takes_more()).count();
        assert_eq!((3 + more) * PART, PENDING_MOVING_MAX + PART);
        link.push_interest(b"x");
        assert!(link.is_connected());
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_that_consumers_have_filled_drops_nothing_when_its_peer_pauses() {
        let link = connected();
        while link.has_capacity() {
            push(&link, 1 << 20);
        }

        tokio::time::advance(NO_PROGRESS_TIMEOUT * 2).await;

        assert!(link.push(peer_frames::ANSWER, &[b"x"]).is_ok());
    }

    #[test]
    fn what_no_frame_holds_is_dropped_and_the_link_stays() {
        let link = connected();

        push(&link, FRAME_BYTES_MAX);
        assert!(link.push(peer_frames::ANSWER, &[&vec![0; FRAME_BYTES_MAX]]).is_err());

        assert_eq!((link.dropped(), link.pending(), link.is_connected()), (2, 0, true));
        assert!(link.push(peer_frames::ANSWER, &[b"x"]).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_briefly_stalled_producer_keeps_waiting_if_others_filled_the_link() {
        let link = connected();
        assert_eq!(push(&link, HARD_MARK), Pressure::Soft);
        let began = clock::monotonic();

        let others = async { push(&link, 1) };
        let ((), pressure) = tokio::join!(link.wait_for_drain(Pressure::Soft), others);

        assert_eq!(pressure, Pressure::Hard);
        assert!(began.elapsed() >= NO_PROGRESS_TIMEOUT, "{:?}", began.elapsed());
    }
}
