//! Stores a record that its destination will never accept. The connector does not continue until that has succeeded.

use anyhow::{Context as _, anyhow};
use async_nats::jetstream::stream;
use async_nats::{HeaderMap, Request, RequestErrorKind, header};
use bytes::Bytes;
use tokio::time::sleep;

use crate::backoff::Backoff;
use crate::context::Context;
use crate::mapping::Message;
use crate::writer::{ACK_TIMEOUT, Outcome};
use crate::{headers, nats};

/// The stream of the connectors that have no `dead_letter` subject, and the first token of its subjects.
const DEFAULT_STREAM: &str = "CONNECT_DEAD";
const DEFAULT_PREFIX: &str = "connect-dead";
/// What remains of a payload that is too large for a dead letter too.
const EXCERPT_BYTES: usize = 1024;
const REASON_CHARS_MAX: usize = 512;

/// How much of the record a dead letter has.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Extent {
    Whole,
    HeadersAndExcerpt,
    IdOnly,
}

pub(crate) async fn store(cx: &Context<'_>, message: &Message, reason: &str) -> anyhow::Result<()> {
    let name = &cx.connector.name;
    let subject = cx.connector.dead_letter.clone().unwrap_or_else(|| format!("{DEFAULT_PREFIX}.{name}"));
    let reason: String = reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect();
    let (mut extent, mut backoff) = (Extent::Whole, Backoff::default());
    let mut may_create_stream = cx.connector.dead_letter.is_none();
    loop {
        cx.ensure_lease()?;
        match (publish(cx, &subject, letter(name, message, &reason, extent)).await, extent) {
            (Outcome::Stored, _) => {
                cx.status.dead_letters.increment(1);
                tracing::warn!(
                    "connector {name}: record {} is a dead letter on {subject}: {reason}",
                    message.id
                );
                return Ok(());
            }
            (Outcome::Duplicate, _) => return Ok(()),
            (Outcome::TooLarge(_), Extent::Whole) => extent = Extent::HeadersAndExcerpt,
            (Outcome::TooLarge(_), Extent::HeadersAndExcerpt) => extent = Extent::IdOnly,
            (Outcome::Failed(_), _) if may_create_stream => {
                may_create_stream = false;
                create_default_stream(cx).await?;
            }
            (Outcome::Failed(error) | Outcome::TooLarge(error), _) => {
                cx.status
                    .fail(&anyhow!("publish dead letter {} ({reason}) to {subject}: {error}", message.id));
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

fn letter(connector: &str, message: &Message, reason: &str, extent: Extent) -> (HeaderMap, Bytes) {
    let mut letter = HeaderMap::new();
    for (name, value) in headers::pairs(&message.headers) {
        if extent != Extent::IdOnly && headers::strip_prefix(name, "nats-").is_none() {
            letter.append(name, value);
        }
    }
    letter.insert(header::NATS_MESSAGE_ID, format!("dead:{}", message.id));
    letter.insert("Levee-Dead-Connector", connector);
    letter.insert("Levee-Dead-Record", message.id.as_str());
    letter.insert("Levee-Dead-Reason", reason);
    let payload_len = match extent {
        Extent::Whole => message.payload.len(),
        Extent::HeadersAndExcerpt => message.payload.len().min(EXCERPT_BYTES),
        Extent::IdOnly => 0,
    };
    // `levee redrive` publishes to this subject, so a truncated record does not name it.
    if extent != Extent::Whole {
        letter.insert("Levee-Dead-Truncated", message.payload.len().to_string());
    } else if let Some(subject) = &message.subject {
        letter.insert("Levee-Dead-Subject", subject.as_str());
    }
    (letter, message.payload.slice(..payload_len))
}

async fn publish(cx: &Context<'_>, subject: &str, (headers, payload): (HeaderMap, Bytes)) -> Outcome {
    let client = cx.jetstream.client();
    if headers::block_bytes(&headers) + payload.len() > client.max_payload() {
        return Outcome::TooLarge("it exceeds max_payload".to_owned());
    }
    let request = Request::new().headers(headers).payload(payload).timeout(Some(ACK_TIMEOUT));
    match client.send_request(subject.to_owned(), request).await {
        Ok(reply) => Outcome::of(&reply),
        Err(error) if error.kind() == RequestErrorKind::NoResponders => Outcome::no_responders(),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

async fn create_default_stream(cx: &Context<'_>) -> anyhow::Result<()> {
    let config = stream::Config {
        name: DEFAULT_STREAM.to_owned(),
        description: Some("Dead letters of levee connect".to_owned()),
        subjects: vec![format!("{DEFAULT_PREFIX}.>")],
        num_replicas: nats::replicas(&cx.jetstream, cx.settings.replicas),
        ..stream::Config::default()
    };
    let created = cx.jetstream.get_or_create_stream(config).await;
    created.map(drop).with_context(|| format!("create stream {DEFAULT_STREAM} for a dead letter"))
}
