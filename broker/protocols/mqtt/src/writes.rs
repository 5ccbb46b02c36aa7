//! A connection's requests in flight. They are pipelined, and their results are taken in order, so that acknowledgments
//! keep the order of their publishes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::FutureExt;
use levee_runtime::clock;
use levee_stream_handle::Message;
use tokio::time::Instant;

/// With this many entries, or this many bytes, the client's socket is not read.
const ENTRIES_MAX: usize = 4096;
const BYTES_MAX: usize = 8 << 20;

/// Requests, each with what to do after its response. `R` is the future of a response.
pub(crate) struct Writes<T, R: Future> {
    staged: Vec<(Option<Message>, usize, T)>,
    sent: VecDeque<Sent<T, R>>,
    bytes: usize,
}

struct Sent<T, R: Future> {
    response: Option<R>,
    outcome: Option<R::Output>,
    bytes: usize,
    at: Instant,
    then: T,
}

impl<T, R: Future + Unpin> Writes<T, R> {
    pub(crate) fn new() -> Self {
        Self { staged: Vec::new(), sent: VecDeque::new(), bytes: 0 }
    }

    /// Adds a request, or an entry that only waits for the earlier ones.
    pub(crate) fn stage(&mut self, request: Option<Message>, then: T) {
        self.stage_sized(request, then, 0);
    }

    /// Like [`Self::stage`], if `then` holds this many bytes.
    pub(crate) fn stage_sized(&mut self, request: Option<Message>, then: T, held_bytes: usize) {
        let bytes = held_bytes + request.as_ref().map_or(0, size);
        self.bytes += bytes;
        self.staged.push((request, bytes, then));
    }

    /// Sends what is staged. Waits while the streams exert backpressure.
    pub(crate) async fn send<F: Future<Output = R>>(&mut self, queue: impl Fn(Message) -> F) {
        self.send_by(|request, _| queue(request)).await;
    }

    /// Like [`Self::send`], if the queue depends on what follows the request.
    pub(crate) async fn send_by<F: Future<Output = R>>(&mut self, queue: impl Fn(Message, &T) -> F) {
        for (request, bytes, then) in self.staged.drain(..) {
            let response = match request {
                Some(request) => Some(queue(request, &then).await),
                None => None,
            };
            self.sent.push_back(Sent { response, outcome: None, bytes, at: clock::monotonic(), then });
        }
    }

    /// Resolves when [`Self::take_done`] has an entry. Cancel safe.
    pub(crate) async fn done(&mut self) {
        poll_fn(|context| self.poll_first(context)).await;
    }

    /// Removes the oldest entry, if it is complete. An entry without a request has no outcome.
    pub(crate) fn take_done(&mut self) -> Option<(Option<R::Output>, T)> {
        if self.poll_first(&mut Context::from_waker(Waker::noop())).is_pending() {
            return None;
        }
        let first = self.sent.pop_front()?;
        self.bytes -= first.bytes;
        Some((first.outcome, first.then))
    }

    /// Ready when [`Self::take_done`] has an entry.
    pub(crate) fn poll_first(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(first) = self.sent.front_mut() else { return Poll::Pending };
        if let Some(response) = &mut first.response {
            first.outcome = Some(ready!(response.poll_unpin(context)));
            first.response = None;
        }
        Poll::Ready(())
    }

    /// When the oldest entry was sent.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.sent.front().map(|first| first.at)
    }

    /// Whether the oldest entry has waited for its response for this long.
    pub(crate) fn is_overdue(&mut self, timeout: Duration) -> bool {
        self.oldest().is_some_and(|sent| sent + timeout <= clock::monotonic())
            && self.done().now_or_never().is_none()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.staged.is_empty() && self.sent.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.staged.len() + self.sent.len() >= ENTRIES_MAX || self.bytes >= BYTES_MAX
    }

    /// Frees the memory of a busy period.
    pub(crate) fn shrink(&mut self) {
        self.staged.shrink_to_fit();
        self.sent.shrink_to_fit();
    }
}

fn size(request: &Message) -> usize {
    request.subject.len() + request.header.len() + request.payload.len()
}
