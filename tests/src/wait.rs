//! Polling for a condition, with a timeout error that names it.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

/// The timeout for operations that normally take a second or two. It is long because test machines are small
/// and busy, and a wait ends as soon as its condition holds.
pub const PATIENCE: Duration = Duration::from_secs(45);

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(20);

/// Polls `condition` until it returns a value. An error counts as "not yet" and is reported on timeout.
///
/// # Errors
/// When `limit` has passed, with `what` and the last error.
pub async fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let begin = Instant::now();
    let mut last = anyhow!("the condition did not hold");
    while begin.elapsed() < limit {
        let left = limit.saturating_sub(begin.elapsed()).max(PAUSE);
        match tokio::time::timeout(left, condition()).await {
            Ok(Ok(Some(value))) => return Ok(value),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => last = error,
            Err(_) => last = last.context(format!("the last attempt was cut off after {left:?}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(last.context(format!("waited {limit:?} for: {what}")))
}
