//! `/redrive`: returns dead letters to their consumers or their original subjects, and deletes them.
//!
//! It follows [`levee_stream_handle::redrive`], as `levee redrive` does.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use http::StatusCode;
use levee_gateway::over_nats::Management;
use levee_gateway::{Client, Problem};
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{MessageDeleteRequest, MessageSelector, StreamConfig, call};
use levee_protocol::ids::{Seq, StreamName};
use levee_runtime::clock;
use levee_stream_handle::Message;
use levee_stream_handle::redrive::{
    COPY_IS_GONE, DeadLetter, STILL_WITH_TRIGGER, Skip, Unfinished, expected_streams, may_remove_unfinished,
    message_id, skip_after_return,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::publish::store;
use crate::access::Actor;
use crate::console::Console;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 16 << 10;
/// How long one request waits for workers to finish the returned jobs.
const WORKER_PATIENCE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Letters {
    stream: StreamName,
    seqs: Vec<u64>,
    #[serde(default)]
    to: Destination,
}

#[derive(Clone, Copy, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Destination {
    #[default]
    Subject,
    FailedConsumer,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case", tag = "outcome", content = "reason")]
enum Outcome {
    Redriven,
    Duplicate,
    /// The letter stays, for a reason of its own.
    Skipped(String),
    /// The letters after it were not tried.
    Failed(String),
}

/// What was done with one dead letter.
struct Handled {
    outcome: Outcome,
    /// Set if the letter must stay until a worker has finished the job.
    check: Option<Call<Returned>>,
    /// Whether a trigger's letter went to all readers of its bus, because the original could not be returned.
    is_on_bus: bool,
}

impl From<Outcome> for Handled {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, check: None, is_on_bus: false }
    }
}

pub(crate) async fn post(
    State(console): State<Arc<Console>>,
    actor: Actor,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let Letters { stream, seqs, to } = input::json(body, BODY_BYTES_MAX).await?;
    if seqs.len() > LIMIT_MAX {
        return Err(Problem::bad_request(format_args!("a request has at most {LIMIT_MAX} sequences")));
    }
    actor.log(format_args!("redrive {seqs:?} of stream {:?}", stream.as_str()));
    let client = actor.client;
    client.require_api(Endpoint::MessageDelete, &[stream.as_str()])?;
    let created = client.streams.call(&call::stream_info(stream.as_str())).await?.created;
    let (mut results, mut awaited) = (Vec::new(), Vec::new());
    let deadline = clock::monotonic() + WORKER_PATIENCE;
    let gateway = console.monitor.sessions.router().find_services::<Management>();
    for seq in seqs {
        let id = message_id(stream.as_str(), created, Seq(seq));
        let handled = redrive(&client, gateway.as_deref(), &stream, seq, &id, to, deadline).await;
        let Handled { outcome, check, is_on_bus } = match handled {
            Err(problem) if results.is_empty() => return Err(problem),
            handled => handled.unwrap_or_else(|problem| Outcome::Failed(problem.detail).into()),
        };
        let mut result = json!(outcome);
        result["seq"] = seq.into();
        if is_on_bus {
            result["published_to_bus"] = true.into();
        }
        awaited.extend(check.map(|check| (results.len(), seq, check)));
        results.push(result);
        if matches!(outcome, Outcome::Failed(_)) {
            break;
        }
    }
    let deadline = clock::monotonic() + WORKER_PATIENCE;
    for (index, seq, check) in awaited {
        match wait_for_worker(&client, &check, deadline).await? {
            Some(reason) => results[index]["kept"] = reason.to_string().into(),
            None => delete(&client, &stream, seq).await?,
        }
    }
    Ok(Json(json!({ "results": results })))
}

async fn redrive(
    client: &Client,
    gateway: Option<&Management>,
    stream: &StreamName,
    seq: u64,
    id: &str,
    to: Destination,
    deadline: Instant,
) -> Result<Handled, Problem> {
    let Some(stored) = client.streams.get(stream.as_str(), MessageSelector::Seq(Seq(seq))).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()).into());
    };
    let letter = match DeadLetter::parse(&stored.header) {
        Ok(letter) => letter,
        Err(reason) => return Ok(Outcome::Skipped(reason.to_string()).into()),
    };
    if let Some(gateway) = gateway.filter(|_| letter.trigger().is_some())
        && let Some(reason) = gateway.check_letter(client, stream.as_str(), seq).await?
    {
        return Ok(Outcome::Skipped(reason.to_owned()).into());
    }
    let info = match letter.origin() {
        Some(name) => client.streams.call_if_exists(&call::stream_info(name.as_str())).await?,
        None => None,
    };
    let origin = info.as_ref().map(|info| &info.config);
    let returns = to == Destination::FailedConsumer || letter.prefers_return();
    let may_be_removed = origin.is_none_or(may_remove_unfinished);
    let returned = match letter.return_call(origin, may_be_removed).filter(|_| returns) {
        Some(call) if letter.prefers_return() => return_to_trigger(client, &letter, &call, deadline).await?,
        Some(call) => Some(return_original(client, &call).await?),
        None => None,
    };
    let awaits_worker = may_be_removed && returned.is_some();
    let is_for_bus = letter.trigger().is_some() && returned.is_none();
    let outcome = match returned {
        Some(outcome) => outcome,
        None => publish(client, &letter, origin, id, &stored.payload).await?,
    };
    if !matches!(outcome, Outcome::Redriven | Outcome::Duplicate) {
        return Ok(outcome.into());
    }
    let check = letter.check_call(origin, true).filter(|_| awaits_worker);
    if check.is_none() {
        delete(client, stream, seq).await?;
    }
    Ok(Handled { is_on_bus: is_for_bus && matches!(outcome, Outcome::Redriven), outcome, check })
}

async fn delete(client: &Client, stream: &StreamName, seq: u64) -> Result<(), Problem> {
    let request = MessageDeleteRequest { seq, no_erase: false };
    client.streams.call(&call::message_delete(stream.as_str(), &request)).await?;
    Ok(())
}

async fn wait_for_worker(
    client: &Client,
    check: &Call<Returned>,
    deadline: Instant,
) -> Result<Option<Unfinished>, Problem> {
    loop {
        let checked = match client.streams.call(check).await.map_err(Problem::from) {
            // Without a response, each of the other checks would time out too.
            Err(problem) if problem.err_code.is_none() => return Err(problem),
            checked => checked.map_err(|problem| problem.detail),
        };
        match Unfinished::after_check(checked) {
            Some(Unfinished::Pending) if clock::monotonic() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            unfinished => return Ok(unfinished),
        }
    }
}

/// `None` if the letter has to be published instead.
async fn return_to_trigger(
    client: &Client,
    letter: &DeadLetter<'_>,
    call: &Call<Returned>,
    deadline: Instant,
) -> Result<Option<Outcome>, Problem> {
    if !client.may_publish(&call.target.subject()) {
        return Ok(None);
    }
    loop {
        match client.streams.call(call).await.map_err(Problem::from) {
            Ok(returned) if letter.is_ahead(returned) => {}
            Ok(Returned { duplicate: false, .. }) => return Ok(Some(Outcome::Redriven)),
            Ok(_) => return Ok(Some(Outcome::Duplicate)),
            Err(problem) => {
                let is_impossible = problem.err_code.and_then(|code| skip_after_return(code, "")).is_some();
                return if is_impossible { Ok(None) } else { Err(problem) };
            }
        }
        if clock::monotonic() >= deadline {
            return Ok(Some(Outcome::Skipped(STILL_WITH_TRIGGER.to_owned())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn return_original(client: &Client, call: &Call<Returned>) -> Result<Outcome, Problem> {
    let problem = match client.streams.call(call).await {
        Ok(returned) => return Ok(if returned.duplicate { Outcome::Duplicate } else { Outcome::Redriven }),
        Err(error) => Problem::from(error),
    };
    let reason = problem.err_code.and_then(|err_code| skip_after_return(err_code, &problem.detail));
    reason.map(|reason| Outcome::Skipped(reason.to_owned())).ok_or(problem)
}

async fn publish(
    client: &Client,
    letter: &DeadLetter<'_>,
    origin: Option<&StreamConfig>,
    id: &str,
    payload: &Bytes,
) -> Result<Outcome, Problem> {
    if let Some(origin) = origin
        && let Some((consumer, reason)) = letter.required_consumer(origin.retention)
    {
        let request = call::consumer_info(&origin.name, consumer.as_str());
        let info = client.streams.call_if_exists(&request).await?;
        if let Some(reason) = info.map_or_else(|| Some(reason.to_string()), |info| letter.skip_for(&info)) {
            return Ok(Outcome::Skipped(reason));
        }
    }
    for expected in expected_streams(origin) {
        let message = Message {
            subject: letter.subject().to_vec().into(),
            header: letter.header(id, expected.as_ref()).into(),
            payload: payload.clone(),
        };
        match store(client, message).await {
            Ok(ack) if ack.duplicate && origin.is_none_or(may_remove_unfinished) => {
                let copy = client.streams.get(ack.stream(), MessageSelector::Seq(ack.seq)).await?;
                return Ok(if copy.is_some() {
                    Outcome::Duplicate
                } else {
                    Outcome::Skipped(COPY_IS_GONE.to_owned())
                });
            }
            Ok(ack) => return Ok(if ack.duplicate { Outcome::Duplicate } else { Outcome::Redriven }),
            Err(problem) if problem.is(StatusCode::NOT_FOUND) => return Ok(Outcome::Skipped(problem.detail)),
            Err(problem) if problem.err_code.and_then(|err_code| letter.skip_after(err_code)).is_some() => {}
            Err(problem) => return Err(problem),
        }
    }
    Ok(Outcome::Skipped(Skip::OtherStream(letter.subject_text()).to_string()))
}
