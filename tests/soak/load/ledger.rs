//! The writers of the tiered stream: entries, secure deletes, new durable consumers, and atomic batches.

use std::collections::VecDeque;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::sites::Side;
use serde_json::json;

use super::writer::{ID_HEADER, Writer, payload, request, sequence};
use crate::history::{Durable, Moment, Removal};

/// How many of the consumers exist at a time.
const DURABLES: usize = 6;

pub(super) async fn append(mut writer: Writer<'_>) -> Result<()> {
    let (load, stream, mut durables) = (writer.load, writer.stream, VecDeque::new());
    let mut created: Option<(String, Moment)> = None;
    loop {
        // A new consumer is followed by a message at once, which puts it under zero-loss mode.
        if created.is_none() {
            writer.pace().await?;
        }
        let id = writer.next_id();
        let (ack, seq) = writer.write(&id, "ledger.entry", &[], payload(&id)).await?;
        if let Some((name, created)) = created.take() {
            load.history().durables.insert(name, Durable { stream, created, followed: ack });
        } else if writer.number.is_multiple_of(3) {
            // One attempt, in the site that has just accepted a write: a standby would create a consumer of its own.
            let name = format!("reader-{}", writer.number);
            let body = json!({ "stream_name": "LEDGER", "config": { "durable_name": name, "ack_policy": "explicit" } });
            let create = async |client: &Client| {
                api_ok(client, &format!("CONSUMER.CREATE.LEDGER.{name}"), &body).await
            };
            let response = writer.session.attempt(ack.site, stream.account, create).await;
            created = response.ok().map(|_| (name.clone(), load.route.moment(ack.site)));
            durables.push_back(name);
        } else {
            // The message may be gone already. After any failure, the checker accepts both outcomes.
            let _ = erase(&mut writer, ack.site, seq.saturating_sub(rand::random_range(0..100))).await;
            while durables.len() > DURABLES
                && let Some(name) = durables.pop_front()
            {
                load.history().durables.remove(&name);
                writer.session.delete(stream.account, &format!("CONSUMER.DELETE.LEDGER.{name}")).await?;
            }
        }
    }
}

/// Deletes a message securely, which rewrites its object if it is tiered.
async fn erase(writer: &mut Writer<'_>, site: Side, seq: u64) -> Result<()> {
    let get = async |client: &Client| {
        let stream = async_nats::jetstream::new(client.clone()).get_stream_no_info("LEDGER").await?;
        Ok(stream.get_raw_message(seq).await?.headers.get(ID_HEADER).context("no id")?.to_string())
    };
    let id = writer.session.attempt(site, writer.stream.account, get).await?;
    writer.amend(&id, |write| write.removal = Some(Removal::Requested));
    let delete =
        async |client: &Client| api_ok(client, "STREAM.MSG.DELETE.LEDGER", &json!({ "seq": seq })).await;
    writer.session.attempt(site, writer.stream.account, delete).await?;
    writer.amend(&id, |write| write.removal = Some(Removal::Confirmed(writer.load.route.moment(site))));
    Ok(())
}

/// A batch that fails is not repeated, because a repetition is refused if the first was stored.
pub(super) async fn append_batches(mut writer: Writer<'_>) -> Result<()> {
    const SUBJECT: &str = "ledger.transfer";
    loop {
        writer.pace().await?;
        let ids @ [debit, credit] = &[writer.next_id(), writer.next_id()];
        for id in ids {
            writer.record_write(id, SUBJECT, payload(id));
            writer.amend(id, |write| write.batch = ids.to_vec());
        }
        let commit = async |client: &Client| {
            let batch = ("Nats-Batch-Id", debit.as_str());
            let opened =
                request(client, debit, SUBJECT, &[batch, ("Nats-Batch-Sequence", "1")], payload(debit))
                    .await?;
            ensure!(opened.is_null(), "{opened}");
            let headers = [batch, ("Nats-Batch-Sequence", "2"), ("Nats-Batch-Commit", "1")];
            sequence(&request(client, credit, SUBJECT, &headers, payload(credit)).await?)
        };
        let site = writer.load.route.active();
        if let Ok(last) = writer.session.attempt(site, writer.stream.account, commit).await {
            let ack = writer.load.route.moment(site);
            writer.record_ack(debit, ack, Some(last - 1));
            writer.record_ack(credit, ack, Some(last));
        }
    }
}
