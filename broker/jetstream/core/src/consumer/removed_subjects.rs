//! Caches the subjects of individually removed messages, so that consumers can maintain their pending counts.
//!
//! A removed message cannot be read. A filtered consumer that had not reached it would have to recount all
//! pending messages, for every message that another consumer of a work queue acks. So the stream caches the
//! subjects of removed messages, from a consumer's first lookup and for as long as lookups continue. A cache
//! miss causes a recount; the cache is neither replicated nor persisted.

use std::sync::atomic::{AtomicBool, Ordering};

use foldhash::HashMap;

use crate::threshold::Threshold;

/// At least this many recent removals are cached. A consumer that is further behind recounts.
const CACHED_MIN: Threshold<usize> = Threshold::new("count.subjects", if cfg!(test) { 4 } else { 4096 }, 2);

/// The subjects of recently removed messages, by sequence.
#[derive(Debug, Default)]
pub(crate) struct RemovedSubjects {
    /// Whether a consumer has done a lookup since `newer` was started.
    is_in_use: AtomicBool,
    newer: HashMap<u64, Box<[u8]>>,
    older: HashMap<u64, Box<[u8]>>,
}

impl RemovedSubjects {
    /// Records a removal. Costs almost nothing while no consumer does lookups.
    #[inline]
    pub(crate) fn record(&mut self, seq: u64, subject: &[u8]) {
        if *self.is_in_use.get_mut() || !self.older.is_empty() {
            self.add(seq, subject);
        }
    }

    /// The subject of a removed message, if it is cached.
    pub(crate) fn subject(&self, seq: u64) -> Option<&[u8]> {
        self.is_in_use.store(true, Ordering::Relaxed);
        self.newer.get(&seq).or_else(|| self.older.get(&seq)).map(|subject| &**subject)
    }

    fn add(&mut self, seq: u64, subject: &[u8]) {
        self.newer.insert(seq, subject.into());
        if self.newer.len() < CACHED_MIN.get() {
            return;
        }
        if std::mem::take(self.is_in_use.get_mut()) {
            self.older = std::mem::take(&mut self.newer);
        } else {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_are_cached_while_lookups_continue() {
        let mut departures = RemovedSubjects::default();
        let mut seqs = 1..;
        let mut leave = |departures: &mut RemovedSubjects| {
            let seq = seqs.next().unwrap();
            departures.record(seq, b"a");
            seq
        };
        let unasked = leave(&mut departures);
        assert_eq!(departures.subject(unasked), None);

        for _ in 0..3 * CACHED_MIN.get() {
            let noted = leave(&mut departures);
            assert_eq!(departures.subject(noted), Some(&b"a"[..]));
            assert!(departures.newer.len() + departures.older.len() < 2 * CACHED_MIN.get());
        }
        for _ in 0..3 * CACHED_MIN.get() {
            leave(&mut departures);
        }

        assert!(departures.newer.is_empty() && departures.older.is_empty());
    }
}
