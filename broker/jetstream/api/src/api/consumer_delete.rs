//! `$JS.API.CONSUMER.DELETE.*`

use std::sync::Arc;

use levee_broker_core::stream::Reply;
use levee_protocol::api::response::Done;
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::LeaderHandle;

use crate::api::context::{ApiResult, Context, removal_failed};
use crate::api::spanning;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    spanning::refuse_part(&led, &name)?;
    let now = cx.jetstream.server.clock().now();
    let command = StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: None };
    match led.replica.commit(&command).await {
        Ok(Reply::ConsumerDeleted) => {
            driver_ended(&led, &name).await;
            Ok(cx.request.endpoint.success(&Done::OK))
        }
        Ok(Reply::Rejected(error)) => Err(error),
        Err(error) => Err(removal_failed(&error)),
        Ok(_) => Err(ApiError::not_available()),
    }
}

/// Returns when the deleted consumer takes no more requests. The proposal resolves when its entry is applied, and the
/// driver ends after that batch of entries.
pub(super) async fn driver_ended(led: &LeaderHandle, name: &ConsumerName) {
    loop {
        let moved = led.leader.moved();
        let is_recreated = || led.replica.read(|machine, _| machine.consumer(name).is_some());
        // A leader that was replaced gets no events.
        let leads = led.replica.leader().is_some_and(|leader| Arc::ptr_eq(&leader, &led.leader));
        if !leads || led.leader.driver(name).is_none() || is_recreated() {
            return;
        }
        moved.await;
    }
}
