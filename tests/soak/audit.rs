//! Reads the streams of a site as a client, for the checker.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::{Client, Message, jetstream};
use levee_tests::client::{api_ok, pull};
use levee_tests::sites::contents;
use serde_json::{Value, json};

use crate::checker::{Retention, Rule};
use crate::history::{Contents, Snapshot, Stored};
use crate::load::ID_HEADER;
use crate::route::{ATTEMPT, Session};

/// Brings `contents` up to date. It keeps the messages of a stream whose state has not changed.
pub(crate) async fn refresh(session: &mut Session, rules: &[Rule], contents: &mut Contents) -> Result<()> {
    for Rule { name, .. } in rules.iter().filter(|rule| rule.retention != Retention::Internal) {
        let attempt = async |client: &Client| read(client, name.stream, contents.get(name)).await;
        let (_, snapshot) = session.retry(name.account, &format!("reading {name}"), attempt).await?;
        contents.insert(*name, snapshot);
    }
    Ok(())
}

/// Fails if the stream changes meanwhile.
pub(crate) async fn read(client: &Client, stream: &str, known: Option<&Snapshot>) -> Result<Snapshot> {
    let consumers = consumers(client, stream).await?;
    let before @ State { last_seq, count, is_queue } = state(client, stream).await?;
    if let Some(known) = known.filter(|known| (known.last_seq, known.messages.len()) == (last_seq, count)) {
        return Ok(Snapshot { consumers, ..known.clone() });
    }
    let messages = match count {
        0 => Vec::new(),
        _ if is_queue => get_all(client, stream).await?,
        _ => consume_all(client, stream, count).await?,
    };
    ensure!(state(client, stream).await? == before, "it keeps changing");
    ensure!(messages.len() == count, "it counts {count} messages and delivers {}", messages.len());
    Ok(Snapshot { messages, last_seq, consumers })
}

#[derive(Clone, Copy, Eq, PartialEq)]
struct State {
    last_seq: u64,
    count: usize,
    is_queue: bool,
}

async fn state(client: &Client, stream: &str) -> Result<State> {
    let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    ensure!(info["cluster"]["leader"].is_string(), "it has no leader");
    Ok(State {
        last_seq: info["state"]["last_seq"].as_u64().context("no last sequence")?,
        count: info["state"]["messages"].as_u64().context("no count")?.try_into()?,
        is_queue: info["config"]["retention"] != "limits",
    })
}

async fn consumers(client: &Client, stream: &str) -> Result<BTreeMap<String, u64>> {
    let list = api_ok(client, &format!("CONSUMER.LIST.{stream}"), &Value::Null).await?;
    ensure!(list["missing"].is_null(), "{list}");
    let unsettled = |info: &Value| {
        Some((
            info["name"].as_str()?.to_owned(),
            info["num_pending"].as_u64()? + info["num_ack_pending"].as_u64()?,
        ))
    };
    Ok(list["consumers"].as_array().into_iter().flatten().filter_map(unsettled).collect())
}

/// Slow, but a consumer would change a queue.
async fn get_all(client: &Client, stream: &str) -> Result<Vec<Stored>> {
    let messages = contents(client, stream).await?.into_iter().map(|message| {
        let id = message
            .header(ID_HEADER)
            .map_or_else(|| String::from_utf8_lossy(&message.payload).into(), str::to_owned);
        Stored { seq: message.seq, subject: message.subject, id, payload: message.payload }
    });
    Ok(messages.collect())
}

async fn consume_all(client: &Client, stream: &str, count: usize) -> Result<Vec<Stored>> {
    let body = json!({ "stream_name": stream, "config": { "ack_policy": "none" } });
    let created = api_ok(client, &format!("CONSUMER.CREATE.{stream}"), &body).await?;
    let consumer = format!("{stream}.{}", created["name"].as_str().context("no name")?);
    pull(client, &consumer, count, ATTEMPT / 2).await?.into_iter().map(|one| delivered(client, one)).collect()
}

/// Parses a delivery of a consumer.
pub(crate) fn delivered(client: &Client, message: Message) -> Result<Stored> {
    let message = jetstream::Message { message, context: jetstream::new(client.clone()) };
    let id =
        message.headers.as_ref().and_then(|headers| headers.get(ID_HEADER).or_else(|| headers.get("ce-id")));
    Ok(Stored {
        seq: message.info().map_err(|error| anyhow!("{error}"))?.stream_sequence,
        subject: message.subject.to_string(),
        id: id.map(ToString::to_string).unwrap_or_default(),
        payload: message.payload.clone(),
    })
}
