//! What the attempts of a dispatcher remember about events that have failed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::attempts::COUNTS_MAX;

/// Values by the event's sequence. While there are none, reading and removing take no lock.
pub(super) struct PerEvent<T> {
    values: Mutex<BTreeMap<u64, T>>,
    has_any: AtomicBool,
}

impl<T> Default for PerEvent<T> {
    fn default() -> Self {
        Self { values: Mutex::default(), has_any: AtomicBool::new(false) }
    }
}

impl<T: Clone> PerEvent<T> {
    pub(super) fn get(&self, seq: u64) -> Option<T> {
        if self.has_any.load(Ordering::Relaxed) { self.values.lock().get(&seq).cloned() } else { None }
    }

    /// At the limit, the oldest event is forgotten.
    pub(super) fn insert(&self, seq: u64, value: T) {
        let mut values = self.values.lock();
        values.insert(seq, value);
        if values.len() > COUNTS_MAX {
            values.pop_first();
        }
        self.has_any.store(true, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, seq: u64) {
        if self.has_any.load(Ordering::Relaxed) {
            let mut values = self.values.lock();
            values.remove(&seq);
            self.has_any.store(!values.is_empty(), Ordering::Relaxed);
        }
    }

    pub(super) fn clear(&self) {
        self.values.lock().clear();
        self.has_any.store(false, Ordering::Relaxed);
    }
}
