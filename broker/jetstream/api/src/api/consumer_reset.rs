//! `$JS.API.CONSUMER.RESET.*`: an empty request goes back to the ack floor. A mirror or source also gets the terms of the stream
//! through its consumer.

use levee_broker_core::stream::Reply;
use levee_protocol::api::endpoints::codec;
use levee_protocol::api::response::ConsumerReset;
use levee_protocol::api::site::terms::TermPageRequest;
use levee_protocol::api::{AckPolicy, ApiError};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;

use crate::api::context::{ApiResult, Context, non_idempotent_failure, non_retryable};
use crate::api::{consumer_info, sourcing};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let (request, page) = codec::decode_reset(cx.body)?;
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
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

pub(super) fn earlier_terms(cx: &Context<'_>, TermPageRequest { end }: TermPageRequest) -> ApiResult {
    let led = cx.local_leader()?;
    cx.consumer()?;
    Ok(cx.request.endpoint.success(&sourcing::term_page(&led, end)))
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
