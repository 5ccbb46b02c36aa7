//! Lets a request see the plain publishes that its connection has sent before it (broker/design/reads.md).
//!
//! A publish without a reply subject takes effect at its commit, and its client has no ack to wait for. So the request waits at the
//! client's server, whose forwarder gets a receipt for each batch wherever the stream is led.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, join_all};
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_router::{ClientInfo, Inbound};
use levee_runtime::{clock, tasks};
use tokio::sync::oneshot;

use crate::JetStream;
use crate::api::{RequestLimiter, stream_request};

/// After this long a request goes on, because a stream whose log is stuck must still be inspected. Clients wait five seconds.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Completes when a request that arrives now may be routed. `None` means at once.
pub(super) fn wait(
    jetstream: &JetStream,
    from: &ClientInfo,
    request: &Request<'_>,
) -> Option<BoxFuture<'static, ()>> {
    if !depends_on_messages(request.endpoint) {
        return None;
    }
    let directory = jetstream.server.directory();
    let settled = |group| jetstream.host.forwarder().plain_publishes_settled(group, from.cid);
    let waits: Vec<_> = match directory.group(&from.account, request.stream) {
        Some(group) => vec![settled(group)?],
        None => {
            let partitions = directory.partitions(&from.account, request.stream)?;
            partitions.groups.iter().flatten().copied().filter_map(settled).collect()
        }
    };
    if waits.is_empty() {
        return None;
    }
    Some(tokio::time::timeout_at(clock::monotonic() + WAIT_MAX, join_all(waits)).map(drop).boxed())
}

fn depends_on_messages(endpoint: Endpoint) -> bool {
    matches!(
        endpoint,
        Endpoint::StreamInfo
            | Endpoint::StreamPurge
            | Endpoint::StreamSnapshot
            | Endpoint::DirectGet
            | Endpoint::MessageGet
            | Endpoint::MessageDelete
            | Endpoint::ConsumerCreate
            | Endpoint::ConsumerDurableCreate
            | Endpoint::ConsumerInfo
    )
}

/// Routes the direct gets of one chunk in order, each after its wait. If too many gets wait on this server, the client may
/// continue only when the returned future has completed.
pub(super) fn route_gets(
    jetstream: &Arc<JetStream>,
    limiter: &RequestLimiter,
    from: &Arc<ClientInfo>,
    gets: Inbound,
    waits: Vec<BoxFuture<'static, ()>>,
) -> Option<BoxFuture<'static, ()>> {
    let places = limiter.try_delay_gets(waits.len());
    let (routing, routed) = oneshot::channel::<()>();
    let backpressure = places.is_none().then(|| routed.map(drop).boxed());
    let (jetstream, from, gets) = (Arc::clone(jetstream), Arc::clone(from), gets.compacted());
    tasks::spawn("direct gets that wait for publishes", async move {
        for (item, wait) in gets.items.iter().zip(waits) {
            wait.await;
            stream_request(&jetstream, &from.account, &gets, item, None, Some(&*from));
        }
        drop((places, routing));
    });
    backpressure
}
