//! The whole contents of a stream, for comparing two sites.

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::Client;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};

use crate::client::{api, api_ok};
use crate::wait::{PATIENCE, wait_until};

/// The JetStream error code for a sequence without a message.
const NO_MESSAGE_FOUND: u64 = 10037;

/// A stored message with everything that a mirror must preserve.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Message {
    /// The stream sequence.
    pub seq: u64,
    /// The timestamp as the API shows it, to the nanosecond.
    pub time: String,
    /// The subject.
    pub subject: String,
    /// The header block as stored; empty without headers.
    pub headers: String,
    /// The payload.
    pub payload: Bytes,
}

impl Message {
    /// The first value of a header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
    }
}

/// All messages of a stream, in order.
///
/// # Errors
/// When a message can not be read, or their number differs from the one in stream info.
pub async fn contents(client: &Client, stream: &str) -> Result<Vec<Message>> {
    let [first, last, count] = state(client, stream).await?;
    let (mut messages, mut from) = (Vec::new(), first.max(1));
    while from <= last {
        let through = last.min(from + 255);
        let reads =
            futures::stream::iter(from..=through).map(|seq| read(client, stream, json!({ "seq": seq })));
        let found: Vec<Option<Message>> = reads.buffered(128).try_collect().await?;
        from = through + 1;
        if found.iter().all(Option::is_none) {
            // The gap of a promotion is too wide to walk.
            let next = read(client, stream, json!({ "seq": from, "next_by_subj": ">" })).await?;
            from = next.map_or(last + 1, |message| message.seq);
        }
        messages.extend(found.into_iter().flatten());
    }
    ensure!(messages.len() as u64 == count, "{stream} counts {count} messages and has {}", messages.len());
    Ok(messages)
}

/// Waits until two streams, each given by a client and a name, hold the same messages, and returns them.
///
/// # Errors
/// When they do not, with the first difference.
pub async fn equal_contents(one: (&Client, &str), other: (&Client, &str)) -> Result<Vec<Message>> {
    wait_until(&format!("{} and {} have equal contents", one.1, other.1), PATIENCE, async || {
        // Reading everything is slow, so the counts must agree first.
        let (left, right) = (state(one.0, one.1).await?, state(other.0, other.1).await?);
        ensure!(left[2] == right[2], "first sequence, last sequence and count are {left:?} and {right:?}");
        let (left, right) = tokio::try_join!(contents(one.0, one.1), contents(other.0, other.1))?;
        if let Some((left, right)) = left.iter().zip(&right).find(|(left, right)| left != right) {
            bail!("{left:?} differs from {right:?}");
        }
        Ok((left.len() == right.len()).then_some(left))
    })
    .await
}

/// The first sequence, the last sequence and the number of messages.
async fn state(client: &Client, stream: &str) -> Result<[u64; 3]> {
    let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    let number = |name: &str| info["state"][name].as_u64().with_context(|| format!("no {name} in {info}"));
    Ok([number("first_seq")?, number("last_seq")?, number("messages")?])
}

async fn read(client: &Client, stream: &str, request: Value) -> Result<Option<Message>> {
    let response = api(client, &format!("STREAM.MSG.GET.{stream}"), &request).await?;
    if response["error"]["err_code"] == NO_MESSAGE_FOUND {
        return Ok(None);
    }
    let message =
        response.get("message").with_context(|| format!("read {request} of {stream}: {response}"))?;
    let text = |name: &str| message[name].as_str().unwrap_or_default();
    Ok(Some(Message {
        seq: message["seq"].as_u64().context("no sequence")?,
        time: text("time").to_owned(),
        subject: text("subject").to_owned(),
        headers: String::from_utf8(STANDARD.decode(text("hdrs"))?)?,
        payload: STANDARD.decode(text("data"))?.into(),
    }))
}
