//! A dispatcher's pulls, and the memory of the events that they bring. Each pull reserves its `max_bytes` first, so a trigger
//! at the end of its share leaves events in the stream. Pulls start small, and grow while they are filled.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::Received;
use levee_runtime::clock;
use tokio::time::Sleep;

use crate::shares::budget::{Permit, Share};

/// How long a pull waits for messages.
pub(super) const EXPIRES: Duration = Duration::from_secs(1);
/// A pull that has not ended by then was lost with a leader.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a pull that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The `max_bytes` of a pull. Only a larger message makes it exceed the maximum.
const WINDOW_MIN: usize = 4 << 10;
const WINDOW_MAX: usize = 4 << 20;
const BATCH_MAX: usize = 1024;
/// What an event takes besides its bytes: its decoded attributes, and the state of its delivery.
const EVENT_OVERHEAD_BYTES: usize = 4 << 10;

pub(super) struct Pulls {
    share: Share,
    /// Covers `held` and what is left of the open pull.
    permit: Permit,
    /// The cost of the messages that still exist.
    held: Arc<AtomicUsize>,
    state: State,
    timer: Pin<Box<Sleep>>,
    /// The `max_bytes` that the next pull wants, and the least with which it can get a message.
    window: usize,
    window_least: usize,
}

enum State {
    /// The next pull is due with the timer.
    Paused,
    Reserving(BoxFuture<'static, Permit>),
    /// The pull is lost with the timer.
    Open {
        window: usize,
        bytes_left: usize,
        messages_left: usize,
    },
}

impl Pulls {
    pub(super) fn new(share: Share) -> Self {
        Self {
            permit: share.nothing(),
            share,
            held: Arc::default(),
            state: State::Paused,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            window: WINDOW_MIN,
            window_least: WINDOW_MIN,
        }
    }

    /// Waits until the last pull has ended and there is memory for the next one. Cancel safe.
    pub(super) async fn due(&mut self) -> Permit {
        loop {
            if let State::Reserving(reserving) = &mut self.state {
                let reserved = reserving.await;
                self.pause(Duration::ZERO);
                return reserved;
            }
            self.timer.as_mut().await;
            self.reserve();
        }
    }

    /// Whether no pull is open or waits for memory.
    pub(super) fn is_paused(&self) -> bool {
        matches!(self.state, State::Paused)
    }

    /// Whether a pull may still bring messages.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// Waits until the open pull counts as lost, and prepares no other. Cancel safe.
    pub(super) async fn lost(&mut self) {
        self.timer.as_mut().await;
        self.pause(Duration::ZERO);
    }

    /// Returns the request of a pull that fits into a reservation.
    pub(super) fn open(&mut self, reserved: Permit, despite_pause: bool) -> String {
        let mut window = self.window;
        while window > WINDOW_MIN && cost(window) > reserved.amount() {
            window /= 2;
        }
        self.permit.merge(reserved);
        self.state = State::Open { window, bytes_left: window, messages_left: batch(window) };
        self.timer.as_mut().reset(clock::monotonic() + TIMEOUT);
        let pause = if despite_pause { r#","levee_despite_pause":true"# } else { "" };
        format!(
            r#"{{"batch":{},"max_bytes":{window},"expires":{}{pause}}}"#,
            batch(window),
            EXPIRES.as_nanos()
        )
    }

    /// Takes what the inbox got. Returns it if it is a message, which counts until all its parts are dropped.
    pub(super) fn receive(&mut self, message: Received) -> Option<Received> {
        if let Some((code, text)) = HeaderBlock(&message.header).status().filter(|_| message.reply.is_empty())
        {
            self.end(code, text);
            return None;
        }
        let size = message.subject.len() + message.reply.len() + message.header.len() + message.payload.len();
        match &mut self.state {
            State::Open { bytes_left, messages_left, .. } if size <= *bytes_left && *messages_left > 0 => {
                (*bytes_left, *messages_left) = (*bytes_left - size, *messages_left - 1);
                self.window_least = WINDOW_MIN;
                let is_filled = *bytes_left == 0;
                let message = self.hold(&message, size);
                // The consumer sends no status in this case.
                if is_filled {
                    self.grow();
                }
                Some(message)
            }
            // It is of a pull that was given up, or not from the consumer. One that is dropped is delivered again.
            _ => self.permit.try_grow(size + EVENT_OVERHEAD_BYTES).ok().map(|()| self.hold(&message, size)),
        }
    }

    /// Returns the memory of finished events and ended pulls.
    pub(super) fn release(&mut self) {
        let reserved = match self.state {
            State::Open { bytes_left, messages_left, .. } => {
                bytes_left + messages_left * EVENT_OVERHEAD_BYTES
            }
            State::Paused | State::Reserving(_) => 0,
        };
        self.permit.shrink_to(self.held.load(Ordering::Relaxed) + reserved);
    }

    fn end(&mut self, code: u16, text: &[u8]) {
        let State::Open { window, bytes_left, .. } = self.state else { return };
        match (code, text) {
            (408, _) => {
                self.window = (self.window / 4).max(self.window_least);
                self.reserve();
            }
            // The budget was too small for the message.
            (409, _) if window < self.window_least => self.pause(RETRY_INTERVAL),
            (409, b"Message Size Exceeds MaxBytes") if bytes_left == window => {
                self.window_least = window.saturating_mul(2);
                self.grow();
            }
            (409, b"Message Size Exceeds MaxBytes" | b"Batch Completed") => self.grow(),
            _ => self.pause(RETRY_INTERVAL),
        }
    }

    fn grow(&mut self) {
        self.window = self.window.saturating_mul(4).min(WINDOW_MAX).max(self.window_least);
        self.reserve();
    }

    fn reserve(&mut self) {
        let (share, least, most) = (self.share.clone(), cost(self.window_least), cost(self.window));
        self.state = State::Reserving(async move { share.take_between(least, most).await }.boxed());
        self.release();
    }

    /// Makes the next pull due after this time.
    pub(super) fn pause(&mut self, interval: Duration) {
        self.state = State::Paused;
        self.timer.as_mut().reset(clock::monotonic() + interval);
    }

    /// Copies a message out of the inbox's buffer. Otherwise one slow event would keep all that arrived with it.
    fn hold(&self, message: &Received, size: usize) -> Received {
        let parts = [&message.subject, &message.reply, &message.header, &message.payload];
        let bytes = parts.map(|part| &part[..]).concat();
        self.held.fetch_add(size + EVENT_OVERHEAD_BYTES, Ordering::Relaxed);
        let mut bytes = Bytes::from_owner(Held { bytes, total: Arc::clone(&self.held) });
        let [subject, reply, header, payload] = parts.map(|part| bytes.split_to(part.len()));
        Received { subject, reply, header, payload, sid: Bytes::new() }
    }
}

fn batch(window: usize) -> usize {
    (window >> 10).min(BATCH_MAX)
}

/// The memory that a pull can bring.
fn cost(window: usize) -> usize {
    window + batch(window) * EVENT_OVERHEAD_BYTES
}

struct Held {
    bytes: Vec<u8>,
    total: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len() + EVENT_OVERHEAD_BYTES, Ordering::Relaxed);
    }
}
