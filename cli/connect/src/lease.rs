//! The lease that lets one instance run a connector while the others stand by.
//!
//! The holder rewrites a key, and a standby takes over when the key's revision has not changed for the lease's duration. Each
//! measures on its own monotonic clock: the holder from before its write, the standby from after its read. So the holder's lease
//! ends first, and wall clocks do not matter.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::bucket::Key;
use crate::status::Status;

const RENEWALS_PER_LEASE: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// A name for this process that no other has.
pub(crate) fn instance_name() -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{host}-{}-{:08x}", std::process::id(), rand::random::<u32>())
}

#[derive(Deserialize, Serialize)]
struct Claim {
    /// `None` once it is released.
    holder: Option<String>,
    duration_ms: u64,
}

/// A lease that this instance has acquired.
pub(crate) struct Lease {
    key: Key,
    claim: Claim,
    expiry: watch::Sender<Instant>,
}

impl Lease {
    /// Stands by until the lease is free, released or expired, and takes it. Calls `on_handover` if this instance is not the one
    /// that held it last.
    pub(crate) async fn acquire(
        mut key: Key,
        instance: &str,
        duration: Duration,
        status: &Status,
        mut on_handover: impl FnMut(),
    ) -> anyhow::Result<Self> {
        let claim =
            Claim { holder: Some(instance.to_owned()), duration_ms: duration.as_millis().try_into()? };
        let (mut revision, mut unchanged_since) = (0, Instant::now());
        loop {
            let current: Option<Claim> = key.read().await?;
            if key.revision() != revision {
                (revision, unchanged_since) = (key.revision(), Instant::now());
            }
            if current.as_ref().is_none_or(|current| current.holder != claim.holder) {
                on_handover();
            }
            if let Some(Claim { holder: Some(holder), duration_ms }) = current
                && holder != instance
                && unchanged_since.elapsed() < Duration::from_millis(duration_ms)
            {
                status.standby(&holder);
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let expiry = Instant::now() + duration;
            if key.try_write(&claim).await? {
                return Ok(Self { key, claim, expiry: watch::Sender::new(expiry) });
            }
        }
    }

    /// When the lease ends unless it is renewed.
    pub(crate) fn expiry(&self) -> watch::Receiver<Instant> {
        self.expiry.subscribe()
    }

    /// Renews the lease until that fails.
    pub(crate) async fn keep(&mut self) -> anyhow::Result<Infallible> {
        let duration = Duration::from_millis(self.claim.duration_ms);
        loop {
            let expiry = *self.expiry.borrow();
            let renew = async {
                sleep(duration / RENEWALS_PER_LEASE).await;
                let sent = Instant::now();
                self.key.write(&self.claim).await.map(|()| sent)
            };
            let sent = timeout_at(expiry, renew).await.ok().context("the lease expired")?;
            self.expiry.send_replace(sent.context("renew the lease")? + duration);
        }
    }

    /// Lets a standby take over at once. If this fails, the lease expires instead.
    pub(crate) async fn release(mut self) {
        let release = async {
            // A canceled renewal may have changed the revision.
            let current: Option<Claim> = self.key.read().await?;
            if current.is_some_and(|current| current.holder == self.claim.holder) {
                self.key.write(&Claim { holder: None, duration_ms: 0 }).await?;
            }
            anyhow::Ok(())
        };
        if !matches!(timeout(RELEASE_TIMEOUT, release).await, Ok(Ok(()))) {
            tracing::warn!("failed to release a lease; a standby takes over when it expires");
        }
    }
}
