//! `levee connect`: runs the connectors of a YAML file. They are in the crate `levee-connect`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use futures::future::BoxFuture;
use levee_config::{Log, LogFormat};
use levee_connect::{Config, Inbox, Nats, OpenInbox, Received};
use tokio::signal::unix::{SignalKind, signal};

use crate::connection::Connection;
use crate::connection::raw::{RawClient, RawMessage};
use crate::exit::OrInvalid as _;
use crate::logging::Logging;

#[derive(Debug, clap::Args)]
pub(crate) struct Connect {
    /// YAML file with the connectors.
    #[arg(short, long, value_name = "FILE")]
    config: PathBuf,
    /// Check the file, its secrets and its TLS files, and exit without connecting.
    #[arg(long)]
    check: bool,
    /// Let a connector continue that has stopped because its source's history changed, and exit.
    #[arg(long, value_name = "CONNECTOR", conflicts_with = "check")]
    accept_gap: Option<String>,
    /// Address of /healthz and /metrics, instead of the file's `http`.
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// Format of the log: text or json.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
    /// Log debug lines too.
    #[arg(short = 'D', long)]
    debug: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Connect {
    pub(crate) fn run(self) -> ExitCode {
        self.run_until_stopped().map_or_else(|error| crate::fail("connect", &error), |()| ExitCode::SUCCESS)
    }

    fn run_until_stopped(self) -> anyhow::Result<()> {
        let mut config = Config::read(&self.config).or_invalid()?;
        if self.check {
            println!("{} is valid: {}", self.config.display(), config.names().collect::<Vec<_>>().join(", "));
            return Ok(());
        }
        config.http = self.http.or(config.http);
        // A service must not change its servers when a user selects another context.
        let connection = self.connection.without_selected_context();
        let open_inbox = open_inbox(&connection)?;
        let nats = Nats {
            servers: connection.servers()?,
            api_prefix: connection.api_prefix()?,
            options: Box::new(move || {
                let connection = connection.clone();
                Box::pin(async move { connection.options().await })
            }),
        };
        let runtime = || tokio::runtime::Runtime::new().context("can not start");
        if let Some(name) = &self.accept_gap {
            println!(
                "connector {name}: {}",
                runtime()?.block_on(levee_connect::accept_gap(&config, &nats, name))?
            );
            return Ok(());
        }
        Logging::start(&Log { debug: self.debug, format: self.log_format, ..Log::default() })?;
        let runtime = runtime()?;
        let outcome = runtime.block_on(async {
            let (mut terminate, mut interrupt) =
                (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
            let stop = async {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
            };
            levee_connect::run(config, nats, open_inbox, stop).await
        });
        // A Kafka client may still be waiting for an unreachable broker.
        runtime.shutdown_background();
        outcome
    }
}

/// `None` for WebSocket, which the raw client does not support.
fn open_inbox(connection: &Connection) -> anyhow::Result<Option<OpenInbox>> {
    if connection.servers()?.iter().any(async_nats::ServerAddr::is_websocket) {
        return Ok(None);
    }
    // The flag may be shorter than a pull request waits.
    let connection = Connection { timeout: None, ..connection.clone() };
    Ok(Some(Box::new(move |name, subject| {
        let connection = connection.clone();
        Box::pin(async move {
            let mut client = RawClient::connect(&connection, &name).await?;
            client.subscribe(&subject).await?;
            let inbox: Box<dyn Inbox> = Box::new(client);
            Ok(inbox)
        })
    })))
}

impl Inbox for RawClient {
    fn request(&mut self, subject: String, reply: String, body: String) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move { self.publish(&subject, &reply, body.as_bytes()).await })
    }

    fn receive(&mut self) -> BoxFuture<'_, anyhow::Result<Received>> {
        Box::pin(async move {
            let RawMessage { subject, reply, header, payload } = self.next().await?;
            Ok(Received { subject, reply, header, payload })
        })
    }
}
