//! The reader's end of a feed.

use levee_protocol::feed::{Cut, Progress, Update};
use levee_protocol::record::{Block, BlockBuilder, RecordFlags};
use levee_protocol::time::{Nanos, Timestamp};

use crate::mirror::server::MESSAGES_MAX;

/// Updates are merged up to this size. A live feed brings one for each commit of the origin, and the reader must not fall
/// behind just because its own commits are slower.
const MERGED_BYTES_MAX: usize = 512 << 10;

/// Checks the order of one feed's updates, and counts them for the origin's credit.
#[derive(Debug, Default)]
pub struct FeedReader {
    number: u64,
    consumed_bytes: u64,
}

/// An update was lost or overtaken. The reader must subscribe again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct OutOfOrder;

/// How far a reader is behind its origin in time, as of the last update.
#[derive(Debug, Default)]
pub struct Delay {
    time: Nanos,
    last_update: Option<Timestamp>,
}

impl Delay {
    /// Takes an update that has arrived at `now`, before it is stored.
    pub fn on_update(&mut self, update: &Update, now: Timestamp) {
        let answer = &update.answer;
        let waited =
            self.last_update.replace(now).map_or(Nanos::ZERO, |last| now.since(last).max(Nanos::ZERO));
        // The checksum is compared when the messages are stored.
        let block = Block::parse_compared(answer.block.clone()).ok().filter(|block| block.count() > 0);
        self.time = match block {
            Some(block) => Timestamp(update.last_time).since(block.record(0).timestamp).max(Nanos::ZERO),
            None if answer.pending.map_or(answer.through >= answer.last_seq, |count| count == 0) => {
                Nanos::ZERO
            }
            // What the reader lacks has no known time, and has grown older.
            None => Nanos(self.time.0.saturating_add(waited.0)),
        };
    }

    /// How much newer the origin's last message is than the first of the last update. It grows while the updates bring none.
    #[must_use]
    pub fn time(&self) -> Nanos {
        self.time
    }
}

impl FeedReader {
    /// Takes an update of so many encoded bytes. False if it is a duplicate.
    pub fn accept(&mut self, update: &Update, bytes: usize) -> Result<bool, OutOfOrder> {
        if update.number > self.number {
            return Err(OutOfOrder);
        }
        let is_new = update.number == self.number;
        if is_new {
            self.number += 1;
            self.consumed_bytes += bytes as u64;
        }
        Ok(is_new)
    }

    /// Bytes of all updates that were taken.
    #[must_use]
    pub fn consumed_bytes(&self) -> u64 {
        self.consumed_bytes
    }

    /// The report that everything up to `stored_seq` is committed.
    #[must_use]
    pub fn progress(&self, window_bytes: u64, stored_seq: u64, identity: String) -> Progress {
        Progress {
            consumed_bytes: self.consumed_bytes,
            window_bytes,
            stored_seq,
            identity,
            ..Progress::default()
        }
    }

    /// How many of these consecutive updates can be merged into one; at least the first.
    pub fn mergeable<'a>(updates: impl IntoIterator<Item = &'a Update>) -> usize {
        let (mut count, mut messages, mut bytes, mut identity) = (0, 0, 0, None);
        for update in updates {
            let answer = &update.answer;
            messages += answer.seqs.len() + update.removed_ids.len();
            bytes += answer.block.len();
            let is_plain = answer.error.is_empty() && !answer.elsewhere && update.seeded.is_empty();
            let fits = messages <= MESSAGES_MAX.get() && bytes <= MERGED_BYTES_MAX;
            // Changes refer to the messages before them, so they stay in front.
            // A cut that lies further ahead would delay the one before it.
            let follows = count == 0
                || (update.changes.is_none()
                    && update.cut.as_ref().is_none_or(|cut| cut.seq <= answer.through));
            if !(is_plain && fits && follows && *identity.get_or_insert(&answer.identity) == &answer.identity)
            {
                break;
            }
            count += 1;
        }
        count.max(1)
    }

    /// One update that does what these [`mergeable`](Self::mergeable) ones do. `None` if one of them is malformed.
    #[must_use]
    pub fn merge(mut updates: Vec<Update>) -> Option<Update> {
        let mut merged = updates.pop()?;
        let Some(first) = updates.first_mut() else { return Some(merged) };
        let (from, changes) = (first.answer.from, first.changes.take());
        let mut cuts = updates.iter().chain([&merged]).filter_map(|update| update.cut.as_ref());
        let cut = cuts.next().map(|first| cuts.fold(first.clone(), Cut::followed_by));
        let all = || updates.iter().chain([&merged]);
        let mut block = BlockBuilder::timed(all().map(|update| update.answer.block.len()).sum());
        let (mut seqs, mut ids, mut pending) = (Vec::new(), Vec::new(), None);
        for Update { answer, removed_ids, .. } in all() {
            if let Some(messages) = answer.messages().ok()? {
                (0..messages.count())
                    .for_each(|at| block.push_timed(RecordFlags::COPIED, &messages.record(at)));
            }
            seqs.extend_from_slice(&answer.seqs);
            ids.extend_from_slice(removed_ids);
            let left = pending.map(|pending: u64| pending.saturating_sub(answer.seqs.len() as u64));
            pending = answer.pending.or(left);
        }
        let answer = &mut merged.answer;
        if !seqs.is_empty() {
            answer.block = block.finish(Timestamp(merged.last_time)).as_bytes().clone();
        }
        (answer.from, answer.seqs, answer.pending) = (from, seqs, pending);
        (merged.changes, merged.removed_ids, merged.cut) = (changes, ids, cut);
        Some(merged)
    }
}
