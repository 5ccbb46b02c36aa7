//! Connectors for Kafka, Postgres and Redis, which `levee connect` runs. They are ordinary NATS clients.
//!
//! | module | contents |
//! |---|---|
//! | `config` | the YAML file, its secrets and TLS files |
//! | `supervisor`, `lease`, `bucket` | runs a connector while this instance holds its lease, and restarts it |
//! | `gap`, `history` | what happens when the history that a position refers to has changed |
//! | `kafka`, `postgres`, `redis_stream` | the connectors |
//! | [`remote_kafka`] | a Kafka cluster as `levee migrate` reads it |
//! | `mapping`, `template`, `headers` | a source's record as a NATS message or a CloudEvent |
//! | `writer`, `dead_letters` | stores messages once and in order, or as dead letters |
//! | `nats`, `raw` | connections to NATS |
//! | `status`, `http` | `/healthz` and `/metrics` |
//!
//! Every source repeats three steps: read a batch, store it through the writer, save its position. A restart at any point
//! repeats at most that batch, whose message ids the stream recognizes.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod bucket;
mod config;
mod context;
mod dead_letters;
mod gap;
mod headers;
mod history;
mod http;
mod kafka;
mod lease;
mod mapping;
mod nats;
mod postgres;
mod raw;
mod redis_stream;
mod status;
mod supervisor;
mod template;
mod writer;

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::bucket::Key;
pub use crate::config::Config;
use crate::gap::Gap;
pub use crate::kafka::remote as remote_kafka;
pub use crate::nats::Nats;
pub use crate::raw::{Inbox, OpenInbox, Received};
use crate::status::Statuses;
use crate::supervisor::Supervisor;

/// Runs the connectors until `stop` completes, and then lets each finish its batch and release its lease.
/// Sinks receive their messages through `open_inbox`, if there is one, and so keep the order of headers.
pub async fn run(
    config: Config,
    nats: Nats,
    open_inbox: Option<OpenInbox>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let open_inbox = open_inbox.map(Arc::new);
    let statuses = Arc::new(Statuses::new(config.connectors.iter().map(|connector| &*connector.name)));
    let mut server = JoinSet::new();
    if let Some(address) = &config.http {
        server.spawn(http::serve(http::listen(address).await?, Arc::clone(&statuses)));
    }
    let (nats, instance) = (Arc::new(nats), lease::instance_name());
    tracing::info!("starting as instance {instance}");
    let (stop_all, stopping) = watch::channel(false);
    let mut supervisors = JoinSet::new();
    for (connector, status) in config.connectors.into_iter().zip(statuses.iter()) {
        let supervisor = Supervisor {
            connector,
            settings: config.settings.clone(),
            nats: Arc::clone(&nats),
            open_inbox: open_inbox.clone(),
            instance: instance.clone(),
            status: Arc::clone(status),
            stopping: stopping.clone(),
            listener: tokio::sync::Mutex::default(),
        };
        supervisors.spawn(supervisor.run());
    }
    let mut outcome = tokio::select! {
        () = stop => Ok(()),
        Some(panicked) = supervisors.join_next() => panicked,
    };
    tracing::info!("stopping");
    stop_all.send_replace(true);
    while let Some(joined) = supervisors.join_next().await {
        outcome = outcome.and(joined);
    }
    outcome.context("a connector stopped unexpectedly")
}

/// Lets a connector that has stopped at a gap continue, in whichever instance holds its lease. Returns what was accepted.
pub async fn accept_gap(config: &Config, nats: &Nats, connector: &str) -> anyhow::Result<String> {
    ensure!(config.names().any(|name| name == connector), "the file has no connector {connector:?}");
    let client = nats.connect(connector, "accept").await?;
    let store = bucket::open_existing(&client, &config.settings.bucket).await?;
    let mut position = Key::position(store, connector);
    let gap = Gap::read(&mut position).await?;
    gap.with_context(|| format!("connector {connector} has not stopped at a gap"))?
        .accept(&mut position)
        .await
}
