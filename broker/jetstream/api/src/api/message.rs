//! `$JS.API.STREAM.MSG.GET.*` and `$JS.API.STREAM.MSG.DELETE.*`: single messages, through the leader.

use levee_broker_core::stream::{ReadFailed, Reply};
use levee_protocol::api::response::{Done, MessageFound};
use levee_protocol::api::{
    ApiError, GetRequest, MessageDeleteRequest, MessageSelector, StoredMessage, envelope,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_raft::Confirmation;
use levee_replica::stream::reads::{LookupFailed, check_not_fenced};
use levee_runtime::blocking::run_blocking;

use crate::api::context::{ApiResult, Context, removal_failed};
use crate::api::direct_get::look_up;
use crate::api::tiered_get::TierWait;
use crate::api::{catch_up, read_queue};

/// Encoding a larger payload takes long enough to delay the other tasks of the thread.
const INLINE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn get(cx: &Context<'_>) -> ApiResult {
    get_with(cx, None).await
}

/// Answers a get that a follower may have forwarded with its confirmation.
pub(super) async fn get_with(cx: &Context<'_>, confirmation: Option<Confirmation>) -> ApiResult {
    let request: GetRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let record = find(cx, request.selector()?, confirmation).await?;
    let mut message = StoredMessage::new(record.seq, record.borrowed());
    if request.no_hdr {
        message.header.clear();
    }
    let is_large = message.payload.len() > INLINE_BYTES_MAX;
    let encode = || cx.request.endpoint.success(&MessageFound { message });
    Ok(if is_large { run_blocking(encode) } else { encode() })
}

/// Reads a message on the confirmed leader, from the object store if need be.
pub(super) async fn find(
    cx: &Context<'_>,
    selector: MessageSelector<'_>,
    confirmation: Option<Confirmation>,
) -> Result<Record, ApiError> {
    let led = cx.local_leader()?;
    if !read_queue::barrier(cx.jetstream, &led, confirmation).await {
        return Err(ApiError::not_available());
    }
    check_not_fenced(&led.replica)?;
    let permits = &cx.jetstream.server.permits().long_reads;
    let (now, mut tier) = (led.replica.now(cx.jetstream.server.clock()), None);
    let found = loop {
        match look_up(permits, &led.replica, &selector, now) {
            Ok(Some(found)) if found.is_expired => {
                if !catch_up::commit_expiry(&led.replica, now).await {
                    return Err(ApiError::not_available());
                }
            }
            Err(LookupFailed::Read(ReadFailed::Tiered(seq))) => {
                let begin = || TierWait::begin(&cx.jetstream.server.permits().tiered_gets);
                let wait = tier.take().map_or_else(begin, Ok).map_err(ApiError::stream_general)?;
                tier.insert(wait).fetch(&led.replica, seq).await.map_err(ApiError::stream_general)?;
            }
            found => break found,
        }
    };
    found
        .map_err(|error| match error {
            // An invalid filter matches no subject.
            LookupFailed::Filter(_) => ApiError::no_message_found(),
            // The dispatcher retries, on another leader if this one steps down.
            LookupFailed::Read(ReadFailed::Repairing(..) | ReadFailed::Rebuilding) => {
                ApiError::not_available()
            }
            LookupFailed::Read(error @ ReadFailed::Lost(..)) => ApiError::messages_lost(error),
            LookupFailed::Read(error) => {
                tracing::error!("stream '{}': {error}", cx.request.stream);
                ApiError::stream_general(error)
            }
        })?
        .map(|found| found.record)
        .ok_or_else(ApiError::no_message_found)
}

pub(super) async fn delete(cx: &Context<'_>) -> ApiResult {
    if envelope::is_empty_request(cx.body) {
        return Err(ApiError::bad_request());
    }
    let request: MessageDeleteRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let led = cx.local_leader()?;
    let (now, seq) = (cx.jetstream.server.clock().now(), Seq(request.seq));
    let command = if request.no_erase {
        StreamCommand::DeleteMessage { now, seq }
    } else {
        StreamCommand::EraseMessage { now, seq }
    };
    match led.replica.commit(&command).await {
        Ok(Reply::Deleted) => Ok(cx.request.endpoint.success(&Done::OK)),
        Ok(Reply::Rejected(error)) => Err(error),
        Err(error) => Err(removal_failed(&error)),
        Ok(_) => Err(ApiError::not_available()),
    }
}
