//! Returns one settled message to a consumer, or checks what that would do.

use levee_broker_core::stream::Reply;
use levee_protocol::api::consumer_return::{Original, ReturnCheckRequest, ReturnRequest, Returned};
use levee_protocol::api::{ApiError, MessageSelector};
use levee_protocol::record::Record;

use crate::api::context::{ApiResult, Context, non_idempotent_failure};
use crate::api::{consumer_reset, message};

pub(super) async fn handle(cx: &Context<'_>, ReturnRequest(original): ReturnRequest) -> ApiResult {
    let (led, name) = (cx.local_leader()?, cx.consumer()?);
    let _no_reset = cx.jetstream.return_locks.shared(consumer_reset::lock_key(&led, &name)).await;
    let record = find_original(cx, original).await?;
    let now = led.replica.now(cx.jetstream.server.clock());
    let checked =
        led.replica.read(|machine, _| machine.would_return(&name, &record, original.letter_mark, now));
    if let Ok(returned @ Returned { duplicate: true, finished: true }) = checked {
        return Ok(cx.request.endpoint.success(&returned));
    }
    let command = led.replica.read(|machine, _| machine.return_command(&name, &record, now))?;
    let duplicate = match led.replica.commit(&command).await {
        Ok(Reply::Reset { .. }) => false,
        Ok(Reply::None) => true,
        Ok(Reply::Rejected(error)) => return Err(error),
        Ok(_) => return Err(ApiError::not_available()),
        Err(error) => return Err(non_idempotent_failure(&error, "the message may have been returned")),
    };
    Ok(cx.request.endpoint.success(&Returned { duplicate, finished: false }))
}

pub(super) async fn check(cx: &Context<'_>, ReturnCheckRequest(original): ReturnCheckRequest) -> ApiResult {
    let (led, name) = (cx.local_leader()?, cx.consumer()?);
    let record = find_original(cx, original).await?;
    // The time is read under the lock, so it is not before that of anything that the consumer has settled.
    let now = || led.replica.now(cx.jetstream.server.clock());
    let returned =
        led.replica.read(|machine, _| machine.would_return(&name, &record, original.letter_mark, now()))?;
    Ok(cx.request.endpoint.success(&returned))
}

async fn find_original(cx: &Context<'_>, original: Original) -> Result<Record, ApiError> {
    let record = message::find(cx, MessageSelector::Seq(original.only), None).await?;
    if record.timestamp != original.time {
        return Err(ApiError::no_message_found());
    }
    Ok(record)
}
