//! What a connector has while it runs.

use std::time::Duration;

use anyhow::ensure;
use levee_client::Client;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::{Connector, Settings};
use crate::raw::OpenInbox;
use crate::status::Status;

/// The surroundings of one run of a connector, from connecting until a failure, a stop, or the loss of the lease.
pub(crate) struct Context<'a> {
    pub(crate) connector: &'a Connector,
    pub(crate) settings: &'a Settings,
    pub(crate) status: &'a Status,
    /// A connection of this run alone. A server stops reading from a client whose stream is overloaded, which must not
    /// delay the lease or other connectors.
    pub(crate) client: Client,
    pub(crate) open_inbox: Option<&'a OpenInbox>,
    pub(crate) stopping: watch::Receiver<bool>,
    pub(crate) lease_expiry: watch::Receiver<Instant>,
}

impl Context<'_> {
    /// Connectors check this between batches, so that a clean stop repeats no record.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Sleeps, but not beyond a stop.
    pub(crate) async fn idle(&self, duration: Duration) {
        let _ = tokio::time::timeout(duration, stopped(&self.stopping)).await;
    }

    /// Checks the lease before a write. A process that was suspended may get here before the lease's timer fires.
    pub(crate) fn ensure_lease(&self) -> anyhow::Result<()> {
        ensure!(Instant::now() < *self.lease_expiry.borrow(), "the lease expired");
        Ok(())
    }
}

/// Completes when the process is stopping.
pub(crate) async fn stopped(stopping: &watch::Receiver<bool>) {
    let _ = stopping.clone().wait_for(|is_stopping| *is_stopping).await;
}
