//! A handshake deadline and a connection cap for ports that hand their sockets to an HTTP server.
//!
//! Every accepted connection takes a slot. It is closed if its handshake is not complete by the deadline.
//! When all slots are taken, the connection that has been idle longest is closed for the new one, so silent
//! connections cannot lock real peers out.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::clock;
use crate::net::tcp::{self, TcpListener, TcpStream};

/// A connection is not evicted before it has been idle this long, so a burst of real clients waits instead of
/// failing.
const EVICTION_GRACE: Duration = Duration::from_millis(250);
const EVICTION_RETRY: Duration = Duration::from_millis(10);

/// A listener with a bounded number of slots.
#[derive(Debug)]
pub struct CappedListener {
    listener: TcpListener,
    slots: Arc<Slots>,
    slots_max: usize,
    eviction_grace: Duration,
    next_id: u64,
}

#[derive(Debug, Default)]
struct Slots {
    taken: Mutex<BTreeMap<u64, Occupant>>,
    freed: Notify,
}

#[derive(Debug)]
struct Occupant {
    phase: watch::Sender<Phase>,
    idle_since: Instant,
    /// Requests in flight. A connection that has any is not evicted.
    requests: usize,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    /// Has a slot and a deadline.
    Handshake,
    /// Has a slot and no deadline.
    Established,
    /// Has neither.
    Released,
    /// Has a slot until its socket is dropped.
    Evicted,
}

impl CappedListener {
    /// Uses as many slots as the limit of open files allows.
    #[must_use]
    pub fn new(listener: TcpListener) -> Self {
        Self::with_slots(listener.with_priority(), tcp::handshakes_max(), EVICTION_GRACE)
    }

    /// For a port that gets none of the reserved descriptors. A connection is not evicted before `eviction_grace`.
    #[must_use]
    pub fn with_slots(listener: TcpListener, slots_max: usize, eviction_grace: Duration) -> Self {
        Self { listener, slots: Arc::default(), slots_max, eviction_grace, next_id: 0 }
    }

    /// The next connection, which has `deadline` for its handshake. Later ones wait in the kernel until there
    /// is a slot. Cancelling this may drop a connection.
    pub async fn accept(&mut self, deadline: Duration) -> (CappedStream, SocketAddr) {
        let (stream, remote) = self.listener.accept().await;
        while !self.make_room() {
            let _ = timeout(EVICTION_RETRY, self.slots.freed.notified()).await;
        }
        let (id, now) = (self.next_id, clock::monotonic());
        self.next_id += 1;
        let (phase, changes) = watch::channel(Phase::Handshake);
        self.slots.taken.lock().insert(id, Occupant { phase, idle_since: now, requests: 0 });
        let slot = Slot { slots: Arc::clone(&self.slots), id, remote };
        let state = State::Watched(Box::pin(must_close(changes, now, deadline)));
        (CappedStream { stream, slot, state }, remote)
    }

    /// Whether a slot is free. If none is, evicts one connection.
    fn make_room(&self) -> bool {
        let taken = self.slots.taken.lock();
        if taken.len() < self.slots_max {
            return true;
        }
        let idle = taken.values().filter(|one| one.requests == 0 && *one.phase.borrow() != Phase::Evicted);
        if let Some(oldest) = idle.min_by_key(|one| one.idle_since)
            && clock::monotonic() >= oldest.idle_since + self.eviction_grace
        {
            oldest.phase.send_replace(Phase::Evicted);
        }
        false
    }
}

/// Resolves to true when a connection misses its deadline or is evicted, and to false when neither can happen
/// any more.
async fn must_close(mut changes: watch::Receiver<Phase>, accepted: Instant, deadline: Duration) -> bool {
    let left = deadline.saturating_sub(clock::monotonic() - accepted);
    if timeout(left, changes.wait_for(|phase| *phase != Phase::Handshake)).await.is_err() {
        return true;
    }
    let end = changes.wait_for(|phase| *phase != Phase::Established).await;
    end.is_ok_and(|phase| *phase == Phase::Evicted)
}

/// The handle through which a request handler reports a connection's progress.
#[derive(Clone, Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    id: u64,
    remote: SocketAddr,
}

impl Slot {
    /// The address of the connection's peer.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Ends the handshake and frees the slot: the connection is trusted and may stay for any time.
    pub fn release(&self) {
        if let Some(occupant) = self.slots.taken.lock().remove(&self.id) {
            occupant.phase.send_replace(Phase::Released);
            self.slots.freed.notify_one();
        }
    }

    /// Ends the handshake and keeps the slot. The connection is not evicted while the returned guard lives.
    #[must_use]
    pub fn begin_request(&self) -> RequestGuard {
        if let Some(occupant) = self.slots.taken.lock().get_mut(&self.id) {
            occupant.requests += 1;
            if *occupant.phase.borrow() == Phase::Handshake {
                occupant.phase.send_replace(Phase::Established);
            }
        }
        RequestGuard(self.clone())
    }
}

/// A request in flight. See [`Slot::begin_request`].
#[derive(Debug)]
pub struct RequestGuard(Slot);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        if let Some(occupant) = self.0.slots.taken.lock().get_mut(&self.0.id) {
            occupant.requests -= 1;
            occupant.idle_since = clock::monotonic();
        }
    }
}

/// A socket whose reads and writes fail once it has missed its deadline or was evicted.
pub struct CappedStream {
    stream: TcpStream,
    slot: Slot,
    state: State,
}

enum State {
    Watched(BoxFuture<'static, bool>),
    Released,
    Closed,
}

impl CappedStream {
    /// Its slot.
    #[must_use]
    pub fn slot(&self) -> &Slot {
        &self.slot
    }

    /// The socket, for its addresses and options.
    #[must_use]
    pub fn socket(&self) -> &TcpStream {
        &self.stream
    }

    /// Waits for bytes and copies them without consuming them. Cancel safe.
    pub async fn peek(&mut self, into: &mut [u8]) -> io::Result<usize> {
        std::future::poll_fn(|cx| self.open(cx)?.poll_peek(cx, &mut ReadBuf::new(into))).await
    }

    /// The socket, unless it must close. Registers the task to be woken when it must.
    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        if let State::Watched(must_close) = &mut self.state
            && let Poll::Ready(must_close) = must_close.as_mut().poll(cx)
        {
            self.state = if must_close { State::Closed } else { State::Released };
        }
        match self.state {
            State::Closed => Err(io::Error::new(io::ErrorKind::TimedOut, "no complete request in time")),
            State::Watched(_) | State::Released => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl Drop for CappedStream {
    fn drop(&mut self) {
        self.slot.release();
    }
}

impl AsyncRead for CappedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().open(cx)?.poll_read(cx, into)
    }
}

impl AsyncWrite for CappedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(3600);

    fn listener(slots_max: usize) -> CappedListener {
        CappedListener { slots_max, ..CappedListener::new(tcp::listen(([127, 0, 0, 1], 0).into()).unwrap()) }
    }

    /// The server's end and the client's end of a new connection.
    async fn connect(listener: &mut CappedListener, deadline: Duration) -> (CappedStream, TcpStream) {
        let client = TcpStream::connect(listener.listener.local_addr().unwrap()).await.unwrap();
        (listener.accept(deadline).await.0, client)
    }

    fn is_open(stream: &mut CappedStream) -> bool {
        stream.peek(&mut [0]).now_or_never().is_none()
    }

    #[tokio::test]
    async fn only_a_connection_without_a_complete_handshake_is_closed_at_the_deadline() {
        let (mut listener, deadline) = (listener(3), Duration::from_millis(20));
        let (mut released, _first) = connect(&mut listener, deadline).await;
        released.slot().release();
        let (mut established, _second) = connect(&mut listener, deadline).await;
        drop(established.slot().begin_request());
        let (mut silent, _third) = connect(&mut listener, deadline).await;

        assert_eq!(silent.peek(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(is_open(&mut released) && is_open(&mut established));
    }

    #[tokio::test]
    async fn a_full_listener_evicts_an_idle_connection_and_not_a_busy_one() {
        let mut listener = listener(2);
        let (mut busy, _first) = connect(&mut listener, DEADLINE).await;
        let _request = busy.slot().begin_request();
        let (mut idle, _second) = connect(&mut listener, DEADLINE).await;

        let evicted = async move { idle.peek(&mut [0]).await.is_err() };
        let (evicted, (mut new, _third)) = tokio::join!(evicted, connect(&mut listener, DEADLINE));

        assert!(evicted && is_open(&mut busy) && is_open(&mut new));
    }
}
