//! Stores a record that its destination will never accept. The connector does not continue until that has succeeded.

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use levee_protocol::api::{StreamConfig, call};
use tokio::time::sleep;

use crate::context::Context;
use crate::headers::{self, Headers};
use crate::mapping::Message;
use crate::supervisor::BACKOFF;
use crate::writer::{ACK_TIMEOUT, Outcome};

/// The stream of the connectors that have no `dead_letter` subject, and the first token of its subjects.
const DEFAULT_STREAM: &str = levee_protocol::api::replicas::CONNECTORS_DEAD_STREAM;
const DEFAULT_PREFIX: &str = "connect-dead";
/// What remains of a payload that is too large for a dead letter too.
const EXCERPT_BYTES: usize = 1024;
const REASON_CHARS_MAX: usize = 512;

/// How much of the record a dead letter has.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Extent {
    WholeWithRow,
    Whole,
    HeadersAndExcerpt,
    IdOnly,
}

/// No other record, of any history, may have the same `unique_id`.
pub(crate) async fn store(
    cx: &Context<'_>,
    message: &Message,
    unique_id: &str,
    reason: &str,
) -> anyhow::Result<()> {
    let name = &cx.connector.name;
    let subject = cx.connector.dead_letter.clone().unwrap_or_else(|| format!("{DEFAULT_PREFIX}.{name}"));
    let reason: String = reason.replace(char::is_control, " ").chars().take(REASON_CHARS_MAX).collect();
    let id = format!("dead:{unique_id}");
    let mut extent = if message.row.is_some() { Extent::WholeWithRow } else { Extent::Whole };
    let mut backoff = BACKOFF;
    let mut may_create_stream = cx.connector.dead_letter.is_none();
    loop {
        cx.ensure_lease()?;
        match (publish(cx, &subject, &id, letter(name, message, &reason, extent)).await, extent) {
            (Outcome::Stored, _) => {
                cx.status.dead_letters.increment(1);
                tracing::warn!(
                    "connector {name}: record {} is a dead letter on {subject}: {reason}",
                    message.id
                );
                return Ok(());
            }
            (Outcome::Duplicate, _) => return Ok(()),
            (Outcome::Rejected(_), Extent::WholeWithRow) => extent = Extent::Whole,
            (Outcome::Rejected(_), Extent::Whole) => extent = Extent::HeadersAndExcerpt,
            (Outcome::Rejected(_), Extent::HeadersAndExcerpt) => extent = Extent::IdOnly,
            (Outcome::Failed(_), _) if may_create_stream => {
                may_create_stream = false;
                create_default_stream(cx).await?;
            }
            (Outcome::Failed(error) | Outcome::Rejected(error), _) => {
                cx.status
                    .fail(&anyhow!("publish dead letter {} ({reason}) to {subject}: {error}", message.id));
                sleep(backoff.next_jittered()).await;
            }
        }
    }
}

fn letter(connector: &str, message: &Message, reason: &str, extent: Extent) -> (Headers, Bytes) {
    let mut letter = Headers::default();
    for (name, value) in message.headers.pairs() {
        let is_replaced =
            ["nats-", "levee-dead-"].iter().any(|prefix| headers::strip_prefix(name, prefix).is_some());
        if extent != Extent::IdOnly && !is_replaced {
            letter.append(name, value);
        }
    }
    letter.append("Levee-Dead-Connector", connector);
    letter.append("Levee-Dead-Record", message.id.as_str());
    letter.append("Levee-Dead-Reason", reason);
    if let (Some(row), Extent::WholeWithRow) = (&message.row, extent) {
        letter.append("Levee-Dead-Row", row);
    }
    let payload_len = match extent {
        Extent::WholeWithRow | Extent::Whole => message.payload.len(),
        Extent::HeadersAndExcerpt => message.payload.len().min(EXCERPT_BYTES),
        Extent::IdOnly => 0,
    };
    // `levee redrive` publishes to this subject, so a truncated record does not name it.
    if matches!(extent, Extent::HeadersAndExcerpt | Extent::IdOnly) {
        letter.append("Levee-Dead-Truncated", &message.payload.len().to_string());
    } else if let Some(subject) = &message.subject {
        letter.append("Levee-Dead-Subject", subject.as_str());
    }
    (letter, message.payload.slice(..payload_len))
}

async fn publish(cx: &Context<'_>, subject: &str, id: &str, (headers, payload): (Headers, Bytes)) -> Outcome {
    let header = headers.for_publish(id, None);
    if header.len() + payload.len() > cx.client.nats().max_payload() {
        return Outcome::Rejected("it exceeds max_payload".to_owned());
    }
    Outcome::of(cx.client.with_timeout(ACK_TIMEOUT).publish(subject.to_owned(), header, payload).await)
}

async fn create_default_stream(cx: &Context<'_>) -> anyhow::Result<()> {
    let what = || format!("create stream {DEFAULT_STREAM} for a dead letter");
    if cx.client.find(call::stream_info(DEFAULT_STREAM)).await.with_context(what)?.is_some() {
        return Ok(());
    }
    let config = StreamConfig {
        name: DEFAULT_STREAM.to_owned(),
        description: "Dead letters of levee connect".to_owned(),
        subjects: vec![format!("{DEFAULT_PREFIX}.>")],
        num_replicas: cx.settings.replicas.unwrap_or(0).try_into()?,
        ..StreamConfig::default()
    };
    cx.client.call(call::stream_create(&config)).await.map(drop).with_context(what)
}
