//! Asks a stream for a gap in its sequences, before it is promoted (broker/design/sites.md). Feature level 6.

use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::RequestBody;
use levee_protocol::command::entry::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_replica::stream::Replica;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::context::Context;
use crate::api::site::body;

/// A part of the body of `PROMOTE`. As the body of `RECLAIM`, it makes the stream's leader record that and nothing else.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct GapRequest {
    leave_gap: bool,
}

impl RequestBody for GapRequest {
    fn read(document: Value, _unknown: &mut Option<String>) -> Result<Self, serde_json::Error> {
        serde_json::from_value(document)
    }
}

/// Whether the request asks for a gap. Fails if the site cannot leave one.
pub(super) fn is_requested(cx: &Context<'_>) -> Result<bool, ApiError> {
    let GapRequest { leave_gap } = body(cx)?;
    if leave_gap {
        cx.jetstream
            .nodes
            .meta()
            .read(|meta| meta.require_level("a gap in the sequences", FeatureLevel::V6))?;
    }
    Ok(leave_gap)
}

/// On the meta leader: passes the request for a gap, if there is one, to a stream that is about to be promoted.
pub(super) async fn prepare(cx: &Context<'_>, stream: &str) -> Result<(), ApiError> {
    if is_requested(cx)? {
        let (endpoint, request) = ((Endpoint::SiteReclaim, stream), GapRequest { leave_gap: true });
        cx.jetstream.local_api.send::<IgnoredAny>(cx.account, endpoint, &request).await?;
    }
    Ok(())
}

/// On the stream's leader: commits the request.
pub(super) async fn record(cx: &Context<'_>, replica: &Replica) -> Result<(), ApiError> {
    if replica.read(|machine, _| machine.level() < FeatureLevel::V6) {
        // The stream is about to adopt the level, and the request is retried.
        return Err(ApiError::not_available());
    }
    let command = StreamCommand::RequestGap { now: replica.now(cx.jetstream.server.clock()) };
    replica.commit(&command).await.map(drop).map_err(|error| cx.failed(&error))
}
