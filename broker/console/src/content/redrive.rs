//! `/redrive`: publishes dead letters to their original subjects, and deletes them.
//!
//! It follows the rules of `levee redrive` and gives a message the same id, so a letter that one of them has published but not
//! deleted is not stored twice.

use axum::Json;
use axum::body::Body;
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::local_client::Request;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::publish::store;
use super::{api, get_message};
use crate::access::User;
use crate::input::{self, LIMIT_MAX};

const BODY_BYTES_MAX: usize = 16 << 10;
/// Prefixes of the headers that a dead letter adds to the original message.
const NOT_KEPT: [&str; 2] = ["levee-dead-", "nats-"];
const STREAM_NOT_MATCH: u16 = 10060;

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
    client.require(&format!("$JS.API.STREAM.MSG.DELETE.{stream}"))?;
    let info = api(&client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    let created = Timestamp::deserialize(&info["created"]).map_err(Problem::unavailable)?;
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
    let Some(letter) = get_message(client, stream.as_str(), &json!({ "seq": seq })).await? else {
        return Ok(Outcome::Skipped("there is no such message".to_owned()));
    };
    let headers = HeaderBlock(&letter.header);
    let Some(subject) = headers.get_str("Levee-Dead-Subject") else {
        return Ok(Outcome::Skipped("it has no Levee-Dead-Subject".to_owned()));
    };
    let mut header = original_headers(headers);
    header.push("Nats-Msg-Id", id);
    if let Some(home) = headers.get_str("Levee-Dead-Stream").and_then(|name| StreamName::parse(name).ok())
        && let Some(info) = info(client, &format!("STREAM.INFO.{home}")).await?
    {
        let consumer = headers.get_str("Levee-Dead-Consumer").and_then(|name| ConsumerName::parse(name).ok());
        if let Some(consumer) = consumer.filter(|_| info["config"]["retention"] == "interest")
            && self::info(client, &format!("CONSUMER.INFO.{home}.{consumer}")).await?.is_none()
        {
            return Ok(Outcome::Skipped(format!(
                "its stream would not keep it without consumer {consumer:?}"
            )));
        }
        // Its subject there may have been made by a transform, or be that of a stream from which it was copied.
        header.push("Nats-Expected-Stream", home.as_str());
    }
    let message = Request {
        subject: subject.to_owned().into(),
        header: header.finish().into(),
        payload: letter.payload.clone(),
    };
    let ack = match store(client, message).await {
        Err(problem) if problem.err_code == Some(STREAM_NOT_MATCH) => {
            return Ok(Outcome::Skipped(format!("another stream than its own captures {subject:?}")));
        }
        Err(problem) if problem.is(StatusCode::NOT_FOUND) => return Ok(Outcome::Skipped(problem.detail)),
        ack => ack?,
    };
    api(client, &format!("STREAM.MSG.DELETE.{stream}"), &json!({ "seq": seq })).await?;
    Ok(if ack.duplicate { Outcome::Duplicate } else { Outcome::Redriven })
}

/// The info of a stream or consumer, if it exists.
async fn info(client: &Client, endpoint: &str) -> Result<Option<Value>, Problem> {
    client.require(&format!("$JS.API.{endpoint}"))?;
    client.api_if_exists(endpoint).await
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
