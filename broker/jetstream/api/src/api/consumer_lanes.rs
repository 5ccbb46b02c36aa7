//! `$JS.API.LEVEE.LANES.*`: the largest lanes of a consumer, and why it waits.

use levee_protocol::api::lanes::ConsumerLanes;
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::LeaderHandle;

use crate::api::context::{ApiResult, Context};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let (led, name) = (cx.local_leader()?, cx.consumer()?);
    Ok(cx.request.endpoint.success(&of(&led, &name).await?))
}

/// The lanes of a consumer in one stream or partition.
pub(super) async fn of(led: &LeaderHandle, name: &ConsumerName) -> Result<ConsumerLanes, ApiError> {
    if led.replica.read(|machine, _| machine.consumer(name).is_none()) {
        return Err(ApiError::consumer_not_found());
    }
    led.leader.progress.acks_processed().await;
    let driver = led.leader.driver(name).ok_or_else(ApiError::not_available)?;
    driver.lanes(&led.replica).await.ok_or_else(ApiError::not_available)
}
