//! What the two Postgres sources share: the connection.

pub(crate) mod notify;
pub(crate) mod outbox;

use std::time::Duration;

use anyhow::Context as _;
use serde_saphyr::Spanned;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_postgres::config::SslMode;
use tokio_postgres::{AsyncMessage, Client, Config, Notification};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::config::{Secret, Tls, check, check_optional};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for the first scan of a large table.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// When this many notifications wait for the writer, further ones wait in Postgres.
const NOTIFICATIONS_MAX: usize = 1024;

/// The settings of a connection.
struct Database<'a> {
    url: &'a Spanned<Secret>,
    password: Option<&'a Spanned<Secret>>,
    tls: Option<&'a Spanned<Tls>>,
}

impl Database<'_> {
    fn config(&self) -> anyhow::Result<(Config, MakeRustlsConnect)> {
        let mut config = check(self.url, |url| {
            // tokio-postgres does not know these modes. With rustls, `require` verifies everything.
            let url = url.reveal()?.replace("sslmode=verify-full", "sslmode=require");
            let url = url.replace("sslmode=verify-ca", "sslmode=require");
            // The cause may quote a part of the password.
            let config = url.parse::<Config>().ok().filter(|config| !config.get_hosts().is_empty());
            config.context(
                "expected a URL such as postgres://user@host:5432/database; TLS files belong under tls",
            )
        })?;
        if let Some(password) = check_optional(self.password, Secret::reveal)? {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name("levee connect");
        }
        // `prefer`, the default, would fail on the self-signed certificate that many installations have.
        let has_tls = self.tls.is_some() || config.get_ssl_mode() == SslMode::Require;
        config.ssl_mode(if has_tls { SslMode::Require } else { SslMode::Disable });
        let tls = check_optional(self.tls, |tls| tls.check().and_then(|()| tls.client_config()))?;
        Ok((config, MakeRustlsConnect::new(tls.map_or_else(|| Tls::default().client_config(), Ok)?)))
    }

    async fn connect(&self) -> anyhow::Result<Session> {
        let (config, tls) = self.config()?;
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, config.connect(tls)).await;
        let (client, mut connection) =
            connected.ok().context("Postgres does not respond")?.context("connect to Postgres")?;
        let (sender, notifications) = mpsc::channel(NOTIFICATIONS_MAX);
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            while let Some(Ok(message)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notification(notification) = message {
                    let _ = sender.send(notification).await;
                }
            }
        });
        Ok(Session { client, notifications, _driver: driver })
    }
}

/// A connection, which closes when this is dropped.
struct Session {
    client: Client,
    notifications: mpsc::Receiver<Notification>,
    _driver: JoinSet<()>,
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
