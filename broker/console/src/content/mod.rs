//! The contents of streams and buckets. Reading needs the permission for `STREAM.MSG.GET`, and omits the subjects that the
//! user's subscribe permissions deny, as in the event gateway.

pub(crate) mod keys;
mod message;
pub(crate) mod messages;
pub(crate) mod objects;
pub(crate) mod publish;
pub(crate) mod redrive;
mod subjects;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use levee_gateway::{Client, Problem, Source};
use levee_protocol::ids::{Seq, StreamName};
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_router::local_client::{Request, RequestError};
use serde::Deserialize;
use serde_json::Value;

use crate::console::Console;

/// How long a request waits for its response. JetStream itself gives up after 4 s without a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The payload of the response to a request, or `None` if it has no responders.
pub(crate) async fn request(client: &Client, message: Request) -> Result<Option<Bytes>, Problem> {
    match tokio::time::timeout(REQUEST_TIMEOUT, client.requester.request(message)).await {
        Ok(Ok(response)) => Ok(Some(response.payload)),
        Ok(Err(RequestError::NoResponders)) => Ok(None),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => {
            Err(Problem::unavailable("there was no response in time; the request may have had its effect"))
        }
    }
}

/// Sends a request to the JetStream API. If the user may not, the error names the subject.
async fn api(client: &Client, endpoint: &str, body: &Value) -> Result<Value, Problem> {
    client.require(&format!("$JS.API.{endpoint}"))?;
    client.api(endpoint, body).await
}

/// A stream of the user's account that it may read.
fn source(console: &Console, client: &Client, stream: &StreamName) -> Result<Source, Problem> {
    client.require(&format!("$JS.API.STREAM.MSG.GET.{stream}"))?;
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(|| {
        Problem::new(StatusCode::NOT_FOUND, "this server has no JetStream; open the console of one that has")
    })?;
    let source = Source {
        jetstream: Arc::clone(jetstream),
        account: client.account().clone(),
        stream: stream.to_string(),
    };
    if source.exists() { Ok(source) } else { Err(Problem::not_found("stream", stream.as_str())) }
}

/// The message that a body of `STREAM.MSG.GET` selects, if there is one and the user may see it.
async fn get_message(client: &Client, stream: &str, selector: &Value) -> Result<Option<Record>, Problem> {
    #[derive(Deserialize)]
    struct Stored {
        seq: Seq,
        time: Timestamp,
        subject: String,
        #[serde(default)]
        hdrs: String,
        #[serde(default)]
        data: String,
    }
    const NO_MESSAGE_FOUND: u16 = 10037;

    let mut response = match api(client, &format!("STREAM.MSG.GET.{stream}"), selector).await {
        Err(problem) if problem.err_code == Some(NO_MESSAGE_FOUND) => return Ok(None),
        response => response?,
    };
    let message = response.get_mut("message").map(Value::take).unwrap_or_default();
    let Stored { seq, time, subject, hdrs, data } =
        serde_json::from_value(message).map_err(Problem::unavailable)?;
    if client.is_denied(subject.as_bytes()) {
        return Ok(None);
    }
    let decode = |text: &str| STANDARD.decode(text).map(Bytes::from).map_err(Problem::unavailable);
    Ok(Some(Record {
        seq,
        timestamp: time,
        subject: subject.into(),
        header: decode(&hdrs)?,
        payload: decode(&data)?,
    }))
}
