//! The size limit of a request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::Client;

/// A connection that is lost for a request of this size has another problem.
const PAYLOAD_BYTES_MIN: usize = 128;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Client {
    /// How often the connection has been made.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.nats.statistics().connects.load(Ordering::Relaxed)
    }
}

/// Finds the limit of an account or a user, which the first `INFO` lacks.
///
/// Halves `bytes` until the server no longer closes the connection for a `request` of that size, which must change nothing.
/// `None` if it keeps closing it.
pub async fn largest_payload<F: Future>(
    mut bytes: usize,
    connections: impl Fn() -> u64,
    request: impl Fn(Vec<u8>) -> F,
) -> Option<usize> {
    loop {
        let before = connections();
        let reconnect = async {
            while connections() == before {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = reconnect => {}
            _ = request(vec![0; bytes]) => return Some(bytes),
        }
        bytes /= 2;
        if bytes < PAYLOAD_BYTES_MIN {
            return None;
        }
    }
}

/// How many of the first `items` to send in one request. It halves their number until they fit, and is 0 if the first alone does not.
///
/// `fits` should measure the encoded request, because a sum of the items' sizes misses what the encoding adds.
pub fn fitting_count<T>(items: &[T], fits: impl Fn(&[T]) -> bool) -> usize {
    let mut count = items.len();
    while count > 0 && !fits(&items[..count]) {
        count /= 2;
    }
    count
}
