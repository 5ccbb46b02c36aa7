//! `/publish`: stores one message in the stream that captures its subject.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use levee_gateway::{Client, Problem};
use levee_protocol::ids::StreamName;
use levee_protocol::subject::{Subject, matches};
use levee_protocol::topic::PartitionName;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::local_client::RequestError;
use levee_stream_handle::{Appended, Error, Message};
use serde::{Deserialize, Serialize};

use crate::access::Actor;
use crate::console::{Console, forbidden, no_jetstream, no_response};
use crate::input;

const HEADERS_MAX: usize = 100;
/// Requests to these would get around the list of endpoints that the console uses.
const API_PREFIXES: [&str; 3] = ["$JS.", "$SYS.", "$LEVEE."];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Draft {
    subject: String,
    /// The stream that must capture the subject.
    stream: Option<StreamName>,
    #[serde(default)]
    headers: Vec<(String, String)>,
    data: Option<String>,
    data_base64: Option<String>,
}

/// A stream's acknowledgment. Nothing else of a response is passed on.
#[derive(Serialize)]
pub(crate) struct Stored {
    stream: String,
    seq: u64,
    duplicate: bool,
}

pub(crate) async fn post(
    State(console): State<Arc<Console>>,
    actor: Actor,
    body: Body,
) -> Result<Json<Stored>, Problem> {
    // Base64 and JSON's escapes make the body larger than the message.
    let draft: Draft =
        input::json(body, actor.client.max_payload.saturating_mul(2).saturating_add(64 << 10)).await?;
    let payload = match (draft.data, draft.data_base64) {
        (text, None) => text.unwrap_or_default().into_bytes(),
        (None, Some(encoded)) => STANDARD
            .decode(encoded)
            .map_err(|error| Problem::bad_request(format_args!("data_base64: {error}")))?,
        (Some(_), Some(_)) => {
            return Err(Problem::bad_request("a message has data or data_base64, not both"));
        }
    };
    if let Some(stream) = &draft.stream {
        require_capture(&console, &actor.client, stream, &draft.subject)?;
    }
    let header = header_block(&draft.headers)?.into();
    actor.log(format_args!("publish {:?}", draft.subject));
    let ack =
        store(&actor.client, Message { subject: draft.subject.into(), header, payload: payload.into() })
            .await?;
    Ok(Json(Stored { stream: ack.stream().to_owned(), seq: ack.seq.0, duplicate: ack.duplicate }))
}

/// An expectation in a header would not do: the stream would store the header, and subscribers would get the refused message.
fn require_capture(
    console: &Console,
    client: &Client,
    stream: &StreamName,
    subject: &str,
) -> Result<(), Problem> {
    client.require(subject)?;
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    let whole = PartitionName::parse(stream.as_str()).map_or(stream.as_str(), |partition| partition.stream);
    let is_captured = jetstream.nodes.meta().read(|meta| {
        let partitioned = meta.partitioned(client.account(), whole).map(|found| &found.config);
        let config = partitioned.or_else(|| Some(&meta.stream(client.account(), stream)?.config));
        config.is_some_and(|config| {
            config.subjects.iter().any(|own| matches(own.as_bytes(), subject.as_bytes()))
        })
    });
    if is_captured {
        return Ok(());
    }
    Err(Problem::bad_request(format_args!(
        "the stream {stream} does not capture {subject:?}; nothing was published"
    )))
}

fn header_block(headers: &[(String, String)]) -> Result<Vec<u8>, Problem> {
    if headers.is_empty() {
        return Ok(Vec::new());
    }
    if headers.len() > HEADERS_MAX {
        return Err(Problem::bad_request(format_args!("a message has at most {HEADERS_MAX} headers")));
    }
    let mut block = HeaderBuilder::new();
    for (name, value) in headers {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':') {
            return Err(Problem::bad_request(format_args!("{name:?} is not a valid header name")));
        }
        if value.contains(['\r', '\n']) {
            return Err(Problem::bad_request(format_args!(
                "the value of the header {name} has a line break"
            )));
        }
        block.push(name, value);
    }
    Ok(block.finish())
}

/// Publishes a message as the user, and waits until a stream has stored it. Fails with 404 if no stream responds.
pub(super) async fn store(client: &Client, message: Message) -> Result<Appended, Problem> {
    let subject = Subject::parse(&message.subject[..])
        .map_err(|error| Problem::bad_request(format_args!("subject: {error}")))?;
    let subject = subject.as_str();
    if API_PREFIXES.iter().any(|prefix| subject.starts_with(prefix)) {
        return Err(forbidden("the console does not publish to the server's APIs"));
    }
    client.require(subject)?;
    let size = message.header.len() + message.payload.len();
    if size > client.max_payload {
        return Err(input::too_large("the message", client.max_payload));
    }
    client.throttle.try_take(1, size as u64)?;
    client.streams.store(message).await.map_err(|error| match error {
        Error::Request(RequestError::NoResponders) => {
            Problem::new(StatusCode::NOT_FOUND, format_args!("no stream with a leader captures {subject:?}"))
        }
        Error::Malformed(_) => {
            Problem::new(StatusCode::BAD_GATEWAY, "a subscriber responded, and not a stream")
        }
        Error::Timeout => no_response(),
        error => error.into(),
    })
}
