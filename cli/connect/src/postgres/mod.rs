//! What the two Postgres sources share: the connection.

pub(crate) mod notify;
pub(crate) mod outbox;
mod url;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use rand::seq::SliceRandom as _;
use serde_saphyr::Spanned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_postgres::config::{Host, LoadBalanceHosts, SslMode};
use tokio_postgres::{AsyncMessage, Client, Config, Notification};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::config::{Secret, Tls, check, check_optional};

/// For the TCP connection to one address, unless the URL has `connect_timeout`. A host may take twice as long in all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for the first scan of a large table.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The memory for notifications that wait for the writer. Each counts with its payload and the overhead.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
const NOTIFICATION_OVERHEAD: usize = 256;
/// How long further notifications may wait in Postgres. A backend that can not send them holds a snapshot, which stops vacuum,
/// and fills the server's queue, after which the application's own `NOTIFY` fails. Neither matters within a minute, which
/// outlasts an election or a restart, with the writer's timeout and its pause.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a connection.
struct Database<'a> {
    url: &'a Spanned<Secret>,
    password: Option<&'a Spanned<Secret>>,
    tls: Option<&'a Spanned<Tls>>,
}

impl Database<'_> {
    fn config(&self) -> anyhow::Result<(Config, MakeRustlsConnect)> {
        let (mut config, url_tls) = check(self.url, |text| url::parse(&text.reveal()?))?;
        if let Some(password) = check_optional(self.password, Secret::reveal)? {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name("levee connect");
        }
        // `prefer`, the default, would fail on the self-signed certificate that many installations have.
        let has_tls = self.tls.is_some() || url_tls.is_some() || config.get_ssl_mode() == SslMode::Require;
        config.ssl_mode(if has_tls { SslMode::Require } else { SslMode::Disable });
        let url_tls = url_tls.unwrap_or_default();
        let load = |tls: Tls| tls.check().and_then(|()| tls.client_config());
        let tls = match self.tls {
            Some(tls) => check(tls, |tls| load(tls.or(url_tls)))?,
            None => check(self.url, |_| load(url_tls).context("sslrootcert, sslcert or sslkey"))?,
        };
        Ok((config, MakeRustlsConnect::new(tls)))
    }

    /// Connects to the first host that responds in time and is a primary.
    async fn connect(&self) -> anyhow::Result<Session> {
        let (config, tls) = self.config()?;
        let connect_timeout = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT);
        let mut hosts: Vec<usize> = (0..config.get_hosts().len()).collect();
        if config.get_load_balance_hosts() == LoadBalanceHosts::Random {
            hosts.shuffle(&mut rand::rng());
        }
        let mut failures = Vec::new();
        for index in hosts {
            let mut host = with_one_host(&config, index);
            host.connect_timeout(connect_timeout);
            match tokio::time::timeout(connect_timeout.saturating_mul(2), Session::open(&host, tls.clone()))
                .await
            {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(error)) => failures.push((index, format!("{error:#}"))),
                Err(_) => failures.push((index, "Postgres does not respond".to_owned())),
            }
        }
        failures.sort();
        let describe = |(index, failure): &(usize, String)| match failures.len() {
            1 => failure.clone(),
            _ => format!("host {}: {failure}", index + 1),
        };
        Err(anyhow!("connect to Postgres: {}", failures.iter().map(describe).collect::<Vec<_>>().join("; ")))
    }
}

/// The settings with only one of their hosts. tokio-postgres would wait for ever for a host that accepts the connection and
/// then says nothing, and it has no way to remove a host.
fn with_one_host(all: &Config, index: usize) -> Config {
    let mut one = Config::new();
    match &all.get_hosts()[index] {
        Host::Tcp(name) => one.host(name),
        Host::Unix(path) => one.host_path(path),
    };
    all.get_hostaddrs().get(index).map(|address| one.hostaddr(*address));
    all.get_ports().get(index).or_else(|| all.get_ports().first()).map(|port| one.port(*port));
    all.get_user().map(|user| one.user(user));
    all.get_password().map(|password| one.password(password));
    all.get_dbname().map(|name| one.dbname(name));
    all.get_options().map(|options| one.options(options));
    all.get_application_name().map(|name| one.application_name(name));
    all.get_tcp_user_timeout().map(|timeout| one.tcp_user_timeout(*timeout));
    all.get_keepalives_interval().map(|interval| one.keepalives_interval(interval));
    all.get_keepalives_retries().map(|retries| one.keepalives_retries(retries));
    one.keepalives(all.get_keepalives())
        .keepalives_idle(all.get_keepalives_idle())
        .ssl_mode(all.get_ssl_mode())
        .ssl_negotiation(all.get_ssl_negotiation())
        .channel_binding(all.get_channel_binding())
        .target_session_attrs(all.get_target_session_attrs())
        .load_balance_hosts(all.get_load_balance_hosts());
    one
}

/// Each with its share of the backlog's memory.
type Notifications = mpsc::Receiver<(Notification, OwnedSemaphorePermit)>;

/// A connection, which closes when this is dropped.
struct Session {
    client: Client,
    notifications: Notifications,
    driver: JoinSet<anyhow::Result<()>>,
}

impl Session {
    async fn open(config: &Config, tls: MakeRustlsConnect) -> anyhow::Result<Self> {
        let (client, mut connection) = config.connect(tls).await?;
        let (sender, notifications) = mpsc::channel(BACKLOG_BYTES_MAX / NOTIFICATION_OVERHEAD);
        let backlog = Arc::new(Semaphore::new(BACKLOG_BYTES_MAX));
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            while let Some(message) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notification(notification) = message.context("read from Postgres")? {
                    let bytes = u32::try_from(notification.payload().len() + NOTIFICATION_OVERHEAD)?;
                    let share = Arc::clone(&backlog).acquire_many_owned(bytes);
                    let share = tokio::time::timeout(BACKLOG_TIMEOUT, share).await.ok().context(
                        "notifications were lost: too many waited for the stream, so the connector stopped listening",
                    )??;
                    sender.send((notification, share)).await?;
                }
            }
            anyhow::Ok(())
        });
        // A standby has no notifications, and its snapshots do not list the open transactions.
        let is_standby: bool = client.query_typed_one("SELECT pg_is_in_recovery()", &[]).await?.try_get(0)?;
        ensure!(!is_standby, "the server is a standby; connect to the primary");
        Ok(Self { client, notifications, driver })
    }
}

/// Waits for the task that passes notifications on, and returns why they have ended.
async fn failure(driver: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Error {
    match driver.join_next().await {
        Some(Ok(Err(error))) => error,
        Some(Err(error)) => error.into(),
        Some(Ok(Ok(()))) | None => anyhow!("Postgres closed the connection"),
    }
}

async fn within_timeout<T>(
    query: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(QUERY_TIMEOUT, query)
        .await
        .ok()
        .context("Postgres does not respond")?
        .context("query Postgres")
}

/// A name as an SQL identifier.
fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
