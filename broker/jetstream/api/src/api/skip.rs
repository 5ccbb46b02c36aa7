//! `$JS.API.LEVEE.SKIP.*`: lists or removes the messages of which no replica has a good copy.

use levee_protocol::api::skip::SkipRequest;
use levee_protocol::api::{ApiError, envelope};
use levee_upkeep::repair::skip::skip;

use crate::api::context::{ApiResult, Context};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request: SkipRequest = if envelope::is_empty_request(cx.body) {
        SkipRequest::default()
    } else {
        serde_json::from_slice(cx.body).map_err(ApiError::invalid_json)?
    };
    let name = cx.stream()?;
    let stream = cx.jetstream.nodes.meta().read(|meta| {
        let stream = meta.stream(cx.account, &name).filter(|stream| !stream.restoring);
        stream.cloned().ok_or_else(ApiError::stream_not_found)
    })?;
    Ok(cx.request.endpoint.success(&skip(&cx.jetstream.nodes, &stream, &request.confirmed).await?))
}
