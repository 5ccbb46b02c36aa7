//! How long a peer may be silent.

use std::time::Duration;

/// The interval of a link's heartbeats.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A connection without traffic is pinged this often.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(3);
/// Closing a link drops the messages in it, so it takes much longer than replacing a leader.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The times that follow from the node's `failure_timeout`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// After this long without a frame, queue groups pass over the peer's members.
    pub(crate) silent: Duration,
    /// A connection is closed if a ping gets no response for this long.
    pub(crate) ping: Duration,
    /// A link is closed after this long without a frame, even if its connection answers pings.
    pub(crate) idle: Duration,
}

impl Timeouts {
    pub(crate) fn new(failure_timeout: Duration) -> Self {
        let ping = PING_TIMEOUT_MIN.max(2 * failure_timeout);
        Self {
            silent: HEARTBEAT_INTERVAL + failure_timeout,
            ping,
            idle: HEARTBEAT_INTERVAL + PING_INTERVAL + 2 * ping,
        }
    }
}
