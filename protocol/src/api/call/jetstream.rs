//! The calls that nats-server has too.

use serde::Deserialize;

use super::{Call, carried, command, decode, json, typed};
use crate::api::consumer_return::{Original, ReturnCheckRequest, ReturnRequest, Returned};
use crate::api::endpoints::{Endpoint, codec};
use crate::api::lanes::ConsumerLanes;
use crate::api::response::{
    ConsumerList, ConsumerPaused, MessageFound, Purged, ResetDone, RestoreBegun, SnapshotBegun,
    StreamDescribed, StreamList, StreamNames,
};
use crate::api::site::terms::TermPageRequest;
use crate::api::{
    AccountInfo, ConsumerCreateRequest, ConsumerInfo, ConsumerPauseRequest, ConsumerResetRequest, GetRequest,
    MessageDeleteRequest, NamesRequest, PurgeRequest, ResetPosition, RestoreRequest, ServerPeerRequest,
    SnapshotRequest, StepDownRequest, StoredMessage, StreamConfig, StreamInfo, StreamInfoRequest,
};
use crate::time::Timestamp;

/// The account's usage and limits.
#[must_use]
pub fn account_info() -> Call<AccountInfo> {
    typed(Endpoint::AccountInfo, &[], Vec::new())
}

/// Creates a stream. It also succeeds if the stream exists with this configuration.
#[must_use]
pub fn stream_create(config: &StreamConfig) -> Call<StreamInfo> {
    typed(Endpoint::StreamCreate, &[&config.name], json(config))
}

/// Replaces a stream's configuration.
#[must_use]
pub fn stream_update(config: &StreamConfig) -> Call<StreamInfo> {
    typed(Endpoint::StreamUpdate, &[&config.name], json(config))
}

/// Deletes a stream.
#[must_use]
pub fn stream_delete(stream: &str) -> Call<()> {
    command(Endpoint::StreamDelete.target(&[stream]), Vec::new())
}

/// A stream's configuration and state.
#[must_use]
pub fn stream_info(stream: &str) -> Call<StreamInfo> {
    typed(Endpoint::StreamInfo, &[stream], Vec::new())
}

/// Like [`stream_info`], with a page of the stream's subjects, or with its deleted sequences.
#[must_use]
pub fn stream_details(stream: &str, request: &StreamInfoRequest) -> Call<StreamDescribed> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Page {
        total: usize,
        offset: usize,
        limit: usize,
    }
    Call {
        target: Endpoint::StreamInfo.target(&[stream]),
        body: json(request),
        // Two passes, because a flattened field would compile a second decoder of `StreamInfo`.
        decode: |response| {
            let Page { total, offset, limit } = decode::document(response)?;
            Ok(StreamDescribed { total, offset, limit, info: decode::document(response)? })
        },
    }
}

/// A page of the names of the account's streams.
#[must_use]
pub fn stream_names(request: &NamesRequest) -> Call<StreamNames> {
    typed(Endpoint::StreamNames, &[], json(request))
}

/// A page of the account's streams.
#[must_use]
pub fn stream_list(request: &NamesRequest) -> Call<StreamList> {
    typed(Endpoint::StreamList, &[], json(request))
}

/// Removes messages. The response is their number.
#[must_use]
pub fn stream_purge(stream: &str, request: &PurgeRequest) -> Call<u64> {
    Call {
        target: Endpoint::StreamPurge.target(&[stream]),
        body: json(request),
        decode: |response| decode::document(response).map(Purged::purged),
    }
}

/// Starts to send an archive of a stream to the request's deliver subject.
#[must_use]
pub fn stream_snapshot(stream: &str, request: &SnapshotRequest) -> Call<SnapshotBegun> {
    typed(Endpoint::StreamSnapshot, &[stream], json(request))
}

/// Starts a restore. The response names the subject to which the archive goes.
#[must_use]
pub fn stream_restore(request: &RestoreRequest) -> Call<RestoreBegun> {
    typed(Endpoint::StreamRestore, &[&request.config.name], json(request))
}

/// Decodes the response to the empty chunk that ends a restore.
pub fn restored(response: &[u8]) -> Result<StreamInfo, decode::ResponseError> {
    decode::check(response)?;
    decode::document(response)
}

/// Transfers a stream's leadership.
#[must_use]
pub fn stream_step_down(stream: &str, request: &StepDownRequest) -> Call<()> {
    command(Endpoint::StreamStepDown.target(&[stream]), json(request))
}

/// Reads one message from the stream's leader.
#[must_use]
pub fn message_get(stream: &str, request: &GetRequest) -> Call<StoredMessage> {
    Call {
        target: Endpoint::MessageGet.target(&[stream]),
        body: json(request),
        decode: |response| decode::document(response).map(|found: MessageFound| found.message),
    }
}

/// Deletes one message.
#[must_use]
pub fn message_delete(stream: &str, request: &MessageDeleteRequest) -> Call<()> {
    command(Endpoint::MessageDelete.target(&[stream]), json(request))
}

/// Creates or updates a consumer. The subject has the consumer's name, if it has one, and no filter.
#[must_use]
pub fn consumer_create(request: &ConsumerCreateRequest) -> Call<ConsumerInfo> {
    create_consumer(request, "")
}

/// Like [`consumer_create`], with the single filter of a named consumer in the subject, where permissions and exports can
/// restrict it.
#[must_use]
pub fn consumer_create_filtered(request: &ConsumerCreateRequest) -> Call<ConsumerInfo> {
    create_consumer(request, &request.config.filter_subject)
}

fn create_consumer(request: &ConsumerCreateRequest, filter: &str) -> Call<ConsumerInfo> {
    let config = &request.config;
    let name = if config.name.is_empty() { &config.durable_name } else { &config.name };
    let arguments = [request.stream_name.as_str(), name.as_str(), filter];
    let given = 1 + arguments[1..].iter().take_while(|argument| !argument.is_empty()).count();
    typed(Endpoint::ConsumerCreate, &arguments[..given], json(request))
}

/// A consumer's configuration and state.
#[must_use]
pub fn consumer_info(stream: &str, consumer: &str) -> Call<ConsumerInfo> {
    typed(Endpoint::ConsumerInfo, &[stream, consumer], Vec::new())
}

/// A consumer's largest lanes, and why it waits. Only Levee has this request.
#[must_use]
pub fn consumer_lanes(stream: &str, consumer: &str) -> Call<ConsumerLanes> {
    typed(Endpoint::ConsumerLanes, &[stream, consumer], Vec::new())
}

/// Deletes a consumer.
#[must_use]
pub fn consumer_delete(stream: &str, consumer: &str) -> Call<()> {
    command(Endpoint::ConsumerDelete.target(&[stream, consumer]), Vec::new())
}

/// A page of a stream's consumers.
#[must_use]
pub fn consumer_list(stream: &str, request: &NamesRequest) -> Call<ConsumerList> {
    typed(Endpoint::ConsumerList, &[stream], json(request))
}

/// Pauses a consumer until a time, or resumes it.
#[must_use]
pub fn consumer_pause(stream: &str, consumer: &str, until: Option<Timestamp>) -> Call<ConsumerPaused> {
    typed(Endpoint::ConsumerPause, &[stream, consumer], json(&ConsumerPauseRequest { pause_until: until }))
}

/// Makes a consumer continue at a sequence, or for 0 after its ack floor.
#[must_use]
pub fn consumer_reset(stream: &str, consumer: &str, seq: u64) -> Call<ConsumerInfo> {
    let body = if seq == 0 { Vec::new() } else { json(&ConsumerResetRequest { seq }) };
    typed(Endpoint::ConsumerReset, &[stream, consumer], body)
}

/// Makes a consumer continue at a time, or at a sequence within its stream. Only Levee has this request.
#[must_use]
pub fn consumer_reset_to(stream: &str, consumer: &str, position: ResetPosition) -> Call<ResetDone> {
    typed(Endpoint::ConsumerReset, &[stream, consumer], codec::encode_reset_position(position))
}

/// Like [`consumer_reset`] to the ack floor. Levee adds the stream's latest terms to the response.
#[must_use]
pub fn consumer_reset_with_terms(stream: &str, consumer: &str) -> Call<ConsumerInfo> {
    typed(Endpoint::ConsumerReset, &[stream, consumer], codec::encode_reset_with_terms())
}

/// An earlier page of the stream's terms, in the consumer's metadata. Only Levee has this request.
#[must_use]
pub fn consumer_terms(stream: &str, consumer: &str, end: u64) -> Call<ConsumerInfo> {
    carried(&[stream, consumer], &TermPageRequest { end })
}

/// Returns one settled message to a consumer. Only Levee has this request.
#[must_use]
pub fn consumer_return(stream: &str, consumer: &str, original: Original) -> Call<Returned> {
    carried(&[stream, consumer], &ReturnRequest(original))
}

/// Asks what [`consumer_return`] would respond.
#[must_use]
pub fn consumer_return_check(stream: &str, consumer: &str, original: Original) -> Call<Returned> {
    carried(&[stream, consumer], &ReturnCheckRequest(original))
}

/// Transfers the meta group's leadership.
#[must_use]
pub fn meta_step_down(request: &StepDownRequest) -> Call<()> {
    command(Endpoint::MetaStepDown.target(&[]), json(request))
}

/// Moves all replicas off a server.
#[must_use]
pub fn server_evacuate(request: &ServerPeerRequest) -> Call<()> {
    command(Endpoint::ServerEvacuate.target(&[]), json(request))
}

/// Removes a server from the cluster.
#[must_use]
pub fn server_remove(request: &ServerPeerRequest) -> Call<()> {
    command(Endpoint::ServerRemove.target(&[]), json(request))
}
