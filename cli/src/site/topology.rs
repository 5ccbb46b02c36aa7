//! Reads how the streams of one account feed each other.

use futures::StreamExt as _;
use levee_failover::Topology;
use levee_protocol::api::site::{InfoRequest, Replication};

use crate::site::CONCURRENCY;
use crate::site::api::Snapshot;

/// The topology of these streams of the site `at`, whose origins are in the site `origin_site`.
pub(super) async fn read(
    at: &Snapshot,
    origin_site: &str,
    streams: impl Iterator<Item = &Replication>,
) -> Topology {
    let request = InfoRequest { config: true, survey: true, ..InfoRequest::default() };
    let read = async |stream: &Replication| {
        // Asking again for a stream without a leader would hold up a failover.
        let state = if stream.error.is_empty() {
            at.api.info_with(&stream.stream, &request).await.map_err(|error| format!("{error:#}"))
        } else {
            Err(stream.error.clone())
        };
        (stream.stream.clone(), state)
    };
    let states: Vec<_> =
        futures::stream::iter(streams).map(read).buffer_unordered(CONCURRENCY).collect().await;
    Topology::new(origin_site, states, &at.status.triggers)
}
