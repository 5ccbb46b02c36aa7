//! `$JS.API.CONSUMER.RESET.*`: an empty request goes back to the ack floor. Other forms return one message, or check that.

use levee_broker_core::mirror::terms;
use levee_broker_core::stream::Reply;
use levee_protocol::api::consumer_return::{CheckRequest, Original, ReturnRequest, Returned};
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::response::ConsumerReset;
use levee_protocol::api::{AckPolicy, ApiError, ConsumerResetRequest, MessageSelector};
use levee_protocol::command::entry::StreamCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;

use crate::api::context::{ApiResult, Context, non_idempotent_failure, non_retryable};
use crate::api::{consumer_info, message, sourcing};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    if let Ok(ReturnRequest { seq }) = serde_json::from_slice(cx.body) {
        return return_one(cx, seq).await;
    }
    if let Ok(CheckRequest { seq }) = serde_json::from_slice(cx.body) {
        return check_return(cx, seq.check).await;
    }
    let request: ConsumerResetRequest = envelope::parse_request(cx.body, Strictness::Lenient)?;
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    let body: serde_json::Value = serde_json::from_slice(cx.body).unwrap_or_default();
    let page = body[terms::PAGE_KEY].as_u64();
    if let Some(info) = sourcing::earlier_terms(&led, page) {
        return Ok(cx.request.endpoint.success(&info));
    }
    let now = cx.jetstream.server.clock().now();
    let command = StreamCommand::ResetConsumer { now, name: name.clone(), seq: Seq(request.seq) };
    let reset_seq = match led.replica.commit(&command).await {
        Ok(Reply::Reset { seq }) => seq,
        Ok(Reply::Rejected(error)) => return Err(error),
        Ok(_) => return Err(ApiError::not_available()),
        Err(error) => return Err(non_idempotent_failure(&error, "it may have been reset")),
    };
    // Not retried: a second reset would redeliver what was delivered since.
    let mut info = consumer_info::of(cx.jetstream, &led, &name)
        .ok_or_else(|| non_retryable("the consumer was reset, but its state is not available now"))?;
    info.config = info.config.map(|config| config.shown());
    if let Some(config) = info.config.as_mut().filter(|config| config.ack_policy == AckPolicy::FlowControl) {
        sourcing::show_origin(config, &led, page);
    }
    Ok(cx.request.endpoint.success(&ConsumerReset { info, reset_seq }))
}

async fn return_one(cx: &Context<'_>, original: Original) -> ApiResult {
    let (led, name) = (cx.local_leader()?, cx.consumer()?);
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

async fn check_return(cx: &Context<'_>, original: Original) -> ApiResult {
    let (led, name) = (cx.local_leader()?, cx.consumer()?);
    let record = find_original(cx, original).await?;
    // The time is read under the lock, so it is not before that of anything that the consumer has settled.
    let now = || led.replica.now(cx.jetstream.server.clock());
    let returned =
        led.replica.read(|machine, _| machine.would_return(&name, &record, original.letter_mark, now()))?;
    Ok(cx.request.endpoint.success(&returned))
}

async fn find_original(cx: &Context<'_>, original: Original) -> Result<Record, ApiError> {
    cx.jetstream
        .nodes
        .meta()
        .read(|meta| meta.require_level("returning a message to one consumer", FeatureLevel::V5))?;
    let record = message::find(cx, MessageSelector::Seq(original.only)).await?;
    if record.timestamp != original.time {
        return Err(ApiError::no_message_found());
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::endpoints::Endpoint;
    use serde_json::json;

    use super::*;
    use crate::api::tests::{ask, leading};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_reset_is_not_repeated_when_the_consumer_info_is_unavailable() {
        let jetstream = leading().await;
        let create =
            json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit" } });
        ask(&jetstream, Endpoint::ConsumerCreate, &create.to_string()).await.unwrap();
        for leader in jetstream.host.replicas().all().iter().filter_map(|replica| replica.leader()) {
            leader.stop_consumers();
        }

        let answer = ask(&jetstream, Endpoint::ConsumerReset, "").await;

        assert_eq!(answer, Err(non_retryable("the consumer was reset, but its state is not available now")));
    }
}
