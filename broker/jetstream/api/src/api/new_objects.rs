//! Keeps the client of an object store from purging the chunks of the object that it has just stored.
//!
//! A client that misses an ack, for example because the leader or its connection was lost, purges the chunks of its upload. If the
//! upload was stored nevertheless, its description has replaced the previous one, and no version would be left.

use levee_broker_core::stream::ObjectChunks;
use levee_meta::unavailable;
use levee_protocol::api::{ApiError, MessageSelector, PurgeRequest};
use levee_protocol::record::Record;
use levee_protocol::time::Nanos;
use levee_replica::stream::LeaderHandle;
use levee_runtime::blocking::run_blocking;

use crate::api::context::Context;
use crate::api::direct_get::look_up;

/// A client that is disconnected buffers its purge, and sends it when the server is back. A later purge is deliberate.
const PROTECTED_FOR: Nanos = Nanos::from_secs(24 * 3600);
/// A description follows its last chunk, so only those of concurrent uploads can lie between them.
const DESCRIPTIONS_MAX: usize = 1024;
const DESCRIBED_WITHIN: Nanos = Nanos::from_secs(60);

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
    let descriptions = format!("$O.{bucket}.M.>");
    let after = |record: &Record| find(MessageSelector::NextFrom(record.seq.next(), &descriptions));
    let names_chunks = |record: &Record| {
        let described = ObjectChunks::described_by(&record.subject, &record.payload);
        described.is_some_and(|described| described.subject == chunks.as_bytes())
    };
    let description = run_blocking(|| {
        let following = std::iter::successors(after(&last), after).take(DESCRIPTIONS_MAX);
        following
            .take_while(|next| next.timestamp.since(last.timestamp) <= DESCRIBED_WITHIN)
            .find(names_chunks)
    });
    let Some(description) = description else { return Ok(()) };

    // A full store refuses the description of a deletion, so only this purge can make room.
    let stream = led.replica.assignment();
    let needed = led.replica.bytes() + description.borrowed().stored_bytes(stream.config.storage);
    if u64::try_from(stream.config.max_bytes).is_ok_and(|max| max > 0 && needed > max) {
        return Ok(());
    }
    Err(ApiError::stream_purge_failed(
        "the object is stored, and these are its chunks: to remove it, delete the object",
    ))
}
