//! Whether the store has failed. A failure is permanent until the restart.

use parking_lot::{Mutex, RwLock};

use crate::error::Error;
use crate::metrics;

/// Callback that receives the reason why the store failed.
type Watcher = Box<dyn Fn(&str) + Send>;

/// The store's failure state, and the callbacks to notify of a failure.
#[derive(Default)]
pub(crate) struct Health {
    failed: RwLock<Option<String>>,
    watchers: Mutex<Vec<Watcher>>,
}

impl Health {
    pub(crate) fn failed(&self) -> Option<String> {
        self.failed.read().clone()
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.failed.read().clone().map_or(Ok(()), |reason| Err(Error::Failed(reason)))
    }

    pub(crate) fn watch(&self, watcher: Box<dyn Fn(&str) + Send>) {
        let mut watchers = self.watchers.lock();
        match self.failed() {
            Some(reason) => watcher(&reason),
            None => watchers.push(watcher),
        }
    }

    pub(crate) fn fail(&self, reason: &str) {
        tracing::error!(reason, "writing to the store failed; it accepts no more writes, restart the server");
        metrics::failed();
        let watchers = self.watchers.lock();
        self.failed.write().get_or_insert_with(|| reason.to_owned());
        for watcher in &*watchers {
            watcher(reason);
        }
    }
}
