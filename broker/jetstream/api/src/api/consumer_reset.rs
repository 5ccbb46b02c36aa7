//! `$JS.API.CONSUMER.RESET.*`: an empty request goes back to the ack floor. A mirror or source also gets the terms of the stream
//! through its consumer.
//!
//! As in nats-server, a plain sequence may be beyond the stream's end. A [`ResetPosition`] is what people type, so it is checked.

use levee_broker_core::stream::Reply;
use levee_protocol::api::endpoints::codec;
use levee_protocol::api::response::ConsumerReset;
use levee_protocol::api::site::terms::TermPageRequest;
use levee_protocol::api::{AckPolicy, ApiError, ConsumerConfig, DeliverPolicy, ResetPosition};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;
use levee_replica::stream::LeaderHandle;

use crate::api::context::{ApiResult, Context, non_idempotent_failure, non_retryable};
use crate::api::{consumer_info, sourcing};
use crate::request_locks::LockKey;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let position = codec::decode_reset_position(cx.body)?;
    let (request, page) = if position.is_some() { Default::default() } else { codec::decode_reset(cx.body)? };
    let led = cx.local_leader()?;
    let name = cx.consumer()?;
    let _alone = cx.jetstream.return_locks.exclusive(lock_key(&led, &name)).await;
    let now = cx.jetstream.server.clock().now();
    let seq = match position {
        Some(position) => {
            let config = led.replica.read(|machine, _| Some(machine.consumer(&name)?.config().clone()));
            check(&config.ok_or_else(ApiError::consumer_not_found)?, position, now)?;
            resolve(&led, &name, position)?
        }
        None => Seq(request.seq),
    };
    let command = StreamCommand::ResetConsumer { now, name: name.clone(), seq };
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

/// A reset holds this lock until it is applied, and returns share it. A rewind would otherwise forget a message that is returned after
/// it has chosen its sequence.
pub(super) fn lock_key(led: &LeaderHandle, name: &ConsumerName) -> LockKey {
    let assignment = led.replica.assignment();
    (assignment.account.clone(), assignment.config.name.clone(), Some(name.clone()))
}

/// Refuses a position for the reasons that are the same in all partitions.
pub(super) fn check(
    config: &ConsumerConfig,
    position: ResetPosition,
    now: Timestamp,
) -> Result<(), ApiError> {
    let refusal = match (config.deliver_policy, position, config.opt_start_time) {
        (DeliverPolicy::Last | DeliverPolicy::LastPerSubject | DeliverPolicy::New, ..) => {
            "the consumer's deliver policy allows no reset to a time or a sequence; create a consumer that starts there"
                .to_owned()
        }
        (_, ResetPosition::Time(time), _) if time > now => {
            format!("{time} is in the future; the server's time is {now}")
        }
        (_, ResetPosition::Time(time), Some(start)) if time < start => {
            format!("{time} is before the consumer's start, {start}")
        }
        _ => return Ok(()),
    };
    Err(ApiError::invalid_reset(refusal))
}

/// The sequence of a position in one stream or partition. That after the last message is valid, and skips the backlog.
pub(super) fn resolve(
    led: &LeaderHandle,
    name: &ConsumerName,
    position: ResetPosition,
) -> Result<Seq, ApiError> {
    led.replica.try_read_messages(|machine, view| {
        let ledger = machine.consumer(name).ok_or_else(ApiError::consumer_not_found)?;
        let config = ledger.config();
        let since = |time| machine.first_since(time, view).map_err(ApiError::stream_general);
        let start = config.opt_start_time.map_or(Ok(Seq(config.opt_start_seq)), since)?;
        let (first, end) = (machine.first_seq().max(Seq(1)), machine.last_seq().next());
        let seq = match position {
            ResetPosition::Sequence(seq) => Seq(seq).max(first),
            // The consumer may lag behind that time, perhaps in one partition only, and a rewind must skip nothing.
            // The ack floor would not do: it passes exhausted messages, which an interest stream would then remove.
            ResetPosition::Time(time) => since(time)?.min(ledger.first_needed().max(first).max(start)),
        };
        let cause = if seq > end {
            "beyond the stream's end"
        } else if seq < start {
            "before the consumer's start"
        } else {
            return Ok(seq);
        };
        let (seq, low, high) = (seq.0, first.max(start).0, end.0);
        Err(ApiError::invalid_reset(if low <= high {
            format!("sequence {seq} is {cause}; the valid range is {low} to {high}")
        } else {
            format!("the consumer starts at sequence {low}, which the stream has not reached")
        }))
    })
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
