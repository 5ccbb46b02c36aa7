//! Keeps the client of an object store from purging the chunks of the object that it has just stored.
//!
//! A client that misses an ack, for example because the leader or its connection was lost, purges the chunks of its upload. If the
//! upload was stored nevertheless, its description has replaced the previous one, and no version would be left.

use levee_broker_core::stream::ObjectChunks;
use levee_meta::unavailable;
use levee_protocol::api::{ApiError, MessageSelector, PurgeRequest};
use levee_protocol::time::Nanos;
use levee_replica::stream::LeaderHandle;

use crate::api::context::Context;
use crate::api::direct_get::look_up;

/// A client gives up within seconds. A later purge is deliberate.
const PROTECTED_FOR: Nanos = Nanos::from_secs(60);
/// A description follows its last chunk, so only those of concurrent uploads can lie between them.
const DESCRIPTIONS_MAX: usize = 64;

/// Refuses a purge of the chunks of a new object that the store lists. Messages that cannot be read protect nothing.
pub(super) async fn check_purge(
    cx: &Context<'_>,
    led: &LeaderHandle,
    request: &PurgeRequest,
) -> Result<(), ApiError> {
    let chunks = request.filter.as_str();
    let Some(bucket) = cx.request.stream.strip_prefix("OBJ_") else { return Ok(()) };
    if !ObjectChunks::is_subject(chunks.as_bytes()) || chunks.ends_with(['*', '>']) {
        return Ok(());
    }
    // The description may still be on its way through the log.
    led.leader
        .ingest
        .barrier()
        .await
        .map_err(|error| unavailable::because("awaiting publishes before a purge", error))?;

    let server = &cx.jetstream.server;
    let now = led.replica.now(server.clock());
    let find = |selector: MessageSelector<'_>| {
        Some(look_up(&server.permits().long_reads, &led.replica, &selector, now).ok()??.record)
    };
    let last = find(MessageSelector::Last(chunks));
    let Some(last) = last.filter(|last| now.since(last.timestamp) < PROTECTED_FOR) else { return Ok(()) };
    let (descriptions, mut after) = (format!("$O.{bucket}.M.>"), last.seq);
    for _ in 0..DESCRIPTIONS_MAX {
        let Some(next) = find(MessageSelector::NextFrom(after.next(), &descriptions)) else { break };
        let described = ObjectChunks::described_by(&next.subject, &next.payload);
        if described.is_some_and(|described| described.subject == chunks.as_bytes()) {
            return Err(ApiError::stream_purge_failed(
                "these are the chunks of an object that was stored within the last minute: delete the object instead",
            ));
        }
        after = next.seq;
    }
    Ok(())
}
