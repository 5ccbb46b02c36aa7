//! `$JS.API.LEVEE.TIER.STATUS` and `.ADOPT`.

use levee_copies::tiering::control::Control;
use levee_protocol::api::ApiError;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::tiering::TierAdoptRequest;

use crate::api::context::{ApiResult, Context};

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    respond(cx).await
}

pub(super) async fn adopt(cx: &Context<'_>) -> ApiResult {
    let request: TierAdoptRequest = if envelope::is_empty_request(cx.body) {
        TierAdoptRequest::default()
    } else {
        envelope::parse_request(cx.body, Strictness::Strict)?
    };
    control(cx).adopt(request.force).await.map_err(ApiError::tier_adoption_refused)?;
    respond(cx).await
}

async fn respond(cx: &Context<'_>) -> ApiResult {
    let members = cx.jetstream.nodes.meta().read(|meta| meta.nodes().map(|node| node.id).collect());
    Ok(cx.request.endpoint.success(&control(cx).status(members).await))
}

fn control<'a>(cx: &'a Context<'_>) -> Control<'a> {
    let jetstream = &cx.jetstream;
    Control {
        ownership: jetstream.host.tier_ownership(),
        nodes: &jetstream.nodes,
        peers: jetstream.nodes.peers(),
        node: jetstream.nodes.node(),
    }
}
