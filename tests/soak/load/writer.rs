//! What all writers have in common: their pace, their ids, and the record of their writes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_nats::{Client, HeaderMap};
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Load, Phase};
use crate::application::MESSAGES_MAX;
use crate::history::{Moment, Name, Write};
use crate::route::Session;

/// Unlike `Nats-Msg-Id`, this header stays on every copy of a message.
pub(crate) const ID_HEADER: &str = "Write-Id";
/// In one round. One step of all writers adds at most four messages to a stream.
const STEPS_MAX: u64 = MESSAGES_MAX / 5;

/// A client that makes one write at a time.
pub(super) struct Writer<'a> {
    pub(super) load: &'a Load,
    pub(super) stream: Name,
    pub(super) name: String,
    pub(super) session: Session,
    /// The number in the latest id.
    pub(super) number: u64,
    phase: watch::Receiver<Phase>,
    round: u64,
    steps: u64,
    is_last_step: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(load: &'a Load, stream: Name, name: &str) -> Self {
        load.writers.fetch_add(1, Ordering::Relaxed);
        let (name, session, phase) = (name.to_owned(), Session::new(&load.route), load.phase.subscribe());
        Self { load, stream, name, session, number: 0, phase, round: 0, steps: 0, is_last_step: false }
    }

    /// Waits until the next step is due.
    pub(super) async fn pace(&mut self) -> Result<()> {
        if self.is_last_step {
            self.load.finished.send_modify(|count| *count += 1);
        }
        if self.is_last_step || self.round == 0 {
            self.round = self.phase.wait_for(|phase| phase.round > self.round).await?.round;
            self.steps = 0;
        }
        self.steps += 1;
        let phase = *self.phase.wait_for(|phase| phase.is_ending || self.steps < STEPS_MAX).await?;
        if !phase.is_ending {
            // The pauses grow, so that the steps last through a long operation.
            let longest = if self.load.route.now() < phase.rush_until {
                8 * self.steps + 50
            } else {
                150 * self.steps + 3000
            };
            let _ =
                timeout(Duration::from_millis(rand::random_range(0..longest)), self.phase.changed()).await;
        }
        self.is_last_step = self.phase.borrow().is_ending;
        Ok(())
    }

    pub(super) fn next_id(&mut self) -> String {
        self.number += 1;
        format!("{}-{}", self.name, self.number)
    }

    pub(super) fn record_write(&self, id: &str, subject: &str, payload: Bytes) {
        let sent = self.load.route.moment(self.load.route.active());
        self.load.history().writes.insert(id.to_owned(), Write::new(self.stream, subject, payload, sent));
    }

    pub(super) fn record_ack(&self, id: &str, ack: Moment, seq: Option<u64>) {
        self.amend(id, |write| {
            write.acks.push(ack);
            write.seq = seq;
        });
    }

    pub(super) fn amend(&self, id: &str, change: impl FnOnce(&mut Write)) {
        self.load.history().writes.entry(id.to_owned()).and_modify(change);
    }

    /// Publishes until a PubAck arrives, and returns its sequence.
    pub(super) async fn write(
        &mut self,
        id: &str,
        subject: &str,
        headers: &[(&str, &str)],
        payload: Bytes,
    ) -> Result<(Moment, u64)> {
        self.record_write(id, subject, payload.clone());
        let attempt = async |client: &Client| publish(client, id, subject, headers, payload.clone()).await;
        let (ack, seq) =
            self.session.retry(self.stream.account, &format!("publishing {id}"), attempt).await?;
        self.record_ack(id, ack, Some(seq));
        Ok((ack, seq))
    }
}

/// The id, repeated, so that it compresses. One in ten is large, and some of those go straight to the value log.
pub(super) fn payload(id: &str) -> Bytes {
    let bytes = match id.as_bytes() {
        [.., b'0' | b'5', b'5'] => 130 << 10,
        [.., b'5'] => 48 << 10,
        _ => 600,
    };
    format!("{id} ").repeat(bytes / (id.len() + 1)).into()
}

/// Publishes once, and returns the sequence in the PubAck.
pub(super) async fn publish(
    client: &Client,
    id: &str,
    subject: &str,
    headers: &[(&str, &str)],
    payload: Bytes,
) -> Result<u64> {
    sequence(&request(client, id, subject, headers, payload).await?)
}

/// Publishes once, and returns the response. That is null if it is empty, as inside a batch.
pub(super) async fn request(
    client: &Client,
    id: &str,
    subject: &str,
    headers: &[(&str, &str)],
    payload: Bytes,
) -> Result<Value> {
    let mut all = HeaderMap::new();
    for (name, value) in [("Nats-Msg-Id", id), (ID_HEADER, id)].iter().chain(headers) {
        all.insert(*name, *value);
    }
    let response = client.request_with_headers(subject.to_owned(), all, payload).await?.payload;
    Ok(if response.is_empty() { Value::Null } else { serde_json::from_slice(&response)? })
}

pub(super) fn sequence(ack: &Value) -> Result<u64> {
    ack["seq"].as_u64().filter(|_| ack["error"].is_null()).with_context(|| ack.to_string())
}
