//! The event gateway under load, for the `gateway` binary.
//!
//! | module | contents |
//! |---|---|
//! | [`testbed`] | fresh servers with one bus: Levee, or nats-server behind the baseline |
//! | [`baseline`] | an HTTP handler that publishes to nats-server |
//! | [`ingest`] | senders in a closed loop |
//! | [`triggers`] | delivery of a backlog, and ingest beside many triggers |
//! | [`programs`] | a transform and a schema |
//! | [`sse`] | many clients follow one stream |
//! | `events`, `http`, `sink` | generated requests, a minimal HTTP/1.1 connection, and a webhook receiver |

use std::time::Duration;

use anyhow::Context;

pub mod baseline;
mod events;
mod http;
pub mod ingest;
pub mod programs;
mod sink;
pub mod sse;
pub mod testbed;
pub mod triggers;

/// How long a server may take beyond the planned time of a step.
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a load on this thread alone, which leaves the other cores to the servers.
pub fn block_on<T>(load: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(load)
}

/// Fails if a step takes much longer than planned. One timer for a step is cheaper than one for each read.
async fn within<T>(planned: Duration, step: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let limit = planned + PATIENCE;
    tokio::time::timeout(limit, step).await.with_context(|| format!("not finished after {limit:?}"))?
}
