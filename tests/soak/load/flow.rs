//! Publishers of messages, increments and schedules, and the workers of durable consumers.

use std::time::Duration;

use anyhow::{Context as _, Result};
use async_nats::Client;
use bytes::Bytes;
use futures::future::join_all;
use levee_tests::client::pull;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::timeout;

use super::Load;
use super::writer::{Writer, payload};
use crate::application::{VISIT_PARTITIONS, VISITS, WORKER};
use crate::audit::delivered;
use crate::history::{Name, is_poison};
use crate::route::{ATTEMPT, Session};

const PULL_TIME: Duration = Duration::from_secs(1);

pub(super) async fn produce(mut writer: Writer<'_>, subject: &str) -> Result<()> {
    loop {
        writer.pace().await?;
        let id = writer.next_id();
        writer.write(&id, subject, &[], payload(&id)).await?;
    }
}

pub(super) async fn count(mut writer: Writer<'_>) -> Result<()> {
    loop {
        writer.pace().await?;
        let id = writer.next_id();
        writer.write(&id, "hits", &[("Nats-Incr", "+1")], Bytes::new()).await?;
    }
}

/// The schedules of a rush fall due during the fault that follows it.
pub(super) async fn schedule(mut writer: Writer<'_>) -> Result<()> {
    loop {
        writer.pace().await?;
        let id = writer.next_id();
        let due = OffsetDateTime::now_utc() + Duration::from_millis(rand::random_range(0..1500));
        let schedule = format!("@at {}", due.format(&Rfc3339)?);
        let headers = [("Nats-Schedule", schedule.as_str()), ("Nats-Schedule-Target", "timers.fired")];
        writer.write(&id, &format!("timers.set.{id}"), &headers, id.clone().into()).await?;
    }
}

/// Pulls and acks. It terminates poison jobs, which makes them dead letters.
pub(super) async fn work(load: &Load, stream: Name) -> Result<()> {
    let (mut session, consumer) = (Session::new(&load.route), format!("{}.{WORKER}", stream.stream));
    loop {
        let batch = rand::random_range(1..=3);
        let attempt =
            async |client: &Client| Ok((client.clone(), pull(client, &consumer, batch, PULL_TIME).await?));
        let (pulled, (client, messages)) =
            session.retry(stream.account, &format!("pulling from {stream}"), attempt).await?;
        let mut acks = Vec::new();
        for message in messages {
            let reply = message.reply.clone().context("no ack subject")?;
            let message = delivered(&client, message)?;
            let partition = VISIT_PARTITIONS.iter().find(|(_, subject)| *subject == message.subject);
            let stream = partition.map_or(stream, |&(stream, _)| Name { stream, ..VISITS });
            load.record_delivery(pulled.site, stream, &message.id, Some(message.seq), &message.payload);
            let verdict = if stream.stream == "JOBS" && is_poison(&message.id) { "+TERM" } else { "+ACK" };
            let ack = timeout(ATTEMPT, client.request(reply, verdict.into()));
            acks.push(async move {
                if matches!(ack.await, Ok(Ok(response)) if response.payload.is_empty() && response.status.is_none()) {
                    load.record_confirmation(pulled.site, &message.id);
                }
            });
        }
        join_all(acks).await;
    }
}
