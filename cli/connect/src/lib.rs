//! Connectors for Kafka, Postgres and Redis, which `levee connect` runs. They are ordinary NATS clients.
//!
//! | module | contents |
//! |---|---|
//! | `config` | the YAML file, its secrets and TLS files |
//! | `supervisor`, `lease`, `bucket` | runs a connector while this instance holds its lease, and restarts it |
//! | `kafka`, `postgres`, `redis_stream` | the connectors |
//! | `mapping`, `template`, `headers` | a source's record as a NATS message or a CloudEvent |
//! | `writer`, `dead_letters` | stores messages once and in order, or as dead letters |
//! | `status`, `http` | `/healthz` and `/metrics` |
//!
//! Every source repeats three steps: read a batch, store it through the writer, save its position. A restart at any point
//! repeats at most that batch, whose message ids the stream recognizes.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backoff;
mod bucket;
mod config;
mod context;
mod dead_letters;
mod headers;
mod http;
mod kafka;
mod lease;
mod mapping;
mod nats;
mod postgres;
mod redis_stream;
mod status;
mod supervisor;
mod template;
mod writer;

use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use crate::config::Config;
pub use crate::nats::Nats;
use crate::status::Statuses;
use crate::supervisor::Supervisor;

/// Runs the connectors until `stop` completes, and then lets each finish its batch and release its lease.
pub async fn run(config: Config, nats: Nats, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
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
            instance: instance.clone(),
            status: Arc::clone(status),
            stopping: stopping.clone(),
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
