//! Hot path: one client's connection. Reads large chunks, processes them in place and flushes once per chunk;
//! no lock, allocation or system call per message.
//!
//! | file | contents |
//! |---|---|
//! | this one | the read loop and its backpressure |
//! | [`ops`] | the protocol operations |
//! | [`authenticate`] | the credentials of CONNECT |
//! | [`other_account`] | an operator's connection in another account |
//! | [`message_trace`] | message tracing |
//! | [`user_info`] | `$SYS.REQ.USER.INFO` |
//! | [`handle`] | the shared part of a session |
//! | [`registry`] | all sessions of the node: admission, keep-alive, lame duck, listings |
//! | [`moved`] | sends clients to another site |
//! | [`pings`] | finds the clients that would be slow to notice a lost server |
//! | [`observer`] | connection events, and system requests about one client |
//! | [`listener_config`] | the settings of each client listener |
//! | [`reauthorize`], [`reload_signal`] | applies a configuration reload to connected clients |
//!
//! A chunk ends with a flush, in an order that PONG depends on: other clients and peers first, then
//! JetStream, then the client's own responses.

mod authenticate;
#[cfg(test)]
mod cluster_tests;
pub(crate) mod handle;
pub(crate) mod listener_config;
mod message_trace;
mod moved;
mod observer;
mod ops;
mod other_account;
#[cfg(test)]
mod permission_tests;
mod pings;
mod reauthorize;
pub(crate) mod registry;
pub(crate) mod reload_signal;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod user_info;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::BoxFuture;
use levee_config::connection_limits::SessionLimits;
use levee_protocol::wire::parse::Limits;
use levee_protocol::wire::{ClientOp, ConnectOptions, Parser, ProtocolError, encode};
use levee_router::ClientInfo;
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::publisher::Publisher;
use levee_router::yield_budget::YieldBudget;
use levee_runtime::clock;
use levee_runtime::net::tcp::ReadHalf;
use tokio::time::Sleep;

pub use self::handle::{ConnectionView, Encryption, SessionHandle, SubscriptionView};
pub use self::listener_config::ListenerConfig;
pub(crate) use self::listener_config::WebSocketPort;
pub use self::observer::{ClientControlError, ConnectionObserver};
pub(crate) use self::ops::{tail, without_domain};
pub use self::registry::{Sessions, Totals};
use crate::admission::Admission;

/// The task's half of a session.
pub(crate) struct Session {
    sessions: Arc<Sessions>,
    handle: Arc<SessionHandle>,
    reader: ReadHalf,
    parser: Parser,
    buf: BytesMut,
    at: usize,
    read_size: usize,
    small_reads: u32,
    options: ConnectOptions,
    connected: bool,
    ponged: bool,
    client: Arc<ClientInfo>,
    /// Whether it is an operator's connection in another account, whose changes are logged.
    is_in_other_account: bool,
    admission: Admission,
    violations: Violations,
    /// The limits and listener settings in effect until the next reload signal.
    limits: Arc<SessionLimits>,
    listener: Arc<ListenerConfig>,
    /// Whether a reload may have been signalled while the session was busy.
    may_have_reload: bool,
    /// It has no account before the client's first operation, and until the client authenticates if it must.
    publisher: Publisher,
    /// Backpressure from trace reports, awaited before the next chunk.
    trace_backpressure: Vec<BoxFuture<'static, ()>>,
    /// While the route cache is large: the earlier value of `last_received`, and a timer to check whether the client
    /// is idle.
    pause: Option<(u64, Pin<Box<Sleep>>)>,
    received: TrafficCount,
    /// [`clock::ticks`] when the last bytes arrived.
    last_received: u64,
    is_active: bool,
    /// Whether it left a queue group in this chunk.
    has_left_group: bool,
}

/// Rate-limits the logging of violations, so that a persistent client can't fill the disk.
#[derive(Debug, Default)]
struct Violations {
    /// [`clock::ticks`] of the last one that was logged; 0 if there was none.
    logged_at: u64,
    unlogged: u64,
}

/// Why processing of a chunk paused.
enum Step {
    /// The next op is not complete.
    NeedMore,
    /// Much is staged, or the time slice is used up: yield.
    Pause,
    /// The first publish under a rate limit waits for its turn.
    NeedTurn,
    /// CONNECT may have to wait for its answer.
    Connect(Box<ConnectOptions>),
    /// The connection ends.
    Close(Ending),
}

/// How a connection ends.
pub(crate) struct Ending {
    reason: CloseReason,
    error: Option<&'static str>,
}

impl Ending {
    fn with(reason: CloseReason, error: &'static str) -> Self {
        Self { reason, error: Some(error) }
    }

    fn unauthorized() -> Self {
        Self::with(CloseReason::AuthenticationFailure, "Authorization Violation")
    }

    fn account_full() -> Self {
        Self::with(CloseReason::MaximumAccountConnectionsExceeded, ACCOUNT_FULL)
    }

    fn silently(reason: CloseReason) -> Self {
        Self { reason, error: None }
    }
}

impl From<ProtocolError> for Ending {
    fn from(error: ProtocolError) -> Self {
        let reason = match error {
            ProtocolError::MaxPayload { .. } => CloseReason::MaximumPayloadExceeded,
            ProtocolError::MaxControlLine { .. } => CloseReason::MaximumControlLineExceeded,
            ProtocolError::UnknownOperation | ProtocolError::Arguments { .. } => {
                CloseReason::ProtocolViolation
            }
        };
        Self { reason, error: error.wire_text() }
    }
}

impl Session {
    pub(crate) fn new(sessions: Arc<Sessions>, handle: Arc<SessionHandle>, reader: ReadHalf) -> Self {
        let limits = sessions.limits();
        let parser = Parser::new(Limits {
            max_control_line: limits.max_control_line,
            max_payload: limits.max_payload,
        });
        Self {
            publisher: Publisher::new(Arc::clone(sessions.router()), Arc::clone(&handle.subscriber)),
            client: handle.client(),
            listener: sessions.listener_of(&handle),
            last_received: handle.liveness.last_received.load(Ordering::Relaxed),
            limits,
            may_have_reload: false,
            sessions,
            handle,
            reader,
            parser,
            buf: BytesMut::new(),
            at: 0,
            read_size: READ_MIN,
            small_reads: 0,
            options: ConnectOptions::default(),
            connected: false,
            ponged: false,
            is_in_other_account: false,
            admission: Admission::default(),
            violations: Violations::default(),
            trace_backpressure: Vec::new(),
            pause: None,
            received: TrafficCount::default(),
            is_active: false,
            has_left_group: false,
        }
    }

    /// Serves the client until it disconnects or is closed.
    pub(crate) async fn run(mut self) {
        self.handle.reload_signal.register_task().await;
        let ending = self.serve().await;
        self.handle.reload_signal.unregister_task();
        let mut last_words = Vec::new();
        if let Some(text) = ending.error {
            encode::err(&mut last_words, text);
        }
        self.handle.outbound.end(ending.reason, &last_words);
        self.drop_subscriptions();
        self.sessions.router().on_disconnect(self.handle.cid);
        self.admission = Admission::default();
        self.sessions.on_closed(&self.handle);
        self.reader.discard().await;
    }

    async fn serve(&mut self) -> Ending {
        loop {
            if let Err(ending) = self.read().await {
                return ending;
            }
            let now = clock::ticks();
            let silence = Duration::from_nanos(now.saturating_sub(self.last_received));
            self.last_received = now;
            self.handle.liveness.last_received.store(now, Ordering::Relaxed);
            if silence > QUIET {
                self.drop_buffers();
            }
            loop {
                if let Some(held) = self.sessions.router().pause_gate().hold() {
                    held.await;
                }
                self.refresh();
                if self.may_have_reload
                    && let Err(ending) = self.apply_pending_reload().await
                {
                    return ending;
                }
                let step = self.step();
                if std::mem::take(&mut self.has_left_group) {
                    // Publishers may hold unflushed queue group messages for it. They must precede the PONG,
                    // which a draining client takes as the end.
                    self.publisher.flush_messages();
                    self.handle.subscriber.pending_flushes.settled().await;
                }
                let full = self.flush();
                let is_throttled = !full.is_empty() && self.admission.is_limited();
                for capacity in full {
                    wait_for_capacity(&self.handle, capacity).await;
                }
                // A closed connection no longer waits, so the rest of its input would pass the rate limit.
                if is_throttled && let Some(reason) = self.handle.outbound.ended() {
                    return Ending::silently(reason);
                }
                if self.publisher.stage.is_congested() && self.publisher.stage.wait_for_drain().await {
                    self.handle.count_stall();
                    self.sessions.count_stall();
                }
                match step {
                    Step::NeedMore => break,
                    Step::Pause => tokio::task::yield_now().await,
                    Step::NeedTurn => {
                        if let Err(reason) = Box::pin(self.admission.take_turn_of(&self.handle)).await {
                            return Ending::silently(reason);
                        }
                        self.may_have_reload = true;
                    }
                    Step::Connect(options) => {
                        if let Err(ending) = self.connect(*options).await {
                            return ending;
                        }
                    }
                    Step::Close(ending) => return ending,
                }
            }
        }
    }

    async fn read(&mut self) -> Result<(), Ending> {
        let needed = self.parser.needed().saturating_sub(self.buf.len());
        self.buf.reserve(needed.max(self.read_size));
        let spare = self.buf.capacity() - self.buf.len();
        let count = loop {
            match self.read_or_reload().await {
                Some(Ok(0)) => return Err(Ending::silently(CloseReason::ClientClosed)),
                Some(Ok(count)) => break count,
                Some(Err(_)) => return Err(Ending::silently(CloseReason::ReadError)),
                None => self.apply_pending_reload().await?,
            }
        };
        // A busy client gets a large buffer, for fewer and larger batches; a quiet client's buffer shrinks.
        if count == spare || count >= self.read_size {
            self.read_size = (self.read_size * 2).min(READ_MAX);
            self.small_reads = 0;
        } else if count < self.read_size / 4 && self.read_size > READ_MIN {
            self.small_reads += 1;
            if self.small_reads > SMALL_READS {
                self.small_reads = 0;
                self.read_size /= 2;
            }
        }
        Ok(())
    }

    /// Reads more input; `None` if a reload is signalled first. An idle client releases a large route cache,
    /// because each of its many subscribers may hold an equally large one.
    async fn read_or_reload(&mut self) -> Option<std::io::Result<usize>> {
        while self.publisher.has_large_cache() {
            let last_received = self.last_received;
            // One timer for all reads of a second: a busy client does not pay for it.
            let (before, over) =
                self.pause.get_or_insert_with(|| (last_received, Box::pin(tokio::time::sleep(PAUSE))));
            // Cancel safe: what was read is in the buffer.
            tokio::select! {
                biased;
                read = self.handle.reload_signal.unless_signalled(self.reader.read(&mut self.buf)) => return read,
                () = over => {}
            }
            let is_quiet = *before == last_received;
            self.pause = None;
            if is_quiet {
                self.publisher.release_routes();
                self.drop_buffers();
            }
        }
        self.handle.reload_signal.unless_signalled(self.reader.read(&mut self.buf)).await
    }

    /// Clears the route cache if it may be stale. The cause may be a reload, which can change the client's
    /// identity.
    fn refresh(&mut self) {
        self.may_have_reload |= self.publisher.refresh_routes();
    }

    /// Frees the buffers of a busy period. The read buffer follows once it is consumed.
    #[cold]
    fn drop_buffers(&mut self) {
        self.read_size = READ_MIN;
        self.small_reads = 0;
        self.publisher.stage.drop_buffers();
        self.handle.outbound.drop_buffers();
    }

    /// Processes the buffer for at most one time slice.
    fn step(&mut self) -> Step {
        let buf = std::mem::take(&mut self.buf);
        let step = self.process_ops(&buf);
        self.buf = buf;
        step
    }

    fn process_ops(&mut self, buf: &BytesMut) -> Step {
        let mut turn = YieldBudget::default();
        loop {
            // A client that must authenticate is rejected at the first byte of anything but CONNECT. Other
            // clients become guests at that byte and not before, so that an idle connection uses none of the
            // guests' quota.
            if self.publisher.account.is_none()
                && buf.get(self.at).is_some_and(|first| !matches!(first, b'c' | b'C'))
                && let Err(ending) = self.become_guest()
            {
                return Step::Close(ending);
            }
            let (op, next) = match self.parser.next(buf, self.at) {
                Ok(Some(parsed)) => parsed,
                Ok(None) => return Step::NeedMore,
                Err(error) => return Step::Close(error.into()),
            };
            if self.admission.needs_turn() && matches!(op, ClientOp::Publish(_)) {
                return Step::NeedTurn;
            }
            if tracing::level_enabled!(tracing::Level::TRACE) {
                self.trace(&op, &buf[self.at..next]);
            }
            if let ClientOp::Publish(publish) = op {
                let copies = match self.publish(&publish, buf) {
                    Ok(copies) => copies,
                    Err(ending) => return Step::Close(ending),
                };
                self.at = next;
                let looked_up = self.publisher.take_looked_up();
                if self.publisher.stage.staged() > STAGED_MAX || turn.should_yield_after(copies + looked_up) {
                    return Step::Pause;
                }
                if self.admission.is_charge_due(self.received) {
                    return Step::Pause;
                }
                continue;
            }
            self.at = next;
            match self.operate(op, buf) {
                Ok(None) if turn.is_time_up() => return Step::Pause,
                Ok(None) => {}
                Ok(Some(options)) => return Step::Connect(options),
                Err(ending) => return Step::Close(ending),
            }
        }
    }

    /// The protocol as nats-server traces it. Credentials stay out of the log.
    #[cold]
    fn trace(&self, op: &ClientOp, text: &[u8]) {
        let label = self.handle.label();
        let line_end = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
        let line = text[..line_end].trim_ascii().escape_ascii();
        match op {
            ClientOp::Connect { .. } => tracing::trace!("{label} - <<- [CONNECT {{...}}]"),
            ClientOp::Publish(publish) => {
                let message = text.get(line_end + 1..).unwrap_or_default();
                let message = message.strip_suffix(b"\r\n").unwrap_or(message);
                tracing::trace!("{label} - <<- [{line}]");
                let part = self.limits.traced.part(message, publish.header.len());
                if let Some((part, is_cut)) = part {
                    let (part, rest) = (part.escape_ascii(), if is_cut { "..." } else { "" });
                    tracing::trace!("{label} - <<- MSG_PAYLOAD: [\"{part}{rest}\"]");
                }
            }
            _ => tracing::trace!("{label} - <<- [{line}]"),
        }
    }

    /// Flushes everything that is staged. Returns the futures to await before the next chunk.
    fn flush(&mut self) -> Vec<BoxFuture<'static, ()>> {
        let mut full = std::mem::take(&mut self.trace_backpressure);
        self.publisher.flush_messages();
        if self.at > 0 {
            self.handle.liveness.first_op_due.store(0, Ordering::Relaxed);
        }
        if self.publisher.stage.has_sinks() {
            let chunk = self.buf.split_to(self.at).freeze();
            self.parser.rebase(self.at);
            self.at = 0;
            self.publisher.stage.flush_sinks(&self.client, &chunk, &mut full);
        } else if self.at == self.buf.len() {
            self.buf.clear();
            self.parser.rebase(self.at);
            self.at = 0;
            if self.buf.capacity() > 2 * self.read_size.max(READ_MIN) {
                self.buf = BytesMut::new();
            }
        } else if self.at > 0 {
            bytes::Buf::advance(&mut self.buf, self.at);
            self.parser.rebase(self.at);
            self.at = 0;
        }
        self.publisher.stage.flush_own();
        if let Some(throttled) = self.admission.charge(self.received) {
            full.push(throttled);
        }
        if self.received.msgs > 0 || self.is_active {
            self.is_active = false;
            self.handle.liveness.active.store(self.last_received, Ordering::Relaxed);
            self.handle.count_received(std::mem::take(&mut self.received));
        }
        full
    }
}

/// Stops reading from a client until a full sink has capacity, the client is closed, or a reload is
/// signalled.
async fn wait_for_capacity(client: &SessionHandle, mut capacity: BoxFuture<'static, ()>) {
    while client.outbound.ended().is_none() && !client.reload_signal.is_pending() {
        if tokio::time::timeout(CAPACITY_POLL_INTERVAL, &mut capacity).await.is_ok() {
            return;
        }
    }
}

const ACCOUNT_FULL: &str = "maximum account active connections exceeded";
const READ_MIN: usize = 4 << 10;
const READ_MAX: usize = 256 << 10;
/// That many small reads in a row halve the buffer.
const SMALL_READS: u32 = 16;
/// A client that was idle this long restarts with small buffers. For an inactive client, its next PONG
/// triggers that.
const QUIET: Duration = Duration::from_secs(10);
/// An idle client releases a large route cache after one to two times this long.
const PAUSE: Duration = Duration::from_secs(1);
/// Staged bytes after which a chunk is interrupted by a flush.
const STAGED_MAX: usize = 1 << 20;
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_millis(250);
