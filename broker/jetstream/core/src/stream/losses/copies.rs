//! What mirrors and sources have lost. The log does not know them, so the leader notes their fetches. A loss counts when the
//! reader fetches again, because one that stays away may have been deleted.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::{Nanos, Timestamp};

use super::{Loss, LossCount};
use crate::stream::StreamMachine;

/// Further readers are not watched.
const READERS_MAX: usize = 256;
/// A reader that has not fetched for this long is dropped when another arrives.
const ABSENCE_MAX: Nanos = Nanos::from_secs(86_400);

/// By [`Reader::consumer`], which depends on the filters too. Fetches share the stream, so they need the lock.
#[derive(Debug, Default)]
pub(super) struct Copies(Mutex<BTreeMap<String, CopyLosses>>);

#[derive(Debug, Default)]
struct CopyLosses {
    name: String,
    filters: Filters,
    fetched_at: Timestamp,
    /// The sequence after the last response.
    next: u64,
    /// With filters, the matching messages from `next` on that were evicted.
    evicted: u64,
    /// Without filters, the end of the evictions that a fetch has been compared with.
    counted_to: u64,
    unread: LossCount,
}

impl Copies {
    /// Returns the number of readers that it has checked.
    pub(super) fn note_evicted(&mut self, seq: u64, subject: &[u8]) -> usize {
        let readers = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        for copy in readers.values_mut().filter(|copy| seq >= copy.next && !copy.filters.is_empty()) {
            copy.evicted += u64::from(copy.filters.matches(subject));
        }
        readers.len()
    }

    pub(super) fn has_filtered(&mut self) -> bool {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).values().any(|copy| !copy.filters.is_empty())
    }

    /// One for each stream, which may have several sources here.
    pub(super) fn losses(&self) -> Vec<Loss> {
        let readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sums = BTreeMap::<String, LossCount>::new();
        for CopyLosses { name, unread, .. } in readers.values().filter(|copy| copy.unread.count > 0) {
            let sum = sums.entry(name.clone()).or_default();
            sum.add(unread.count, unread.last_at.max(sum.last_at));
        }
        let loss = |(reader, unread)| Loss {
            reader,
            is_consumer: false,
            unread,
            dead_letters: LossCount::default(),
        };
        sums.into_iter().map(loss).collect()
    }
}

impl StreamMachine {
    /// Takes the response that this state has given to a mirror or source.
    pub fn note_fetch(&self, reader: &Reader, request: &FetchRequest, answer: &FetchAnswer, now: Timestamp) {
        let mut readers = self.losses.copies.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A reader has not lost what was removed before its start.
        let is_new = request.from <= request.start_seq;
        if is_new || !readers.contains_key(&reader.consumer) {
            readers.retain(|key, copy| *key != reader.consumer && now.since(copy.fetched_at) < ABSENCE_MAX);
            if readers.len() < READERS_MAX {
                let Reader { stream, site, .. } = reader;
                let name = if site.is_empty() { stream.clone() } else { format!("{stream} of site {site}") };
                let filters = request.filters.iter().filter_map(|text| Filter::parse(text).ok()).collect();
                readers
                    .insert(reader.consumer.clone(), CopyLosses { name, filters, ..CopyLosses::default() });
            }
        }
        let Some(copy) = readers.get_mut(&reader.consumer) else { return };
        let run = &self.losses.last_evicted;
        if copy.filters.is_empty() && !is_new {
            copy.unread.add(run.end.saturating_sub(answer.from.max(run.start).max(copy.counted_to)), now);
        } else if answer.from <= copy.next {
            // Otherwise another leader has served it meanwhile.
            copy.unread.add(copy.evicted, now);
        }
        copy.next = (answer.through + 1).max(answer.from);
        (copy.evicted, copy.counted_to, copy.fetched_at) = (0, run.end, now);
    }
}
