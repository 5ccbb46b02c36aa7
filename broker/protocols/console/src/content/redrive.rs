//! `/redrive`: returns dead letters to their consumers or their original subjects, and deletes them.
//!
//! It follows [`levee_stream_handle::redrive`], as `levee redrive` does.

use axum::Json;
use axum::body::{Body, Bytes};
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::api::call::Call;
use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::{Endpoint, MessageDeleteRequest, MessageSelector, StreamConfig, call};
use levee_protocol::ids::{Seq, StreamName};
use levee_stream_handle::Message;
use levee_stream_handle::redrive::{DeadLetter, Skip, expected_streams, message_id, skip_after_return};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::publish::store;
use crate::access::User;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 16 << 10;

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

pub(crate) async fn post(User(client): User, body: Body) -> Result<Json<Value>, Problem> {
    let Letters { stream, seqs, to } = input::json(body, BODY_BYTES_MAX).await?;
    if seqs.len() > LIMIT_MAX {
        return Err(Problem::bad_request(format_args!("a request has at most {LIMIT_MAX} sequences")));
    }
    client.require_api(Endpoint::MessageDelete, &[stream.as_str()])?;
    let created = client.streams.call(&call::stream_info(stream.as_str())).await?.created;
    let mut results = Vec::new();
    for seq in seqs {
        let id = message_id(stream.as_str(), created, Seq(seq));
        let outcome = match redrive(&client, &stream, seq, &id, to).await {
            Err(problem) if results.is_empty() => return Err(problem),
            outcome => outcome.unwrap_or_else(|problem| Outcome::Failed(problem.detail)),
        };
        let mut result = json!(outcome);
        result["seq"] = seq.into();
        results.push(result);
        if matches!(outcome, Outcome::Failed(_)) {
            break;
        }
    }
    Ok(Json(json!({ "results": results })))
}

async fn redrive(
    client: &Client,
    stream: &StreamName,
    seq: u64,
    id: &str,
    to: Destination,
) -> Result<Outcome, Problem> {
    let Some(stored) = client.streams.get(stream.as_str(), MessageSelector::Seq(Seq(seq))).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()));
    };
    let letter = match DeadLetter::parse(&stored.header) {
        Ok(letter) => letter,
        Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
    };
    let info = match letter.origin() {
        Some(name) => client.streams.call_if_exists(&call::stream_info(name.as_str())).await?,
        None => None,
    };
    let origin = info.as_ref().map(|info| &info.config);
    let outcome = match letter.return_call(origin).filter(|_| to == Destination::FailedConsumer) {
        Some(call) => return_original(client, &call).await?,
        None => publish(client, &letter, origin, id, &stored.payload).await?,
    };
    if matches!(outcome, Outcome::Redriven | Outcome::Duplicate) {
        let request = MessageDeleteRequest { seq, no_erase: false };
        client.streams.call(&call::message_delete(stream.as_str(), &request)).await?;
    }
    Ok(outcome)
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
        if client.streams.call_if_exists(&request).await?.is_none() {
            return Ok(Outcome::Skipped(reason.to_string()));
        }
    }
    for expected in expected_streams(origin) {
        let message = Message {
            subject: letter.subject().to_vec().into(),
            header: letter.header(id, expected.as_ref()).into(),
            payload: payload.clone(),
        };
        match store(client, message).await {
            Ok(ack) => return Ok(if ack.duplicate { Outcome::Duplicate } else { Outcome::Redriven }),
            Err(problem) if problem.is(StatusCode::NOT_FOUND) => return Ok(Outcome::Skipped(problem.detail)),
            Err(problem) if problem.err_code.and_then(|err_code| letter.skip_after(err_code)).is_some() => {}
            Err(problem) => return Err(problem),
        }
    }
    Ok(Outcome::Skipped(Skip::OtherStream(letter.subject_text()).to_string()))
}
