//! Hot path: the write queue of one client. One lock and at most one write per flush, regardless of the
//! number of messages; no copy when the queue is empty.
//!
//! A producer stages messages in its own buffer and flushes the whole buffer. If the socket is idle, the
//! producer writes to it directly, and no task has to wake. If the socket is full, or another producer is
//! writing, the buffer is queued for the session's writer task.
//!
//! The socket is passed by value, and its holder is the only writer. It is stored in the state while idle, so
//! a non-empty queue implies that a writer holds the socket and will check the queue again.
//!
//! Small concurrent flushes of several producers, such as requests to a service, are coalesced: the writer
//! task yields to all runnable tasks, then writes for all of them. An occasional write probes whether that
//! pays, and coalescing continues as long as it does.
//!
//! The queue is bounded by `max_pending` bytes; beyond that the client is a slow consumer and is
//! disconnected. A large message raises the bound by its own size (see [`Outbound::allow_large_message`]). Well
//! before that, producers are briefly stalled (see [`Outbound::wait_for_drain`]). They are stalled earlier when the queues of
//! many clients fill the server's budget. A client is disconnected earlier only if the server is about to run out of memory.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use levee_runtime::budget::{Budget, Share};
use levee_runtime::clock;
use levee_runtime::net::tcp::WriteHalf;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::closing::CloseReason;

/// The write queue of one client, with its backpressure.
pub struct Outbound {
    max_pending: usize,
    /// The largest message for this client that has raised its limits; 0 if there was none.
    largest_message: AtomicUsize,
    soft_mark: usize,
    write_deadline: Duration,
    /// How much must be written within each deadline.
    deadline_bytes: usize,
    pending: AtomicUsize,
    /// Follows `pending` in steps, so that clients which keep up write to nothing shared.
    share: Share,
    is_memory_nearly_full: fn() -> bool,
    written: AtomicU64,
    ended: AtomicBool,
    stalled: AtomicBool,
    lagging: AtomicBool,
    /// There is no socket: messages are consumed in process.
    is_internal: bool,
    state: Mutex<State>,
    wake: Notify,
    drained: Notify,
}

struct State {
    socket: Option<WriteHalf>,
    for_task: Option<WriteHalf>,
    coalescing: Coalescing,
    queue: VecDeque<Segment>,
    spare: Vec<Vec<u8>>,
    ended: Option<CloseReason>,
    closed: bool,
    tally: TrafficCount,
    /// [`COARSE_TICKS`] when messages were last flushed.
    delivered_at: u64,
}

/// Write coalescing: whether small flushes arrive close enough together to share a write.
#[derive(Default)]
struct Coalescing {
    is_on: bool,
    /// Consecutive attempts that coalesced nothing.
    misses: u32,
    /// The writer task must yield before its next write.
    should_yield: bool,
    /// Flushes since the attempt began.
    flushes: u32,
    /// Direct writes since the last try.
    direct: u32,
}

struct Segment {
    bytes: Vec<u8>,
    start: usize,
}

/// Messages and their bytes (header and body), as the monitoring documents count them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TrafficCount {
    /// Messages.
    pub msgs: u64,
    /// Bytes of header and body.
    pub bytes: u64,
}

impl std::ops::AddAssign for TrafficCount {
    fn add_assign(&mut self, other: Self) {
        self.msgs += other.msgs;
        self.bytes += other.bytes;
    }
}

/// Selects the writer when the socket is idle.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Delivery {
    /// The caller, at once.
    Direct,
    /// The writer task: the caller has many to serve.
    Task,
}

/// A destination's backpressure after a flush.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Pressure {
    /// No backpressure.
    None,
    /// The backlog exceeds a CPU cache, and a brief pause keeps memory small. Not reported for a client that
    /// does not read.
    Soft,
    /// The backlog exceeds three quarters of `max_pending`, where NATS stalls fast producers, or its share of the budget.
    Hard,
    /// The client is gone; the flushed data is dropped.
    Gone,
}

impl Outbound {
    /// The outbound side of a connection. Run [`Outbound::write_when_needed`] on a task.
    #[must_use]
    pub fn new(socket: Option<WriteHalf>, max_pending: usize, write_deadline: Duration) -> Self {
        Self {
            max_pending,
            largest_message: AtomicUsize::new(0),
            soft_mark: SOFT_MARK.min(max_pending / 4),
            write_deadline,
            deadline_bytes: DEADLINE_BYTES,
            pending: AtomicUsize::new(0),
            share: Share::default(),
            is_memory_nearly_full: || false,
            written: AtomicU64::new(0),
            ended: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            lagging: AtomicBool::new(false),
            is_internal: false,
            state: Mutex::new(State {
                socket,
                for_task: None,
                coalescing: Coalescing::default(),
                queue: VecDeque::new(),
                spare: Vec::new(),
                ended: None,
                closed: false,
                tally: TrafficCount::default(),
                delivered_at: 0,
            }),
            wake: Notify::new(),
            drained: Notify::new(),
        }
    }

    /// For a link to another server, which may be thin: every write starts the deadline again.
    #[must_use]
    pub fn of_link(socket: WriteHalf, max_pending: usize, write_deadline: Duration) -> Self {
        Self { deadline_bytes: 1, ..Self::new(Some(socket), max_pending, write_deadline) }
    }

    /// A budget for the queues of a server's connections.
    #[must_use]
    pub fn budget(bytes: usize) -> Arc<Budget> {
        Budget::new(bytes, SOFT_MARK)
    }

    /// Makes this one of the queues that share a budget. They may exceed it until the memory is nearly full.
    #[must_use]
    pub fn within(self, budget: &Arc<Budget>, is_memory_nearly_full: fn() -> bool) -> Self {
        Self { share: budget.share(), is_memory_nearly_full, ..self }
    }

    /// An internal queue for the same client, under the same limits.
    #[must_use]
    pub fn inbox(&self) -> Self {
        let inbox = Self::without_socket(self.pending_limit());
        Self { share: self.share.sibling(), is_memory_nearly_full: self.is_memory_nearly_full, ..inbox }
    }

    /// An internal queue that holds producers back at its share, but is never cut off.
    pub(crate) fn lossless(share: Share) -> Self {
        Self { share, ..Self::without_socket(usize::MAX) }
    }

    /// Its share of the budget.
    pub fn share(&self) -> &Share {
        &self.share
    }

    /// The outbound side of an internal subscriber, which consumes with [`Outbound::take_queued`].
    #[must_use]
    pub fn without_socket(max_pending: usize) -> Self {
        Self { is_internal: true, ..Self::new(None, max_pending, Duration::MAX) }
    }

    /// Gives a connection that began without a socket the one it writes to; `None` if there will be none.
    pub fn open(&self, socket: Option<WriteHalf>) {
        {
            let mut state = self.state.lock();
            state.closed = socket.is_none();
            state.for_task = socket;
        }
        self.wake.notify_one();
    }

    /// Takes the queued buffers, each of whole messages. Empty if there are none.
    pub fn take_queued(&self) -> Vec<Vec<u8>> {
        let segments = std::mem::take(&mut self.state.lock().queue);
        self.record_written(segments.iter().map(|segment| segment.bytes.len()).sum());
        segments.into_iter().map(|segment| segment.bytes).collect()
    }

    /// Returns when data may have arrived since it last returned. Cancel safe.
    pub async fn data_available(&self) {
        self.wake.notified().await;
    }

    /// Writes or queues a buffer of whole protocol lines, and empties it.
    pub fn push(&self, staged: &mut Vec<u8>, tally: TrafficCount, delivery: Delivery) -> Pressure {
        let len = staged.len();
        let mut state = self.state.lock();
        if state.ended.is_some() {
            staged.clear();
            return Pressure::Gone;
        }
        state.tally += tally;
        if tally.msgs > 0 {
            state.delivered_at = COARSE_TICKS.load(Ordering::Relaxed);
        }
        let pending = self.pending.fetch_add(len, Ordering::SeqCst) + len;
        self.count_in_budget(pending);
        // Only bytes that the socket does not accept at once count, so that a burst does not penalize a
        // client that reads.
        if (pending > self.pending_limit() || self.must_make_room(pending - len, pending))
            && state.socket.is_none()
        {
            staged.clear();
            self.end_locked(&mut state, CloseReason::SlowConsumerPendingBytes, &[]);
            return Pressure::Gone;
        }
        state.coalescing.flushes += 1;
        match state.socket.take() {
            Some(socket) if delivery == Delivery::Direct && !state.coalescing.begins_with(len) => {
                drop(state);
                self.write_direct(socket, staged);
            }
            Some(socket) => {
                state.enqueue(staged);
                state.for_task = Some(socket);
                drop(state);
                self.wake.notify_one();
            }
            None => {
                state.enqueue(staged);
                drop(state);
                if self.is_internal {
                    self.wake.notify_one();
                }
            }
        }
        self.pressure()
    }

    fn count_in_budget(&self, pending: usize) {
        self.share.set(pending / BUDGET_STEP * BUDGET_STEP);
    }

    /// Whether unread messages are about to exhaust the server's memory, and this is one of the long queues. Measuring the
    /// memory takes system calls, so a growing queue does it once for each step.
    fn must_make_room(&self, before: usize, after: usize) -> bool {
        before > TOLERATED_BYTES + self.largest_message.load(Ordering::Relaxed)
            && before / BUDGET_STEP != after / BUDGET_STEP
            && self.share.is_overdrawn()
            && (self.is_memory_nearly_full)()
    }

    fn hard_mark(&self) -> usize {
        (self.max_pending / 4 * 3).min(self.share.allowance())
    }

    /// The destination's backpressure.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let pending = self.pending.load(Ordering::Relaxed);
        if self.ended.load(Ordering::Relaxed) {
            Pressure::Gone
        } else if pending > self.soft_mark && pending > self.hard_mark() {
            Pressure::Hard
        } else if pending > self.soft_mark && !self.lagging.load(Ordering::Relaxed) {
            Pressure::Soft
        } else {
            Pressure::None
        }
    }

    /// Waits until the queue has drained, for at most the stall limit. A client that reads nothing is not
    /// waited for again until it makes progress, unless it is near its limit.
    pub async fn wait_for_drain(&self, pressure: Pressure) {
        let (timeout, mark) = match pressure {
            Pressure::None | Pressure::Gone => return,
            Pressure::Soft => (SOFT_STALL, self.soft_mark / 2),
            Pressure::Hard => (HARD_STALL, self.hard_mark()),
        };
        let written = self.written.load(Ordering::Relaxed);
        let is_drained = self.drained_to(mark, timeout).await;
        if !is_drained && self.written.load(Ordering::Relaxed) == written {
            self.lagging.store(true, Ordering::Relaxed);
        }
    }

    /// Like [`Self::wait_for_drain`], for a producer that can wait indefinitely: it waits each time, even for a
    /// client that reads nothing.
    pub async fn caught_up(&self) {
        self.caught_up_to(usize::MAX).await;
    }

    /// Like [`Self::caught_up`], for a producer that also needs the queue to be no longer than `mark`.
    pub async fn caught_up_to(&self, mark: usize) {
        self.drained_to(mark.min(self.soft_mark / 2), SOFT_STALL).await;
    }

    /// Waits until at most `mark` bytes are queued or the connection ends. False if it takes longer than
    /// `timeout`.
    async fn drained_to(&self, mark: usize, timeout: Duration) -> bool {
        let until = clock::monotonic() + timeout;
        loop {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            // Register, set the flag, then check. The writer updates `pending` before it reads the flag, so
            // one of the two sees the other.
            drained.as_mut().enable();
            self.stalled.store(true, Ordering::SeqCst);
            if self.pending.load(Ordering::SeqCst) <= mark || self.ended.load(Ordering::SeqCst) {
                return true;
            }
            if tokio::time::timeout_at(until, drained).await.is_err() {
                return false;
            }
        }
    }

    /// Ends the connection. Queued data, then `last_words`, is still written if the reason leaves the client
    /// able to read. The first reason wins.
    pub fn end(&self, reason: CloseReason, last_words: &[u8]) {
        self.end_locked(&mut self.state.lock(), reason, last_words);
    }

    /// Holds the output back until `wait` resolves, and then writes it together with the last words. Not cancel safe.
    pub async fn hold_and_end(&self, wait: impl Future, reason: CloseReason, last_words: &[u8]) {
        let mut wait = std::pin::pin!(wait);
        let held = loop {
            let idle = self.state.lock().socket.take();
            if idle.is_some() {
                wait.as_mut().await;
                break idle;
            }
            // The socket is in use for a write.
            if tokio::time::timeout(CLOSED_POLL_INTERVAL, &mut wait).await.is_ok() {
                break None;
            }
        };
        self.end(reason, last_words);
        if held.is_some() {
            self.open(held);
        }
    }

    /// Why the connection ended, if it did.
    #[must_use]
    pub fn ended(&self) -> Option<CloseReason> {
        if self.ended.load(Ordering::Relaxed) { self.state.lock().ended } else { None }
    }

    /// Returns when the connection has ended, whatever still waits to be written. Cancel safe.
    pub async fn cut_off(&self) {
        loop {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            // Register, then check: waiters are notified after the flag is set.
            drained.as_mut().enable();
            if self.ended.load(Ordering::SeqCst) {
                return;
            }
            drained.await;
        }
    }

    /// Returns when the connection has ended and all was written that the client takes. Cancel safe.
    pub async fn closed(&self) {
        while !self.is_closed() {
            tokio::time::sleep(CLOSED_POLL_INTERVAL).await;
        }
    }

    fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Queued bytes.
    #[must_use]
    pub fn pending(&self) -> usize {
        if self.ended.load(Ordering::Relaxed) { 0 } else { self.pending.load(Ordering::Relaxed) }
    }

    /// Messages delivered so far.
    #[must_use]
    pub fn tally(&self) -> TrafficCount {
        self.state.lock().tally
    }

    /// Counts messages that reach the client by another way than this queue.
    pub fn count_sent(&self, tally: TrafficCount) {
        let mut state = self.state.lock();
        state.tally += tally;
        state.delivered_at = COARSE_TICKS.load(Ordering::Relaxed);
    }

    /// The approximate time of the last delivery, in [`clock::ticks`]; 0 if there was none.
    pub fn delivered_at(&self) -> u64 {
        self.state.lock().delivered_at
    }

    /// How many bytes may wait.
    pub(crate) fn pending_limit(&self) -> usize {
        self.max_pending.saturating_add(self.largest_message.load(Ordering::Relaxed))
    }

    /// Announces a message of this size on the wire. One message does not make a slow consumer, although it may exceed
    /// `max_pending` with its headers, or in base64. Smaller ones fit above the mark at which producers stop.
    pub fn allow_large_message(&self, message_bytes: usize) {
        if message_bytes > (self.max_pending / 4).min(TOLERATED_BYTES / 2) {
            self.largest_message.fetch_max(message_bytes, Ordering::Relaxed);
        }
    }

    /// Frees the spare buffers after the client was idle.
    pub fn drop_buffers(&self) {
        let spare = std::mem::take(&mut self.state.lock().spare);
        // Without the lock: large ones go back to the system.
        drop(spare);
    }

    /// The writer task: takes over when a producer could not write everything. Ends with the connection.
    pub async fn write_when_needed(self: Arc<Self>) {
        loop {
            self.wake.notified().await;
            let (socket, lets_others_run) = {
                let mut state = self.state.lock();
                if state.closed {
                    return;
                }
                (state.for_task.take(), std::mem::take(&mut state.coalescing.should_yield))
            };
            if lets_others_run {
                self.yield_for_coalescing().await;
            }
            if let Some(socket) = socket
                && self.drain(socket).await == Drained::Closed
            {
                return;
            }
        }
    }

    /// Yields until a round of the other tasks adds nothing for this client.
    async fn yield_for_coalescing(&self) {
        let mut handovers = 1;
        for _ in 0..COALESCING_YIELDS_MAX {
            tokio::task::yield_now().await;
            let now = self.state.lock().coalescing.flushes;
            if std::mem::replace(&mut handovers, now) == now {
                break;
            }
        }
        self.state.lock().coalescing.ends(handovers > 1);
    }

    fn write_direct(&self, socket: WriteHalf, staged: &mut Vec<u8>) {
        let mut done = 0;
        let mut failed = false;
        while done < staged.len() {
            match socket.try_write(&staged[done..]) {
                Ok(0) => failed = true,
                Ok(count) => {
                    done += count;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => failed = true,
            }
            break;
        }
        self.record_written(done);

        let mut state = self.state.lock();
        if failed {
            self.end_locked(&mut state, CloseReason::WriteError, &[]);
        }
        if staged.len() - done > self.pending_limit() {
            self.end_locked(&mut state, CloseReason::SlowConsumerPendingBytes, &[]);
        }
        if state.ended.is_some_and(CloseReason::is_abrupt) {
            staged.clear();
            state.close(&socket);
            drop(state);
            self.wake.notify_one();
            return;
        }
        if done < staged.len() {
            let fresh = state.spare.pop().unwrap_or_default();
            state.queue.push_front(Segment { bytes: std::mem::replace(staged, fresh), start: done });
        } else {
            staged.clear();
        }
        if state.queue.is_empty() && state.ended.is_none() {
            state.socket = Some(socket);
        } else {
            state.for_task = Some(socket);
            drop(state);
            self.wake.notify_one();
        }
    }

    async fn drain(&self, socket: WriteHalf) -> Drained {
        let mut batch = VecDeque::new();
        loop {
            {
                let mut state = self.state.lock();
                if state.ended.is_some_and(CloseReason::is_abrupt) {
                    state.close(&socket);
                    return Drained::Closed;
                }
                if state.queue.is_empty() {
                    if state.ended.is_some() {
                        state.close(&socket);
                        return Drained::Closed;
                    }
                    state.socket = Some(socket);
                    return Drained::Idle;
                }
                std::mem::swap(&mut batch, &mut state.queue);
            }
            if let Err(reason) = self.write_batch(&socket, &mut batch).await {
                let mut state = self.state.lock();
                self.end_locked(&mut state, reason, &[]);
                state.close(&socket);
                return Drained::Closed;
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Writes the whole batch. The client has one write deadline for each [`DEADLINE_BYTES`], or a short
    /// grace period if the connection ends meanwhile.
    async fn write_batch(
        &self,
        socket: &WriteHalf,
        batch: &mut VecDeque<Segment>,
    ) -> Result<(), CloseReason> {
        let mut until = clock::monotonic() + self.write_deadline;
        let (mut taken, mut is_trimmed) = (0, false);
        while !batch.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = batch.len().min(SLICES_MAX);
            for (slice, segment) in slices.iter_mut().zip(batch.iter()) {
                *slice = IoSlice::new(&segment.bytes[segment.start..]);
            }
            match socket.try_write_vectored(&slices[..count]) {
                Ok(0) => return Err(CloseReason::WriteError),
                Ok(written) => {
                    self.record_written(written);
                    self.advance(batch, written);
                    (taken, is_trimmed) = (taken + written, false);
                    if taken >= self.deadline_bytes && !self.ended.load(Ordering::Relaxed) {
                        taken = 0;
                        until = clock::monotonic() + self.write_deadline;
                    }
                    // The socket may accept everything without blocking, and compression is slow.
                    tokio::task::consume_budget().await;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    if self.ended().is_some() {
                        until = until.min(clock::monotonic() + FINAL_WRITE_TIMEOUT);
                    }
                    let wake_at = if is_trimmed { until } else { until.min(clock::monotonic() + TRIM_DELAY) };
                    // Cancel safe: readiness and permits are not lost by dropping either future.
                    tokio::select! {
                        ready = socket.writable() => {
                            if ready.is_err() {
                                return Err(CloseReason::WriteError);
                            }
                        }
                        () = self.wake.notified() => {
                            if self.ended().is_some_and(CloseReason::is_abrupt) {
                                batch.clear();
                            }
                        }
                        () = tokio::time::sleep_until(wake_at) => {
                            if wake_at == until {
                                return Err(CloseReason::SlowConsumerWriteDeadline);
                            }
                            // The limits count only unsent bytes, so a client that does not read must hold little else.
                            batch.iter_mut().for_each(Segment::trim);
                            self.drop_buffers();
                            is_trimmed = true;
                        }
                    }
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return Err(CloseReason::WriteError),
            }
        }
        Ok(())
    }

    fn advance(&self, batch: &mut VecDeque<Segment>, mut written: usize) {
        while let Some(first) = batch.front_mut() {
            let left = first.bytes.len() - first.start;
            if written < left {
                first.start += written;
                return;
            }
            written -= left;
            if let Some(Segment { mut bytes, .. }) = batch.pop_front() {
                bytes.clear();
                let mut state = self.state.lock();
                if state.spare.len() < SPARES_MAX && bytes.capacity() <= SPARE_BYTES_MAX {
                    state.spare.push(bytes);
                }
            }
        }
    }

    /// Bytes went to the socket.
    fn record_written(&self, count: usize) {
        if count == 0 {
            return;
        }
        let pending = self.pending.fetch_sub(count, Ordering::SeqCst) - count;
        self.count_in_budget(if self.ended.load(Ordering::Relaxed) { 0 } else { pending });
        self.written.fetch_add(count as u64, Ordering::Relaxed);
        if self.lagging.load(Ordering::Relaxed) {
            self.lagging.store(false, Ordering::Relaxed);
        }
        if self.stalled.load(Ordering::SeqCst) {
            self.stalled.store(false, Ordering::SeqCst);
            self.drained.notify_waiters();
        }
    }

    fn end_locked(&self, state: &mut State, reason: CloseReason, last_words: &[u8]) {
        if state.ended.is_some() {
            return;
        }
        state.ended = Some(reason);
        self.ended.store(true, Ordering::SeqCst);
        self.count_in_budget(0);
        let idle = state.socket.take().or_else(|| state.for_task.take());
        if reason.is_abrupt() {
            state.queue.clear();
            state.spare.clear();
            if let Some(socket) = idle {
                state.close(&socket);
            }
        } else {
            state.queue.push_back(Segment { bytes: last_words.to_vec(), start: 0 });
            self.pending.fetch_add(last_words.len(), Ordering::SeqCst);
            state.for_task = idle;
        }
        self.drained.notify_waiters();
        self.wake.notify_one();
    }
}

impl Coalescing {
    /// Whether a small flush to an idle socket waits for others.
    fn begins_with(&mut self, bytes: usize) -> bool {
        self.direct += 1;
        let is_tried = self.is_on || self.direct >= COALESCING_PROBE_INTERVAL;
        if bytes > COALESCING_BYTES_MAX || !is_tried {
            return false;
        }
        self.direct = 0;
        self.flushes = 1;
        self.should_yield = true;
        true
    }

    fn ends(&mut self, somebody_came: bool) {
        self.misses = if somebody_came { 0 } else { self.misses + 1 };
        self.is_on = somebody_came || (self.is_on && self.misses < COALESCING_MISSES_MAX);
    }
}

impl Segment {
    /// Frees what was sent or never filled, if that is over a quarter of the rest. So the copies take linear time in all.
    fn trim(&mut self) {
        let unsent = &self.bytes[self.start..];
        if self.bytes.capacity() - unsent.len() > COALESCE_MAX.max(unsent.len() / 4) {
            *self = Self { bytes: unsent.to_vec(), start: 0 };
        }
    }
}

impl State {
    fn enqueue(&mut self, staged: &mut Vec<u8>) {
        if let Some(last) = self.queue.back_mut()
            && last.bytes.len() + staged.len() <= last.bytes.capacity().min(COALESCE_MAX)
        {
            last.bytes.extend_from_slice(staged);
            staged.clear();
            return;
        }
        let room = staged.len().max(COALESCE_MAX);
        if staged.capacity() > 2 * room {
            // Copy out of an oversized buffer, because only the length counts toward the limit.
            let mut bytes = Vec::with_capacity(room);
            bytes.append(staged);
            self.queue.push_back(Segment { bytes, start: 0 });
            return;
        }
        let fresh = self.spare.pop().unwrap_or_default();
        self.queue.push_back(Segment { bytes: std::mem::replace(staged, fresh), start: 0 });
    }

    fn close(&mut self, socket: &WriteHalf) {
        let reason = self.ended.unwrap_or(CloseReason::ClientClosed);
        socket.send_close(reason.status(), reason.text());
        socket.shutdown();
        self.closed = true;
        self.queue = VecDeque::new();
        self.spare = Vec::new();
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Drained {
    Idle,
    Closed,
}

/// [`clock::ticks`] at the last run of the keep-alive task, which runs several times a second. Precise enough
/// for idle times, and cheaper to read at every flush than a clock.
pub static COARSE_TICKS: AtomicU64 = AtomicU64::new(0);

/// Copying that much costs less than a system call.
const COALESCING_BYTES_MAX: usize = 4 << 10;
/// A write is deferred for at most this many yields.
const COALESCING_YIELDS_MAX: usize = 8;
/// Coalescing stops after this many consecutive attempts that gained nothing.
const COALESCING_MISSES_MAX: u32 = 16;
/// One write in this many probes whether coalescing pays.
const COALESCING_PROBE_INTERVAL: u32 = 64;
/// Above this, the backlog no longer fits CPU caches, and producers pause briefly.
const SOFT_MARK: usize = 1 << 20;
/// The precision with which queues count toward their budget.
const BUDGET_STEP: usize = 256 << 10;
/// The budget never disconnects a client with a shorter backlog.
const TOLERATED_BYTES: usize = 4 << 20;
/// How long a producer waits for a client that takes its messages, but slower than they come.
const SOFT_STALL: Duration = Duration::from_millis(2);
/// NATS stalls a producer for at most this long per read, for a client that is near its limit.
const HARD_STALL: Duration = Duration::from_millis(10);
/// A client that reads this much per write deadline stays connected, as in nats-server, whose deadline covers
/// a thousand small buffers.
const DEADLINE_BYTES: usize = 512 << 10;
/// The time limit for writing queued data after a connection ends.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that takes nothing for this long keeps only its unsent bytes.
const TRIM_DELAY: Duration = Duration::from_millis(50);
const CLOSED_POLL_INTERVAL: Duration = Duration::from_millis(1);
const SLICES_MAX: usize = 64;
const SPARES_MAX: usize = 4;
const SPARE_BYTES_MAX: usize = 1 << 20;
const COALESCE_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use levee_runtime::net::tcp::{self, ReadHalf, TcpStream};
    use levee_runtime::net::websocket::Compression;
    use levee_runtime::tasks;
    use tokio::io::AsyncReadExt;

    use super::*;

    async fn pair() -> (Arc<Outbound>, TcpStream) {
        sized_pair(1 << 20, Duration::from_secs(5)).await
    }

    /// The server's halves of a connection, and its client.
    async fn halves() -> (ReadHalf, WriteHalf, TcpStream) {
        let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await;
        let (read, write) = tcp::split(server).unwrap();
        (read, write, client)
    }

    async fn sized_pair(max_pending: usize, deadline: Duration) -> (Arc<Outbound>, TcpStream) {
        let (_, write, client) = halves().await;
        let outbound = Arc::new(Outbound::new(Some(write), max_pending, deadline));
        tasks::spawn("writer", Arc::clone(&outbound).write_when_needed());
        (outbound, client)
    }

    fn hand(outbound: &Outbound, text: &[u8]) -> Pressure {
        outbound.push(
            &mut text.to_vec(),
            TrafficCount { msgs: 1, bytes: text.len() as u64 },
            Delivery::Direct,
        )
    }

    #[tokio::test]
    async fn flushed_data_arrives_in_order_with_either_writer() {
        let (outbound, mut client) = pair().await;

        for (text, delivery) in [("a", Delivery::Direct), ("b", Delivery::Task), ("c", Delivery::Direct)] {
            outbound.push(&mut text.as_bytes().to_vec(), TrafficCount::default(), delivery);
        }
        outbound.end(CloseReason::ServerShutdown, b"bye");

        let mut all = String::new();
        client.read_to_string(&mut all).await.unwrap();
        assert_eq!(all, "abcbye");
    }

    #[tokio::test]
    async fn small_flushes_are_coalesced_while_they_arrive_together() {
        let (outbound, mut client) = pair().await;
        let round = async |handovers: usize| {
            for _ in 0..handovers {
                hand(&outbound, b"x");
            }
            while outbound.pending() > 0 {
                tokio::task::yield_now().await;
            }
        };

        for _ in 0..2 * COALESCING_PROBE_INTERVAL {
            round(1).await;
        }
        assert!(!outbound.state.lock().coalescing.is_on);
        for _ in 0..COALESCING_PROBE_INTERVAL {
            round(3).await;
        }
        assert!(outbound.state.lock().coalescing.is_on);
        for _ in 0..COALESCING_MISSES_MAX {
            round(1).await;
        }
        assert!(!outbound.state.lock().coalescing.is_on);

        outbound.end(CloseReason::ServerShutdown, &[]);
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        let expected = 5 * COALESCING_PROBE_INTERVAL + COALESCING_MISSES_MAX;
        assert_eq!(all.len(), expected as usize);
    }

    #[test]
    fn a_small_backlog_does_not_hold_large_buffers() {
        let outbound = Outbound::without_socket(64 << 20);
        for _ in 0..100 {
            let mut staged = Vec::with_capacity(1 << 20);
            staged.resize(40_000, b'x');
            outbound.push(&mut staged, TrafficCount::default(), Delivery::Direct);
        }

        let held: usize = outbound.take_queued().iter().map(Vec::capacity).sum();
        assert!(held < 8 << 20, "{held} bytes for 4 MB");
    }

    #[test]
    fn a_mostly_sent_buffer_is_trimmed_to_its_rest() {
        let bytes: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        for (start, held) in [(1000, 1 << 20), (3 << 18, 1 << 18)] {
            let mut segment = Segment { bytes: bytes.clone(), start };

            segment.trim();

            assert_eq!(segment.bytes.capacity(), held);
            assert!(segment.bytes[segment.start..] == bytes[start..]);
        }
    }

    #[tokio::test]
    async fn a_client_that_reads_late_gets_everything() {
        let (outbound, mut client) = sized_pair(64 << 20, Duration::from_secs(5)).await;
        let part: Vec<u8> = (0..100_000_u32).map(|number| number as u8).collect();

        for _ in 0..200 {
            hand(&outbound, &part);
        }
        outbound.end(CloseReason::ServerShutdown, &[]);
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();

        assert_eq!(all.len(), 200 * part.len());
        assert!(all.chunks(part.len()).all(|chunk| chunk == part));
        assert_eq!(outbound.pending(), 0);
        assert_eq!(outbound.tally().msgs, 200);
    }

    #[tokio::test]
    async fn the_writer_yields_during_long_compression() {
        const LEN: usize = 16 << 20;
        let (reader, writer, _client) = halves().await;
        writer.writable().await.unwrap();
        let (_reader, writer) = tcp::upgrade_to_websocket(reader, writer, Compression::On);
        let outbound = Arc::new(Outbound::new(Some(writer), 2 * LEN, Duration::from_secs(5)));
        outbound.push(&mut vec![0; LEN], TrafficCount::default(), Delivery::Task);

        let writing = Arc::clone(&outbound).write_when_needed();
        tokio::pin!(writing);
        assert!(futures::poll!(&mut writing).is_pending());

        assert!((1..LEN).contains(&outbound.pending()), "{} bytes wait", outbound.pending());
    }

    #[tokio::test]
    async fn a_client_that_only_stopped_sending_gets_everything() {
        let (outbound, mut client) = sized_pair(64 << 20, Duration::from_secs(5)).await;
        hand(&outbound, &[b'x'; 20_000_000]);

        outbound.end(CloseReason::ClientClosed, &[]);

        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();
        assert_eq!(all.len(), 20_000_000);
    }

    #[tokio::test]
    async fn nothing_is_kept_for_a_client_that_is_gone() {
        let (outbound, client) = sized_pair(64 << 20, Duration::from_secs(60)).await;
        hand(&outbound, &[b'x'; 20_000_000]);
        drop(client);

        outbound.end(CloseReason::ClientClosed, &[]);

        let closed = tokio::time::timeout(FINAL_WRITE_TIMEOUT / 2, outbound.closed()).await;
        assert!(closed.is_ok(), "its socket says at once that nobody is there");
    }

    #[tokio::test]
    async fn buffers_are_kept_until_they_are_dropped() {
        let (outbound, mut client) = sized_pair(64 << 20, Duration::from_secs(5)).await;
        let part = vec![b'x'; 100_000];
        for _ in 0..200 {
            hand(&outbound, &part);
        }
        client.read_exact(&mut vec![0_u8; 200 * part.len()]).await.unwrap();
        while outbound.pending() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(!outbound.state.lock().spare.is_empty());

        outbound.drop_buffers();

        assert_eq!(outbound.state.lock().spare.capacity(), 0);
        hand(&outbound, b"more");
        let mut more = [0_u8; 4];
        client.read_exact(&mut more).await.unwrap();
        assert_eq!(&more, b"more");
    }

    #[tokio::test]
    async fn a_client_over_max_pending_is_cut_off() {
        let (outbound, mut client) = sized_pair(8 << 20, Duration::from_secs(60)).await;

        let mut seen = Vec::new();
        while outbound.ended().is_none() {
            seen.push(hand(&outbound, &[b'x'; 500_000]));
            assert!(seen.len() < 200, "never ended");
        }

        assert!(seen.contains(&Pressure::Hard));
        assert_eq!(seen.last(), Some(&Pressure::Gone));
        assert_eq!(outbound.ended(), Some(CloseReason::SlowConsumerPendingBytes));
        assert_eq!(hand(&outbound, b"x"), Pressure::Gone);
        let mut rest = Vec::new();
        let _ = client.read_to_end(&mut rest).await;
    }

    #[tokio::test]
    async fn one_large_message_may_wait_beside_max_pending_and_two_may_not() {
        let outbound = Outbound::without_socket(1000);
        let hand_large = || {
            outbound.allow_large_message(1500);
            hand(&outbound, &[b'x'; 1500])
        };

        assert_eq!(hand(&outbound, &[b'x'; 900]), Pressure::Hard);
        assert_eq!(hand_large(), Pressure::Hard);
        assert_eq!(hand(&outbound, &[b'x'; 100]), Pressure::Hard);
        outbound.take_queued();

        assert_eq!([hand_large(), hand_large()], [Pressure::Hard, Pressure::Gone]);
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_within_the_write_deadline_is_cut_off() {
        let (outbound, _client) = sized_pair(64 << 20, Duration::from_millis(50)).await;

        for _ in 0..20 {
            hand(&outbound, &[b'x'; 1_000_000]);
        }
        for _ in 0..200 {
            if outbound.ended().is_some() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        assert_eq!(outbound.ended(), Some(CloseReason::SlowConsumerWriteDeadline));
    }

    #[tokio::test]
    async fn a_client_that_reads_slowly_gets_more_than_fits_one_write_deadline() {
        const PARTS: usize = 60;
        let (outbound, mut client) = sized_pair(64 << 20, Duration::from_secs(2)).await;
        hand(&outbound, &vec![b'x'; PARTS << 20]);

        let mut part = vec![0_u8; 1 << 20];
        for _ in 0..PARTS {
            client.read_exact(&mut part).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        assert_eq!((outbound.ended(), outbound.pending()), (None, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_ends_does_not_wait_for_a_client_that_takes_nothing() {
        for (is_full_before, reason) in
            [(true, CloseReason::StaleConnection), (false, CloseReason::ClientClosed)]
        {
            let (outbound, _client) = sized_pair(64 << 20, Duration::from_secs(1 << 30)).await;
            if is_full_before {
                hand(&outbound, &[b'x'; 20_000_000]);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            outbound.end(reason, &[b'x'; 20_000_000]);

            tokio::time::sleep(FINAL_WRITE_TIMEOUT + Duration::from_secs(1)).await;

            assert!(outbound.is_closed(), "full before: {is_full_before}");
        }
    }

    #[tokio::test]
    async fn a_stalled_producer_waits_for_a_moment_and_not_for_a_dead_client() {
        let (outbound, client) = sized_pair(64 << 20, Duration::from_secs(60)).await;
        while hand(&outbound, &[b'x'; 1_000_000]) != Pressure::Soft {}

        outbound.caught_up().await;
        assert_eq!(outbound.pressure(), Pressure::Soft, "who can wait does so again");
        outbound.wait_for_drain(Pressure::Soft).await;
        assert_eq!(outbound.pressure(), Pressure::None, "who takes nothing is not waited for twice");
        outbound.end(CloseReason::ClientClosed, &[]);
        outbound.wait_for_drain(Pressure::Hard).await;
        drop(client);
    }

    #[test]
    fn many_stalled_clients_share_a_budget_and_only_long_queues_are_ended() {
        let budget = Outbound::budget(16 << 20);
        let client = || Outbound::without_socket(64 << 20).within(&budget, || true);
        let push =
            |to: &Outbound| to.push(&mut vec![0; 512 << 10], TrafficCount::default(), Delivery::Direct);
        let (stalled, reading) = ([(); 3].map(|()| client()), client());
        let flood_until =
            |pressure| (1..1000).find(|_| stalled.iter().map(push).max() >= Some(pressure)).unwrap();

        assert_eq!(flood_until(Pressure::Hard), 9, "just over a quarter of the budget for each");
        assert_eq!(flood_until(Pressure::Gone), 2, "just over the budget in all");

        assert_eq!(stalled.iter().filter_map(Outbound::ended).count(), 1);
        assert_eq!(push(&reading), Pressure::None);
    }

    #[test]
    fn clients_may_exceed_the_budget_up_to_max_pending_while_there_is_memory() {
        let client = Outbound::without_socket(16 << 20).within(&Outbound::budget(1 << 20), || false);
        let push = || client.push(&mut vec![0; 1 << 20], TrafficCount::default(), Delivery::Direct);

        assert_eq!((1..100).find(|_| push() == Pressure::Gone), Some(17));
    }

    #[test]
    fn one_large_message_for_many_clients_ends_none_of_them() {
        let budget = Outbound::budget(4 << 20);
        let clients = [(); 3].map(|()| Outbound::without_socket(64 << 20).within(&budget, || true));

        for bytes in [8 << 20, 1] {
            for client in &clients {
                client.allow_large_message(bytes);
                client.push(&mut vec![0; bytes], TrafficCount::default(), Delivery::Direct);
            }
        }

        assert!(clients.iter().all(|client| client.ended().is_none()));
    }
}
