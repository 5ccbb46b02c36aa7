//! `$JS.API.CONSUMER.DELETE.*`

use levee_broker_core::stream::Reply;
use levee_protocol::api::response::Done;
use levee_protocol::api::{ApiError, envelope};
use levee_protocol::command::StreamCommand;

use crate::jetstream::api::context::{ApiResult, Context, removal_failed};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    let command = StreamCommand::DeleteConsumer { now: cx.jetstream.clock().now(), name, incarnation: None };
    match led.replica.propose(&command).await {
        Ok(Reply::ConsumerDeleted) => Ok(cx.request.endpoint.success(&Done::OK)),
        Ok(Reply::Rejected(error)) => Err(error),
        Err(error) => Err(removal_failed(&error)),
        Ok(_) => Err(ApiError::not_available()),
    }
}
