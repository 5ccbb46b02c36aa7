//! `$JS.API.LEVEE.UPGRADE.STATUS` and `$JS.API.LEVEE.UPGRADE.FINALIZE`.

use levee_protocol::api::{ApiError, envelope};

use crate::api::context::{ApiResult, Context};
use crate::upgrade;

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    // Until then this server's copy of the meta state may lack the level or members.
    if !*cx.jetstream.nodes.meta().caught_up().borrow() {
        return Err(ApiError::not_available());
    }
    Ok(cx.request.endpoint.success(&upgrade::status(&cx.jetstream.nodes).await))
}

pub(super) async fn finalize(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    Ok(cx.request.endpoint.success(&upgrade::finalize(&cx.jetstream.nodes).await?))
}
