//! `$JS.API.CONSUMER.PAUSE.*`: an empty request resumes.

use levee_broker_core::stream::Reply;
use levee_protocol::api::response::ConsumerPaused;
use levee_protocol::api::{ApiError, ConsumerPauseRequest, envelope};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::{Nanos, Timestamp};
use levee_replica::stream::LeaderHandle;

use crate::api::context::{ApiResult, Context};
use crate::api::spanning;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request: ConsumerPauseRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    spanning::refuse_part(&led, &name)?;
    pause(cx, &led, &name, &request).await
}

pub(super) async fn pause(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    request: &ConsumerPauseRequest,
) -> ApiResult {
    let now = cx.jetstream.server.clock().now();
    let until = request.pause_until.unwrap_or(Timestamp::ZERO);
    // The consumer uses the stream's clock, which may be ahead of the client's.
    let command =
        StreamCommand::PauseConsumer { now, name: name.clone(), until: led.leader.clock().at(until) };
    let decided = led.replica.commit(&command).await;
    // The driver must observe the pause before the response reports it.
    if let Some(driver) = led.leader.driver(name) {
        driver.apply_config(&led.replica);
    }
    match decided {
        Ok(Reply::Paused { until: kept }) if kept > now => Ok(cx.request.endpoint.success(&ConsumerPaused {
            paused: true,
            pause_until: until,
            pause_remaining: until.since(now),
        })),
        // Echoes the requested time, although it has passed.
        Ok(Reply::Paused { .. }) => {
            let pause_remaining = Nanos::ZERO;
            Ok(cx.request.endpoint.success(&ConsumerPaused {
                paused: false,
                pause_until: until,
                pause_remaining,
            }))
        }
        Ok(Reply::Rejected(error)) => Err(error),
        Ok(_) => Err(ApiError::not_available()),
        Err(error) => Err(cx.failed(&error)),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::endpoints::Endpoint;
    use levee_protocol::ids::{AccountName, ConsumerName};
    use levee_protocol::time::Nanos;
    use serde_json::{Value, json};

    use crate::api::tests::{ask, leading};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_consumer_is_paused_when_the_answer_says_so() {
        let jetstream = leading().await;
        let create =
            json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit" } });
        ask(&jetstream, Endpoint::ConsumerCreate, &create.to_string()).await.unwrap();
        let group = jetstream.server.directory().group(&AccountName::global(), "S").unwrap();
        let led = jetstream.host.local_leader(group).unwrap();
        let driver = led.leader.driver(&ConsumerName::parse("C").unwrap()).unwrap();
        driver.stop_task();

        let pause = r#"{"pause_until":"2100-01-01T00:00:00Z"}"#;
        ask(&jetstream, Endpoint::ConsumerPause, pause).await.unwrap();

        assert!(driver.is_up_to_date(&led.replica));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_pause_lasts_until_the_time_that_was_named_also_if_the_streams_clock_is_past_it() {
        let jetstream = leading().await;
        let create = json!({ "stream_name": "S", "config": { "durable_name": "C" } });
        ask(&jetstream, Endpoint::ConsumerCreate, &create.to_string()).await.unwrap();
        let group = jetstream.server.directory().group(&AccountName::global(), "S").unwrap();
        let led = jetstream.host.local_leader(group).unwrap();
        let (now, hour) = (jetstream.server.clock().now(), 3600);
        let stream_now = led.leader.clock().now_after(now.plus(Nanos::from_secs(5 * hour)));
        let until = now.plus(Nanos::from_secs(hour)).to_string();
        let pause = json!({ "pause_until": until }).to_string();

        let answer = ask(&jetstream, Endpoint::ConsumerPause, &pause).await;

        let answer: Value = serde_json::from_slice(&answer.unwrap()).unwrap();
        assert_eq!((&answer["paused"], &answer["pause_until"]), (&json!(true), &json!(until)));
        let name = ConsumerName::parse("C").unwrap();
        let left =
            led.replica.read(|machine, _| machine.consumer(&name).unwrap().pause_remaining(stream_now));
        assert!((Nanos::from_secs(3200)..Nanos::from_secs(3300)).contains(&left), "a tenth less: {left:?}");
    }
}
