//! Brings a stream's applied state up to date before its leader executes an API request on it (decision 49).
//!
//! Expired messages are removed by the next tick. A request that counts messages would otherwise include them.

use std::time::Duration;

use levee_protocol::api::Endpoint;

use crate::api::context::Context;
use crate::stream::{Led, ticker};

/// After this long a request is executed on the state as it is: a stream whose log is stuck must still be inspected, purged and
/// moved.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when the request may be executed.
pub(super) async fn before(cx: &Context<'_>) {
    let group = cx.jetstream.directory().group(cx.account, cx.request.stream);
    if let Some(led) = group.and_then(|group| cx.jetstream.led(group)) {
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, remove_expired(cx, &led)).await;
    }
}

async fn remove_expired(cx: &Context<'_>, led: &Led) {
    let (replica, clock) = (&led.replica, cx.jetstream.clock());
    match cx.request.endpoint {
        // A key-value watcher waits for as many messages as its new consumer reports pending, so that count must be exact.
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => ticker::remove_expired(replica, clock).await,
        Endpoint::StreamInfo | Endpoint::StreamSnapshot | Endpoint::ConsumerInfo | Endpoint::ConsumerList => {
            ticker::remove_overdue(replica, clock).await;
        }
        _ => {}
    }
}
