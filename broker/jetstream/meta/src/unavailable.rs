//! Turns a failure into "JetStream system temporarily unavailable", and logs the cause that this error omits.
//!
//! The error itself cannot carry the cause: released servers retry a peer's error only if its description is unchanged. Most
//! of these failures are retried and end with an election, so they are not warnings.

use std::fmt::Display;
use std::panic::Location;
use std::sync::LazyLock;

use levee_cluster::CallError;
use levee_protocol::api::ApiError;
use levee_raft::ProposeError;
use levee_runtime::log_limiter::LogLimiter;

const UNKNOWN: &str = " and may have taken effect";

/// By caller and outcome, so that many refusals do not hide one unknown outcome.
static LOGGED: LazyLock<LogLimiter<(&Location<'static>, &str)>> = LazyLock::new(LogLimiter::default);

/// The failure of an operation that changes state.
pub trait Failure: Display {
    /// Whether the change may have been made, or may still be. If not, even one that is not idempotent can be retried.
    fn is_outcome_unknown(&self) -> bool;
}

impl Failure for ProposeError {
    fn is_outcome_unknown(&self) -> bool {
        self.may_be_committed()
    }
}

impl Failure for CallError {
    fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Lost | Self::Timeout | Self::Malformed(_) => true,
            Self::Gone | Self::Busy | Self::NoHandler => false,
        }
    }
}

/// The error for a failed proposal or RPC that the caller retries. The log says whether it may have taken effect.
#[track_caller]
#[must_use]
pub fn failed(attempted: impl Display, failure: &impl Failure) -> ApiError {
    let outcome = if failure.is_outcome_unknown() { UNKNOWN } else { " without effect" };
    log(&attempted, outcome, failure);
    ApiError::not_available()
}

/// The error for any other failure, such as that of a read or a wait.
#[track_caller]
#[must_use]
pub fn because(attempted: impl Display, cause: impl Display) -> ApiError {
    log(&attempted, "", &cause);
    ApiError::not_available()
}

/// The error that tells a client that its request may have taken effect. It has the same code, so clients retry it as well.
#[must_use]
pub fn outcome_unknown() -> ApiError {
    let mut error = ApiError::not_available();
    error.description.push_str("; the request may have taken effect");
    error
}

/// [`outcome_unknown`], with its cause in the log.
#[track_caller]
pub(crate) fn outcome_unknown_because(attempted: impl Display, cause: impl Display) -> ApiError {
    log(&attempted, UNKNOWN, &cause);
    outcome_unknown()
}

#[track_caller]
fn log(attempted: &dyn Display, outcome: &'static str, cause: &dyn Display) {
    match LOGGED.admit((Location::caller(), outcome)) {
        None => tracing::debug!("{attempted} failed{outcome}: {cause}"),
        Some(0) => tracing::info!("{attempted} failed{outcome}: {cause}"),
        Some(more) => tracing::info!("{attempted} failed{outcome}: {cause} (after {more} similar failures)"),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Arc;
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Log(Mutex<Vec<u8>>);

    impl Write for &Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_caller_and_outcome_is_logged_once_in_an_interval_and_the_error_is_the_released_one() {
        let log = Arc::new(Log::default());
        let format = tracing_subscriber::fmt().without_time().with_level(false).with_target(false);
        let _guard = tracing::subscriber::set_default(format.with_writer(Arc::clone(&log)).finish());
        let propose = |error| assert_eq!(failed("a create", &error), ApiError::not_available());

        (0..100).for_each(|_| propose(ProposeError::NoSpace));
        propose(ProposeError::Stopped);
        assert_eq!(failed("a call", &CallError::Lost), ApiError::not_available());
        assert_eq!(because("a read", "no quorum"), ApiError::not_available());
        tokio::time::sleep(Duration::from_secs(10)).await;
        propose(ProposeError::Full);

        assert_eq!(
            String::from_utf8_lossy(&log.0.lock()),
            "a create failed without effect: the disk is nearly full\n\
             a create failed and may have taken effect: the group stopped on this server\n\
             a call failed and may have taken effect: the peer was lost before it answered\n\
             a read failed: no quorum\n\
             a create failed without effect: the group's proposal queue is full (after 99 similar failures)\n"
        );
    }
}
