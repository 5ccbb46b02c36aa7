//! `/redrive`: publishes dead letters to their original subjects, and deletes them.
//!
//! It follows the rules of `levee redrive` and gives a message the same id, so a letter that one of them has published but not
//! deleted is not stored twice.

use axum::Json;
use axum::body::Body;
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::api::{Endpoint, MessageDeleteRequest, MessageSelector, RetentionPolicy, call, code};
use levee_protocol::ids::{ConsumerName, Seq, StreamName};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_streams::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::publish::store;
use crate::access::User;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 16 << 10;
/// Prefixes of the headers that a dead letter adds to the original message.
const NOT_KEPT: [&str; 2] = ["levee-dead-", "nats-"];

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
        let id = format!("levee.redrive.{stream}.{}.{seq}", created.0);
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
    let Some(letter) = client.streams.get(stream.as_str(), MessageSelector::Seq(Seq(seq))).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()));
    };
    let headers = HeaderBlock(&letter.header);
    let Some(subject) = headers.get_str("Levee-Dead-Subject") else {
        return Ok(Outcome::Skipped("it has no Levee-Dead-Subject".to_owned()));
    };
    let mut header = original_headers(headers);
    header.push("Nats-Msg-Id", id);
    if let Some(home) = headers.get_str("Levee-Dead-Stream").and_then(|name| StreamName::parse(name).ok())
        && let Some(info) = client.streams.call_if_exists(&call::stream_info(home.as_str())).await?
    {
        let consumer = headers.get_str("Levee-Dead-Consumer").and_then(|name| ConsumerName::parse(name).ok());
        if let Some(consumer) = consumer.filter(|_| info.config.retention == RetentionPolicy::Interest)
            && client
                .streams
                .call_if_exists(&call::consumer_info(home.as_str(), consumer.as_str()))
                .await?
                .is_none()
        {
            return Ok(Outcome::Skipped(format!(
                "its stream would not keep it without consumer {consumer:?}"
            )));
        }
        // Its subject there may have been made by a transform, or be that of a stream from which it was copied.
        header.push("Nats-Expected-Stream", home.as_str());
    }
    let message = Message {
        subject: subject.to_owned().into(),
        header: header.finish().into(),
        payload: letter.payload.clone(),
    };
    let ack = match store(client, message).await {
        Err(problem) if problem.err_code == Some(code::STREAM_NOT_MATCH) => {
            return Ok(Outcome::Skipped(format!("another stream than its own captures {subject:?}")));
        }
        Err(problem) if problem.is(StatusCode::NOT_FOUND) => return Ok(Outcome::Skipped(problem.detail)),
        ack => ack?,
    };
    client
        .streams
        .call(&call::message_delete(stream.as_str(), &MessageDeleteRequest { seq, no_erase: false }))
        .await?;
    Ok(if ack.duplicate { Outcome::Duplicate } else { Outcome::Redriven })
}

fn original_headers(letter: HeaderBlock<'_>) -> HeaderBuilder {
    let mut headers = HeaderBuilder::new();
    for (name, value) in letter.iter() {
        let name = String::from_utf8_lossy(name);
        if !NOT_KEPT.iter().any(|prefix| name.to_ascii_lowercase().starts_with(prefix)) {
            headers.push(&name, value);
        }
    }
    headers
}
