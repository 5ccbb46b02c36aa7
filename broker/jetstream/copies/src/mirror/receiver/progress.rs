//! Reports a reader that may be behind and gets nothing, although no request has been refused (broker/design/mirrors.md).

use std::time::Duration;

use levee_broker_core::mirror::Hindrance;
use levee_protocol::api::ApiError;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_runtime::clock;
use tokio::time::Instant;

use super::{NotStored, Receiver, Stored};

/// Longer than an election, and than a round trip on a thin link.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a fetch that has not returned is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a reader has been stuck, and the likely cause.
pub(super) struct Progress {
    /// When it last stored messages, was known to be current, or had another error to show.
    advanced_at: Instant,
    responded_at: Instant,
    /// That of the last response.
    hindrance: Option<Hindrance>,
    stall: Option<Stall>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Stall {
    Unanswered,
    Hindered(Hindrance),
}

impl Progress {
    pub(super) const fn new(now: Instant) -> Self {
        Self { advanced_at: now, responded_at: now, hindrance: None, stall: None }
    }

    fn on_response(&mut self, hindrance: Option<Hindrance>, now: Instant) {
        (self.responded_at, self.hindrance) = (now, hindrance);
        if hindrance.is_none() {
            self.advanced_at = now;
        }
    }

    /// Updates the stall, and returns whether one has begun.
    fn check(&mut self, now: Instant) -> bool {
        // A reader attaches again and again while it is hindered, so one failure does not replace that cause.
        let stall = if now - self.responded_at >= STALL_TIMEOUT {
            Some(Stall::Unanswered)
        } else {
            self.hindrance.filter(|_| now - self.advanced_at >= STALL_TIMEOUT).map(Stall::Hindered)
        };
        std::mem::replace(&mut self.stall, stall).is_none() && stall.is_some()
    }
}

impl Stall {
    fn error(self) -> ApiError {
        match self {
            Self::Unanswered => ApiError::stream_general(
                "the origin does not respond: check that it has a leader, and that this stream's leader can reach that server",
            ),
            Self::Hindered(Hindrance::Silence) => ApiError::stream_general(
                "nothing arrives on the deliver subject: check that imports and the permissions of leaf links let it pass",
            ),
            Self::Hindered(Hindrance::FlowControl) => ApiError::source_stalled_on_flow_control(
                "export and import the service $JS.FC.>, and let it pass leaf links",
            ),
            Self::Hindered(Hindrance::Withheld) => ApiError::stream_general(
                "the origin's consumer has messages, but delivers none: check whether it is paused, and the origin's log",
            ),
        }
    }
}

impl Receiver {
    /// The error of a reader that has been stuck for too long.
    pub(super) fn stall(&self) -> Option<ApiError> {
        self.progress.lock().stall.map(Stall::error)
    }

    /// Records what a response has achieved, and logs the beginning of a stall.
    pub(super) fn judge(&self, answer: &FetchAnswer, stored: &Result<Stored, NotStored>) {
        let now = clock::monotonic();
        let mut progress = self.progress.lock();
        match stored {
            Ok(Stored::All) if answer.seqs.is_empty() => {
                let hindrance =
                    self.host.upgrade().and_then(|host| self.link.hindrance(host.server.clock().now()));
                progress.on_response(hindrance, now);
            }
            Ok(_) | Err(NotStored(Some(_))) => progress.on_response(None, now),
            Err(NotStored(None)) => {}
        }
        let has_begun = progress.check(now);
        drop(progress);
        if has_begun && let Some(error) = self.stall() {
            self.warn_of_failure(&error);
        }
    }

    /// Fetches, and logs the link's error if the response is overdue. Such a fetch has no time limit.
    pub(super) async fn fetch(&self, request: FetchRequest) -> FetchAnswer {
        let mut answer = self.link.fetch(request);
        loop {
            if let Ok(answer) = tokio::time::timeout(CHECK_INTERVAL, &mut answer).await {
                return answer;
            }
            if let Some(error) = self.link.stall(self.mirrors()) {
                self.warn_of_failure(&error);
                return answer.await;
            }
        }
    }
}
