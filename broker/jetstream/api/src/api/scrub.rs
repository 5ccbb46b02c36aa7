//! `$JS.API.LEVEE.SCRUB.START`, `.STOP` and `.STATUS`.

use levee_protocol::api::ApiError;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::scrub::ScrubRequest;
use levee_upkeep::scrub::control::{self, Command};

use crate::api::context::{ApiResult, Context};

pub(super) async fn start(cx: &Context<'_>) -> ApiResult {
    let request: ScrubRequest = if envelope::is_empty_request(cx.body) {
        ScrubRequest::default()
    } else {
        envelope::parse_request(cx.body, Strictness::Strict)?
    };
    Ok(cx.request.endpoint.success(&control::start(&cx.jetstream.server, &request).await?))
}

pub(super) async fn stop(cx: &Context<'_>) -> ApiResult {
    send_to_all(cx, Command::Stop).await
}

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    send_to_all(cx, Command::Status).await
}

async fn send_to_all(cx: &Context<'_>, command: Command) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    Ok(cx.request.endpoint.success(&control::send_to_all(&cx.jetstream.server, &command).await))
}
