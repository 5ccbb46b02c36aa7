//! `/redrive`: publishes dead letters to their original subjects, and deletes them.
//!
//! It follows [`levee_stream_handle::redrive`], as `levee redrive` does.

use axum::Json;
use axum::body::Body;
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::api::{Endpoint, MessageDeleteRequest, MessageSelector, call};
use levee_protocol::ids::{Seq, StreamName};
use levee_stream_handle::Message;
use levee_stream_handle::redrive::{DeadLetter, message_id};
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
    let Letters { stream, seqs } = input::json(body, BODY_BYTES_MAX).await?;
    if seqs.len() > LIMIT_MAX {
        return Err(Problem::bad_request(format_args!("a request has at most {LIMIT_MAX} sequences")));
    }
    client.require_api(Endpoint::MessageDelete, &[stream.as_str()])?;
    let created = client.streams.call(&call::stream_info(stream.as_str())).await?.created;
    let mut results = Vec::new();
    for seq in seqs {
        let id = message_id(stream.as_str(), created, Seq(seq));
        let outcome = match redrive(&client, &stream, seq, &id).await {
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

async fn redrive(client: &Client, stream: &StreamName, seq: u64, id: &str) -> Result<Outcome, Problem> {
    let Some(stored) = client.streams.get(stream.as_str(), MessageSelector::Seq(Seq(seq))).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()));
    };
    let letter = match DeadLetter::parse(&stored.header) {
        Ok(letter) => letter,
        Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
    };
    let mut origin = None;
    if let Some(name) = letter.origin()
        && let Some(info) = client.streams.call_if_exists(&call::stream_info(name.as_str())).await?
    {
        if let Some((consumer, reason)) = letter.required_consumer(info.config.retention) {
            let request = call::consumer_info(name.as_str(), consumer.as_str());
            if client.streams.call_if_exists(&request).await?.is_none() {
                return Ok(Outcome::Skipped(reason.to_string()));
            }
        }
        origin = Some(name);
    }
    let message = Message {
        subject: letter.subject().to_vec().into(),
        header: letter.header(id, origin.as_ref()).into(),
        payload: stored.payload.clone(),
    };
    let ack = match store(client, message).await {
        Ok(ack) => ack,
        Err(problem) if problem.is(StatusCode::NOT_FOUND) => return Ok(Outcome::Skipped(problem.detail)),
        Err(problem) => {
            let reason = problem.err_code.and_then(|err_code| letter.skip_after(err_code));
            return reason.map(|reason| Outcome::Skipped(reason.to_string())).ok_or(problem);
        }
    };
    client
        .streams
        .call(&call::message_delete(stream.as_str(), &MessageDeleteRequest { seq, no_erase: false }))
        .await?;
    Ok(if ack.duplicate { Outcome::Duplicate } else { Outcome::Redriven })
}
