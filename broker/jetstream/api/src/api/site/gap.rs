//! Asks a stream for a gap in its sequences, before it is promoted (broker/design/sites.md). Feature level 6.

use levee_protocol::api::endpoints::codec;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::{ApiError, call};
use levee_protocol::command::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;

use crate::api::context::{ApiResult, Context};
use crate::api::site::stream;

/// On the meta leader: if the promotion is to leave a gap, passes that to a stream that is about to be promoted.
pub(super) async fn prepare(cx: &Context<'_>, stream: &str) -> Result<(), ApiError> {
    if codec::leaves_gap(cx.body)? {
        require_level(cx)?;
        cx.jetstream.local_api.call(cx.account, call::site_gap(stream)).await?;
    }
    Ok(())
}

/// On the stream's leader: commits the request.
pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    require_level(cx)?;
    if led.replica.read(|machine, _| machine.level() < FeatureLevel::V6) {
        // The stream is about to adopt the level, and the request is retried.
        return Err(ApiError::not_available());
    }
    let command = StreamCommand::RequestGap { now: led.replica.now(cx.jetstream.server.clock()) };
    led.replica.commit(&command).await.map_err(|error| cx.failed(&error))?;
    stream::respond(cx, &led, &InfoRequest::default())
}

fn require_level(cx: &Context<'_>) -> Result<(), ApiError> {
    cx.jetstream.nodes.meta().read(|meta| meta.require_level("a gap in the sequences", FeatureLevel::V6))
}
