//! Asks a stream for a gap in its sequences, before it is promoted (broker/design/sites.md).

use levee_protocol::api::endpoints::codec;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::{ApiError, call};
use levee_protocol::command::StreamCommand;

use crate::api::context::{ApiResult, Context};
use crate::api::site::stream;

/// On the meta leader: if the promotion is to leave a gap, passes that to a stream that is about to be promoted.
pub(super) async fn prepare(cx: &Context<'_>, stream: &str) -> Result<(), ApiError> {
    if codec::leaves_gap(cx.body)? {
        cx.jetstream.local_api.call(cx.account, call::site_gap(stream)).await?;
    }
    Ok(())
}

/// On the stream's leader: commits the request.
pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    let command = StreamCommand::RequestGap { now: led.replica.now(cx.jetstream.server.clock()) };
    led.replica.commit(&command).await.map_err(|error| cx.failed(&error))?;
    stream::respond(cx, &led, &InfoRequest::default())
}
