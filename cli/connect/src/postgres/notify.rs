//! Postgres `LISTEN`/`NOTIFY` to subjects, at most once: Postgres keeps no notification for a client that is not listening.

use std::borrow::Cow;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::{Database, NOTIFICATIONS_MAX, quoted, within_timeout};
use crate::config::{Secret, Tls, check};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Record};
use crate::writer::{Batch, Writer};

/// An idle connection is tested at this interval.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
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

pub(crate) async fn run(cx: &Context<'_>, spec: &Spec, mapping: &Mapping) -> anyhow::Result<()> {
    let mut session = spec.database().connect().await?;
    let mut writer = Writer::new(cx).await?;
    let listen: String = spec.channels.value.iter().map(|name| format!("LISTEN {};", quoted(name))).collect();
    within_timeout(session.client.batch_execute(&listen)).await?;
    // Notifications have no identity. These ids only deduplicate the writer's retries.
    let (run_id, mut count) = (rand::random::<u64>(), 0_u64);
    let mut received = Vec::new();
    while !cx.is_stopping() {
        cx.status.running();
        let probe = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                within_timeout(session.client.batch_execute("")).await?;
                if cx.is_stopping() {
                    return anyhow::Ok(());
                }
            }
        };
        tokio::select! {
            biased;
            count = session.notifications.recv_many(&mut received, NOTIFICATIONS_MAX) => {
                ensure!(count > 0, "Postgres closed the connection");
            }
            outcome = probe => outcome?,
        }
        let mut messages = Vec::with_capacity(received.len());
        for notification in received.drain(..) {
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
