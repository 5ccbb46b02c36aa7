//! `$JS.API.CONSUMER.UNPIN.*`: the next client that pulls is pinned instead.

use levee_protocol::api::consumer_check::check_group_name;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::response::Unpinned;
use levee_protocol::api::{ApiError, UnpinRequest};

use crate::api::context::{ApiResult, Context};

pub(super) fn handle(cx: &Context<'_>) -> ApiResult {
    if cx.body.is_empty() {
        return Err(ApiError::invalid_json("unexpected end of JSON input"));
    }
    let UnpinRequest { group } = envelope::parse_request(cx.body, Strictness::Lenient)?;
    if group.is_empty() {
        return Err(ApiError::invalid_json("consumer group not specified"));
    }
    check_group_name(&group)?;
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    let knows_group = led.replica.read(|machine, _| {
        machine.consumer(&name).map(|ledger| ledger.config().priority_groups.contains(&group))
    });
    if !knows_group.ok_or_else(ApiError::consumer_not_found)? {
        return Err(ApiError::priority_group_unknown());
    }
    // A new leader has not started all its consumer drivers yet.
    let driver = led.leader.driver(&name).ok_or_else(ApiError::not_available)?;
    driver.unpin(&group);
    // The next leader may have the pin already.
    if led.leader.consumers.is_handing_over() {
        return Err(ApiError::not_available());
    }
    Ok(cx.request.endpoint.success(&Unpinned {}))
}
