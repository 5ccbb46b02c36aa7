//! Hot path: holds back clients' messages after the process has stood still, because its peers may have closed their links
//! (broker/design/routing.md). An open gate costs a reading of the clock for each chunk.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use levee_runtime::clock;
use tokio::sync::Notify;

/// It stays open only while a task keeps renewing it. So it is closed from the first instant after a pause, whichever task runs
/// first.
pub struct PauseGate {
    /// In [`clock::uptime`], which also counts a suspend.
    open_until: AtomicU64,
    opened: Notify,
}

impl Default for PauseGate {
    fn default() -> Self {
        Self { open_until: AtomicU64::new(u64::MAX), opened: Notify::new() }
    }
}

impl PauseGate {
    /// If it is closed, the future to await before routing what a client or a link has sent.
    #[inline]
    #[must_use]
    pub fn hold(&self) -> Option<BoxFuture<'_, ()>> {
        self.is_closed_at(clock::uptime()).then(|| Box::pin(self.wait()) as BoxFuture<'_, ()>)
    }

    /// Whether it is closed at this [`clock::uptime`].
    #[inline]
    #[must_use]
    pub fn is_closed_at(&self, uptime: u64) -> bool {
        uptime > self.open_until.load(Ordering::SeqCst)
    }

    /// Opens it until this [`clock::uptime`].
    pub fn open_until(&self, uptime: u64) {
        self.open_until.store(uptime, Ordering::SeqCst);
        self.opened.notify_waiters();
    }

    async fn wait(&self) {
        loop {
            // It gets every notification from here on, also before it is polled.
            let opened = self.opened.notified();
            if !self.is_closed_at(clock::uptime()) {
                return;
            }
            opened.await;
        }
    }
}
