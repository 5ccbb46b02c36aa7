//! Postgres `LISTEN`/`NOTIFY` to subjects, at most once: Postgres keeps no notification for a client that is not listening.
//!
//! A pooler in transaction mode accepts `LISTEN`, and then passes nothing on. So the connector notifies itself from a second
//! connection, before it reports that it is running and whenever it is idle.
//!
//! No other system has a copy of a notification. So the listener outlasts a failure of NATS, with what it has received.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::FutureExt as _;
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::task::JoinSet;
use tokio_postgres::{Client, Notification};

use super::{Database, Notifications, Session, failure, quoted, within_timeout};
use crate::config::{Secret, Tls, check};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Message, Record};
use crate::writer::{Batch, Writer};

/// The connections are used at this interval, an idle listener is tested, and the test's notification may take as long.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The payload of the test notification that a stopping connector sends. Once that has arrived, so have all earlier ones.
const LAST: &str = "last";
/// Makes Postgres end a session that takes no notifications, because its process hangs or its link is down. That session holds a
/// snapshot. It is longer than the backlog's timeout, so that a connector that works gives its own reason.
const LIMIT_STALL: &str = "SET tcp_user_timeout = '70s'";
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
    session: Arc<Session>,
    channel: String,
}

impl Probe {
    /// Sends a notification, and fails unless the caller receives one in time and drops this future. The listener must send nothing
    /// during the first test, because a pooler passes notifications on during a query.
    async fn expire(&self) -> anyhow::Result<()> {
        within_timeout(self.session.client.batch_execute(&format!("NOTIFY {}", self.channel))).await?;
        tokio::time::sleep(PROBE_INTERVAL).await;
        bail!(
            "a test notification did not arrive, as behind a pooler in transaction mode; connect to Postgres directly, or \
             through a pooler in session mode"
        )
    }
}

/// A connection that listens, and the notifications that are not stored yet. It logs those that are dropped with it.
pub(crate) struct Listener {
    connector: String,
    probe: Probe,
    notifications: Notifications,
    /// Keeps the connections open, and ends with the reason why the notifications have.
    watcher: JoinSet<anyhow::Result<()>>,
    batch: Batch,
    /// Notifications have no identity. The ids from these two only deduplicate the retries.
    run_id: u64,
    count: u64,
    has_sent_last: bool,
}

impl Listener {
    /// Listens on the channels, once a notification has proved to arrive.
    async fn open(spec: &Spec, connector: &str) -> anyhow::Result<Self> {
        let Session { client, mut notifications, mut driver } = spec.database().connect().await?;
        let second =
            spec.database().connect().await.context("open a second connection for test notifications")?;
        let probe = Probe {
            session: Arc::new(second),
            channel: format!("levee_connect_{:08x}", crc32c::crc32c(connector.as_bytes())),
        };
        within_timeout(client.batch_execute(&format!("LISTEN {}", probe.channel))).await?;
        let arrival = async {
            while let Some((notification, _)) = notifications.recv().await {
                if notification.channel() == probe.channel {
                    return Ok(());
                }
            }
            Err(failure(&mut driver).await)
        };
        tokio::select! {
            biased;
            outcome = arrival => outcome?,
            outcome = probe.expire() => outcome?,
        }
        let listen: String =
            spec.channels.value.iter().map(|name| format!("LISTEN {};", quoted(name))).collect();
        within_timeout(client.batch_execute(&format!("{listen} {LIMIT_STALL}"))).await?;
        let (mut watcher, second, name) = (JoinSet::new(), Arc::clone(&probe.session), connector.to_owned());
        watcher.spawn(async move {
            let error = tokio::select! {
                error = failure(&mut driver) => error,
                never = keep_open([&client, &second.client]) => match never {},
            };
            // The connector gets to this error only once it has stored the backlog.
            tracing::error!("connector {name}: notifications are lost until it listens again: {error:#}");
            Err(error)
        });
        let (connector, batch) = (connector.to_owned(), Batch::new(Vec::new()));
        Ok(Self {
            connector,
            probe,
            notifications,
            watcher,
            batch,
            run_id: rand::random(),
            count: 0,
            has_sent_last: false,
        })
    }

    /// Waits for the next batch. Returns false if the process is stopping and nothing is left. Cancel safe.
    async fn receive(&mut self, cx: &Context<'_>, mapping: &Mapping) -> anyhow::Result<bool> {
        let is_stopping = cx.is_stopping();
        if is_stopping && !self.has_sent_last {
            self.has_sent_last = true;
            let notify = format!("NOTIFY {}, '{LAST}'", self.probe.channel);
            // The first poll sends it. The backlog must not wait for Postgres, and the drop logs if it has not arrived.
            drop(self.probe.session.client.batch_execute(&notify).now_or_never());
        }
        let idle = async {
            if is_stopping {
                std::future::pending::<()>().await;
            }
            cx.idle(PROBE_INTERVAL).await;
            if cx.is_stopping() { Ok(()) } else { self.probe.expire().await }
        };
        let mut received = Vec::new();
        let is_closed = tokio::select! {
            biased;
            count = self.notifications.recv_many(&mut received, BATCH_NOTIFICATIONS_MAX) => count == 0,
            outcome = idle => return outcome.map(|()| true),
        };
        if is_closed {
            return if cx.is_stopping() { Ok(false) } else { Err(failure(&mut self.watcher).await) };
        }
        let is_last = |one: &Notification| one.channel() == self.probe.channel && one.payload() == LAST;
        if is_stopping && received.iter().any(|(notification, _)| is_last(notification)) {
            self.watcher.abort_all();
            self.notifications.close();
        }
        received.retain(|(notification, _)| notification.channel() != self.probe.channel);
        let messages = received
            .iter()
            .zip(0..)
            .map(|((notification, _), offset)| self.message(notification, offset, mapping));
        self.batch = Batch::new(messages.collect());
        Ok(true)
    }

    fn message(&mut self, notification: &Notification, offset: i64, mapping: &Mapping) -> Message {
        self.count += 1;
        let mut record = Record {
            id: format!("{:016x}:{}", self.run_id, self.count),
            offset,
            payload: Bytes::copy_from_slice(notification.payload().as_bytes()),
            ..Record::default()
        };
        record.headers.append("Postgres-Channel", &headers::encode_value(notification.channel().as_bytes()));
        mapping.message(record, &|_| Some(Cow::Borrowed(notification.channel())))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let waiting = std::iter::from_fn(|| self.notifications.try_recv().ok());
        let waiting =
            waiting.filter(|(notification, _)| notification.channel() != self.probe.channel).count();
        if let dropped @ 1.. = waiting + self.batch.remaining() {
            tracing::error!(
                "connector {}: dropped {dropped} notifications that it had received and not stored, and any that waited in Postgres",
                self.connector
            );
        } else if self.has_sent_last && !self.notifications.is_closed() {
            tracing::error!(
                "connector {}: dropped any notifications that waited in Postgres",
                self.connector
            );
        }
    }
}

/// Postgres, poolers and firewalls may close a connection that sends nothing, however much it receives.
async fn keep_open(clients: [&Client; 2]) -> Infallible {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        for client in clients {
            // The first poll sends it. The response may wait behind the backlog, and a broken connection fails its driver.
            drop(client.batch_execute("").now_or_never());
        }
    }
}

/// `kept` is the listener of an earlier run. It stays there unless Postgres has failed.
pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Spec,
    mapping: &Mapping,
    kept: &mut Option<Listener>,
) -> anyhow::Result<()> {
    let mut writer = Writer::new(cx).await?;
    let listener = match kept {
        Some(listener) => listener,
        None => kept.insert(Listener::open(spec, &cx.connector.name).await?),
    };
    let outcome = loop {
        while writer.store(&mut listener.batch).await?.is_some() {}
        cx.status.running();
        match listener.receive(cx, mapping).await {
            Ok(true) => {}
            ended => break ended.map(drop),
        }
    };
    *kept = None;
    outcome
}
