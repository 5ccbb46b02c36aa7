//! Postgres `LISTEN`/`NOTIFY` to subjects, at most once: Postgres keeps no notification for a client that is not listening.
//!
//! A pooler in transaction mode accepts `LISTEN`, and then passes nothing on. So the connector notifies itself from a second
//! connection, before it reports that it is running and whenever it is idle.

use std::borrow::Cow;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::{Database, Session, quoted, within_timeout};
use crate::config::{Secret, Tls, check};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Record};
use crate::writer::{Batch, Writer};

/// An idle connection is tested at this interval, and the test's notification may take as long.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const BATCH_NOTIFICATIONS_MAX: usize = 1024;
/// Postgres truncates longer identifiers.
const CHANNEL_BYTES_MAX: usize = 63;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    url: Spanned<Secret>,
    password: Option<Spanned<Secret>>,
    tls: Option<Spanned<Tls>>,
    channels: Spanned<Vec<String>>,
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        check(&self.channels, |channels| {
            ensure!(!channels.is_empty(), "there are no channels");
            let is_valid = |channel: &String| (1..=CHANNEL_BYTES_MAX).contains(&channel.len());
            ensure!(
                channels.iter().all(is_valid),
                "the name of a channel has 1 to {CHANNEL_BYTES_MAX} bytes"
            );
            Ok(())
        })?;
        self.database().config().map(drop)
    }

    fn database(&self) -> Database<'_> {
        Database { url: &self.url, password: self.password.as_ref(), tls: self.tls.as_ref() }
    }
}

pub(crate) fn check_field(name: &str) -> anyhow::Result<()> {
    ensure!(name == "channel", "unknown field {{{name}}}; a notification has {{channel}}");
    Ok(())
}

/// The second connection, and the channel on which the connector notifies itself.
struct Probe {
    session: Session,
    channel: String,
}

impl Probe {
    /// Sends a notification, and fails unless the caller receives one in time and drops this future. The listener must send nothing
    /// meanwhile, because a pooler passes notifications on during a query.
    async fn expire(&self) -> anyhow::Result<()> {
        within_timeout(self.session.client.batch_execute(&format!("NOTIFY {}", self.channel))).await?;
        tokio::time::sleep(PROBE_INTERVAL).await;
        bail!(
            "a test notification did not arrive, as behind a pooler in transaction mode; connect to Postgres directly, or \
             through a pooler in session mode"
        )
    }
}

/// Listens on the channels, once a notification has proved to arrive.
async fn listen(spec: &Spec, connector: &str) -> anyhow::Result<(Session, Probe)> {
    let mut session = spec.database().connect().await?;
    let probe = Probe {
        session: spec
            .database()
            .connect()
            .await
            .context("open a second connection for test notifications")?,
        channel: format!("levee_connect_{:08x}", crc32c::crc32c(connector.as_bytes())),
    };
    within_timeout(session.client.batch_execute(&format!("LISTEN {}", probe.channel))).await?;
    let arrival = async {
        while let Some((notification, _)) = session.notifications.recv().await {
            if notification.channel() == probe.channel {
                return Ok(());
            }
        }
        Err(session.failure().await)
    };
    tokio::select! {
        biased;
        outcome = arrival => outcome?,
        outcome = probe.expire() => outcome?,
    }
    let listen: String = spec.channels.value.iter().map(|name| format!("LISTEN {};", quoted(name))).collect();
    within_timeout(session.client.batch_execute(&listen)).await?;
    Ok((session, probe))
}

pub(crate) async fn run(cx: &Context<'_>, spec: &Spec, mapping: &Mapping) -> anyhow::Result<()> {
    let mut writer = Writer::new(cx).await?;
    let (mut session, probe) = listen(spec, &cx.connector.name).await?;
    // Notifications have no identity. These ids only deduplicate the writer's retries.
    let (run_id, mut count) = (rand::random::<u64>(), 0_u64);
    let mut received = Vec::new();
    while !cx.is_stopping() {
        cx.status.running();
        let idle = async {
            cx.idle(PROBE_INTERVAL).await;
            if cx.is_stopping() {
                return Ok(());
            }
            // Postgres and poolers may close a connection that sends nothing.
            within_timeout(session.client.batch_execute("")).await?;
            probe.expire().await
        };
        let is_closed = tokio::select! {
            biased;
            count = session.notifications.recv_many(&mut received, BATCH_NOTIFICATIONS_MAX) => count == 0,
            outcome = idle => return outcome,
        };
        if is_closed {
            return Err(session.failure().await);
        }
        let mut messages = Vec::with_capacity(received.len());
        for (notification, _) in received.drain(..).filter(|(each, _)| each.channel() != probe.channel) {
            count += 1;
            let mut record = Record {
                id: format!("{run_id:016x}:{count}"),
                offset: messages.len() as i64,
                payload: Bytes::copy_from_slice(notification.payload().as_bytes()),
                ..Record::default()
            };
            record
                .headers
                .append("Postgres-Channel", &headers::encode_value(notification.channel().as_bytes()));
            messages.push(mapping.message(record, &|_| Some(Cow::Borrowed(notification.channel()))));
        }
        let mut batch = Batch::new(messages);
        while writer.store(&mut batch).await?.is_some() {}
    }
    Ok(())
}
