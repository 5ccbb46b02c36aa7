//! The duplicate window: recently stored message ids and their sequences.
//!
//! Memory holds a 128-bit hash per id; the ids themselves are in the messages. The hash is persisted, so it
//! must be the same on every node and in every release. It is keyed, but the key is public: accidental
//! collisions do not occur, and finding one deliberately takes about 2^64 attempts.

use levee_protocol::command::Undecodable;
use levee_protocol::feed::RemovedId;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::invariants::{Checked, may_scan, require};
use crate::rows::{RowKind, RowReader, StateRow, number_of_key};
use crate::stream::index::chunked::ChunkedQueue;
use crate::stream::index::shards::Shards;
use crate::threshold::Threshold;

/// Ids per row.
const PAGE: u64 = 256;
/// One command frees this many expired ids, and one more for each that was inserted since the last.
const FREED_MAX: Threshold<u64> = Threshold::new("dedup.freed", if cfg!(test) { 64 } else { 8192 }, 1);

/// The ids of one stream, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DuplicateWindow {
    /// It may begin with expired ids that are not freed yet. Those have no effect, and differ between replicas.
    seen: ChunkedQueue<Seen>,
    /// Ordinal of the first in `seen`.
    base: u64,
    /// Ids inserted since the last call of `expire`.
    inserted: u64,
    /// Ordinal of the oldest id in the window. Ordinals count every id ever inserted.
    head: u64,
    /// The low halves of the ordinals in `seen`, by the hash of their id.
    table: Shards<u32>,
    /// The first ordinal that has not been written to a row.
    unwritten: u64,
    /// The rows of pages below this have been deleted.
    rows_from: u64,
    /// The first ordinal whose id has changed since it was written.
    changed: Option<u64>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Seen {
    id: u128,
    seq: Seq,
    at: Timestamp,
}

impl DuplicateWindow {
    /// The sequence under which this id was stored.
    pub(crate) fn find(&self, MsgId(id): MsgId) -> Option<Seq> {
        let low = self.table.find(table_hash(id), |low| {
            let at = index(*low, self.base);
            self.seen[at].id == id && self.base + at as u64 >= self.head
        })?;
        Some(self.seen[index(*low, self.base)].seq)
    }

    /// Inserts an id that is not in the window. `at` must not decrease between calls.
    pub(crate) fn insert(&mut self, MsgId(id): MsgId, seq: Seq, at: Timestamp) {
        debug_assert!(self.find(MsgId(id)).is_none(), "a message id is stored once within the window");
        let ordinal = self.next();
        self.seen.push_back(Seen { id, seq, at });
        self.add_to_table(id, ordinal);
        self.inserted += 1;
    }

    /// Evicts ids that are older than the window.
    pub(crate) fn expire(&mut self, now: Timestamp, window: Nanos) {
        let freed_max = FREED_MAX.get() + std::mem::take(&mut self.inserted);
        self.head = self.partition_point(|seen| now.since(seen.at) >= window);
        if self.head > self.base {
            self.free_expired(freed_max);
        }
    }

    /// After a pause in the publishes, millions of ids may have expired at once.
    fn free_expired(&mut self, count_max: u64) {
        if self.head == self.next() {
            (self.seen, self.base) = (ChunkedQueue::default(), self.head);
            return self.table.clear();
        }
        let end = self.head.min(self.base + count_max);
        while self.base < end
            && let Some(oldest) = self.seen.pop_front()
        {
            self.table.remove(table_hash(oldest.id), |low| *low == self.base as u32);
            self.base += 1;
        }
        self.table.shrink(|low| table_hash(self.seen[index(*low, self.base)].id));
    }

    /// The first ordinal in the window that `is_before` rejects. It is usually near the head, so the search widens from there.
    fn partition_point(&self, is_before: impl Fn(&Seen) -> bool) -> u64 {
        let (mut low, mut high) = (self.head, self.next());
        while low < high {
            let probe = low + (low - self.head).min((high - low) / 2);
            if is_before(self.at(probe)) {
                low = probe + 1;
            } else {
                high = probe;
            }
        }
        low
    }

    /// Evicts the ids of messages from `seq` on that `is_kept` does not select. Each leaves a placeholder, because ordinals
    /// are consecutive.
    pub(crate) fn retain_from(&mut self, seq: u64, is_kept: impl Fn(u64) -> bool) {
        for ordinal in self.partition_point(|seen| seen.seq.0 < seq)..self.next() {
            let Seen { id, seq, .. } = *self.at(ordinal);
            if is_kept(seq.0) {
                continue;
            }
            self.table.remove(table_hash(id), |low| *low == ordinal as u32);
            // A hash of a hash is that of no message id.
            let placeholder = SipHasher13::new().hash(&id.to_le_bytes()).as_u128();
            self.seen[index(ordinal as u32, self.base)].id = placeholder;
            // A loaded window can not tell placeholders from ids, and all replicas must find the same.
            self.add_to_table(placeholder, ordinal);
            self.changed = Some(self.changed.map_or(ordinal, |first| first.min(ordinal)));
        }
    }

    /// When the newest id expires. Publishes evict expired ids themselves, so a tick is only needed to
    /// reclaim memory after the last publish.
    pub(crate) fn empty_at(&self, window: Nanos) -> Option<Timestamp> {
        self.seen.back().map(|newest| newest.at.plus(window))
    }

    /// The timestamp of the newest id.
    pub(crate) fn newest(&self) -> Timestamp {
        self.seen.back().map_or(Timestamp::ZERO, |newest| newest.at)
    }

    /// The ids of messages from `seq` on. Ids are inserted in sequence order.
    pub(crate) fn entries_from(&self, seq: u64) -> impl Iterator<Item = RemovedId> {
        (self.partition_point(|seen| seen.seq.0 < seq)..self.next()).map(|ordinal| {
            let Seen { id, seq, at } = *self.at(ordinal);
            let (hash_high, hash_low) = (table_hash(id >> 64), table_hash(id));
            RemovedId { seq: seq.0, at: at.0, hash_high, hash_low, batch: None }
        })
    }

    /// Ids in the window.
    pub(crate) fn len(&self) -> usize {
        (self.next() - self.head) as usize
    }

    /// The half-open range of ordinals in the window, which is stored in the state row.
    pub(crate) fn ordinals(&self) -> (u64, u64) {
        (self.head, self.next())
    }

    /// Checks the window of a stream that ends at `last`.
    pub(crate) fn check(&self, last: Seq, clock: Timestamp) -> Checked {
        require(
            self.seen.back().is_none_or(|newest| newest.seq <= last && newest.at <= clock),
            "the duplicate window is not ahead of the stream",
        )?;
        require(
            self.table.len() == self.seen.len(),
            "the duplicate window's table has one entry for each id",
        )?;
        require(
            !may_scan(self.len()) || self.entries_from(0).is_sorted_by(|a, b| a.seq <= b.seq && a.at <= b.at),
            "the duplicate window is ordered by sequence and by time",
        )
    }

    #[inline]
    fn add_to_table(&mut self, id: u128, ordinal: u64) {
        let hash_of = |low: &u32| table_hash(self.seen[index(*low, self.base)].id);
        self.table.insert_unique(table_hash(id), ordinal as u32, hash_of);
    }

    fn next(&self) -> u64 {
        self.base + self.seen.len() as u64
    }

    fn at(&self, ordinal: u64) -> &Seen {
        &self.seen[(ordinal - self.base) as usize]
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        let first_page = self.head / PAGE;
        for page in self.rows_from..first_page.min(self.unwritten.div_ceil(PAGE)) {
            rows.push(StateRow::delete(RowKind::Dedup, &page.to_be_bytes()));
        }
        self.rows_from = first_page;
        let mut from = self.unwritten.min(self.changed.take().unwrap_or(u64::MAX)).max(self.head);
        while from < self.next() {
            let page = from / PAGE;
            rows.push(self.page_row(page));
            from = (page + 1) * PAGE;
        }
        self.unwritten = self.next();
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        if self.head < self.next() {
            rows.extend((self.head / PAGE..=(self.next() - 1) / PAGE).map(|page| self.page_row(page)));
        }
    }

    fn page_row(&self, page: u64) -> StateRow {
        let first = (page * PAGE).max(self.head);
        let end = ((page + 1) * PAGE).min(self.next());
        let mut value = Vec::with_capacity(8 + usize::try_from(end - first).expect("a page is small") * 32);
        value.extend_from_slice(&first.to_le_bytes());
        for ordinal in first..end {
            let seen = self.at(ordinal);
            value.extend_from_slice(&seen.id.to_le_bytes());
            value.extend_from_slice(&seen.seq.0.to_le_bytes());
            value.extend_from_slice(&seen.at.0.to_le_bytes());
        }
        StateRow::put(RowKind::Dedup, &page.to_be_bytes(), value)
    }

    /// An empty window, ready to load its rows in key order.
    pub(crate) fn loading(head: u64) -> Self {
        Self { head, base: head, rows_from: head / PAGE, ..Self::default() }
    }

    /// Loads one row. It may contain ids that expired after it was written.
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        number_of_key(RowKind::Dedup, key)?;
        let mut reader = RowReader::new(RowKind::Dedup, value);
        let mut ordinal = u64::from_le_bytes(reader.bytes()?);
        while !reader.is_empty() {
            let id = u128::from_le_bytes(reader.bytes()?);
            let seq = Seq(u64::from_le_bytes(reader.bytes()?));
            let at = Timestamp(i64::from_le_bytes(reader.bytes()?));
            if ordinal >= self.head {
                if ordinal != self.next() {
                    return Err(reader.corrupt());
                }
                self.seen.push_back(Seen { id, seq, at });
            }
            ordinal += 1;
        }
        Ok(())
    }

    /// Finishes loading after the last row.
    pub(crate) fn loaded(&mut self, next: u64) -> Result<(), Undecodable> {
        if self.next() != next {
            return Err(Undecodable(format!("duplicate window ends at {} instead of {next}", self.next())));
        }
        self.unwritten = next;
        self.table = Shards::with_capacity(self.len());
        (self.head..next).for_each(|ordinal| self.add_to_table(self.at(ordinal).id, ordinal));
        Ok(())
    }
}

/// The position of an ordinal, given its low half. Memory runs out before a window has four billion ids.
fn index(low: u32, base: u64) -> usize {
    low.wrapping_sub(base as u32) as usize
}

/// The hash of a message id.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct MsgId(u128);

impl MsgId {
    pub(crate) fn of(text: &str) -> Self {
        let mut hasher = SipHasher13::new_with_keys(0x6c65_7665_655f_6964, 0x6475_706c_6963_6174);
        std::hash::Hasher::write(&mut hasher, text.as_bytes());
        Self(hasher.finish128().as_u128())
    }
}

impl From<&RemovedId> for MsgId {
    fn from(id: &RemovedId) -> Self {
        Self(u128::from(id.hash_high) << 64 | u128::from(id.hash_low))
    }
}

#[allow(clippy::cast_possible_truncation, reason = "the low half of a good hash is a good hash")]
fn table_hash(id: u128) -> u64 {
    id as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_noticed;

    #[test]
    fn the_hash_of_an_id_is_pinned() {
        assert_eq!(format!("{:032x}", MsgId::of("order-7").0), "5de071f9ceeea20faff1cb2f1af1a68b");
        assert_eq!(format!("{:032x}", MsgId::of("").0), "aa4fba948141ac8f56e8d9440a544198");
    }

    #[test]
    fn an_id_expires_when_it_is_as_old_as_the_window() {
        let mut window = DuplicateWindow::default();
        window.insert(MsgId::of("a"), Seq(1), Timestamp(0));
        window.insert(MsgId::of("b"), Seq(2), Timestamp(5));

        window.expire(Timestamp(9), Nanos(10));
        assert_eq!((window.find(MsgId::of("a")), window.find(MsgId::of("b"))), (Some(Seq(1)), Some(Seq(2))));
        window.expire(Timestamp(10), Nanos(10));
        assert_eq!((window.find(MsgId::of("a")), window.find(MsgId::of("b"))), (None, Some(Seq(2))));
        assert_eq!(window.empty_at(Nanos(10)), Some(Timestamp(15)));
    }

    #[test]
    fn many_ids_expire_at_once_and_are_freed_in_steps() {
        let id = |number: u64| MsgId::of(&format!("id-{number}"));
        let mut window = DuplicateWindow::default();
        for number in 0..20_000_u64 {
            window.insert(id(number), Seq(number), Timestamp(number.cast_signed()));
        }
        window.expire(Timestamp(19_999), Nanos(20_000));

        window.expire(Timestamp(19_999), Nanos(100));

        assert_eq!(window.len(), 100);
        assert_eq!(window.base, FREED_MAX.get());
        assert_eq!((window.find(id(19_899)), window.find(id(19_950))), (None, Some(Seq(19_950))));
        window.insert(id(19_899), Seq(20_000), Timestamp(19_999));
        for _ in 0..20_000 / FREED_MAX.get() {
            window.expire(Timestamp(19_999), Nanos(20_000));
            assert_eq!(window.find(id(19_899)), Some(Seq(20_000)));
        }
        assert_eq!((window.seen.len(), window.table.len(), window.table.shards().len()), (101, 101, 1));
    }

    #[test]
    fn rows_written_along_the_way_load_as_the_same_window() {
        let id = |step: u64| MsgId::of(&format!("id-{step}"));
        let mut window = DuplicateWindow::default();
        let mut rows = std::collections::BTreeMap::new();
        for step in 0..2000_u64 {
            window.insert(id(step), Seq(step + 1), Timestamp(step.cast_signed()));
            if step % 7 == 0 {
                window.expire(Timestamp(step.cast_signed()), Nanos(300));
            }
            if step % 113 == 0 {
                let mut dirty = Vec::new();
                window.dirty_rows(&mut dirty);
                for row in dirty {
                    match row.value {
                        Some(value) => rows.insert(row.key, value),
                        None => rows.remove(&row.key),
                    };
                }
                let (head, next) = window.ordinals();
                let mut loaded = DuplicateWindow::loading(head);
                for (key, value) in &rows {
                    loaded.load_row(key, value).unwrap();
                }
                loaded.loaded(next).unwrap();

                assert!(loaded.entries_from(0).eq(window.entries_from(0)));
                assert!(rows.len() <= 3, "expired pages are deleted");
                for seen in 0..=step {
                    assert_eq!(loaded.find(id(seen)), window.find(id(seen)));
                }
            }
        }
    }

    /// The ids "1" and up, each with its number as its sequence and time.
    fn numbered(count: u64) -> DuplicateWindow {
        let mut window = DuplicateWindow::default();
        for seq in 1..=count {
            window.insert(MsgId::of(&seq.to_string()), Seq(seq), Timestamp(seq.cast_signed()));
        }
        window
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        assert_noticed::<DuplicateWindow>(
            || numbered(3),
            |it| it.check(Seq(3), Timestamp(3)),
            &[
                ("one entry", |it| it.table.clear()),
                ("ordered", |it| it.seen[0].seq = Seq(3)),
                ("ordered", |it| it.seen[0].at = Timestamp(3)),
            ],
        );
    }

    #[test]
    fn only_the_ids_of_lost_messages_are_evicted() {
        let mut window = numbered(6);
        window.expire(Timestamp(6), Nanos(5));

        window.retain_from(3, |seq| seq == 4);

        let found = (1..=6).filter_map(|seq| window.find(MsgId::of(&seq.to_string())));
        assert_eq!(Vec::from_iter(found), [Seq(2), Seq(4)]);
        assert_eq!((window.newest(), window.check(Seq(6), Timestamp(6))), (Timestamp(6), Ok(())));
    }

    #[test]
    fn a_window_that_is_loaded_from_all_rows_deletes_exactly_those() {
        let (mut window, mut rows, mut deleted) = (numbered(4 * PAGE), Vec::new(), Vec::new());
        window.expire(Timestamp(600), Nanos(0));
        window.all_rows(&mut rows);
        let mut loaded = DuplicateWindow::loading(600);
        for row in &rows {
            loaded.load_row(&row.key, row.value.as_ref().unwrap()).unwrap();
        }
        loaded.loaded(4 * PAGE).unwrap();
        assert!(loaded.entries_from(0).eq(window.entries_from(0)));

        loaded.expire(Timestamp(2000), Nanos(0));
        loaded.dirty_rows(&mut deleted);

        assert_eq!(deleted, Vec::from_iter(rows.iter().map(|row| StateRow::delete(row.kind, &row.key))));
    }

    #[test]
    fn ids_are_found_where_the_low_half_of_their_ordinals_wraps() {
        let id = |seq: u64| MsgId::of(&seq.to_string());
        let mut window = DuplicateWindow::loading(u64::from(u32::MAX) - 2);
        (1..=6).for_each(|seq| window.insert(id(seq), Seq(seq), Timestamp(seq.cast_signed())));

        for now in 0..=6_u64 {
            window.expire(Timestamp(now.cast_signed()), Nanos(0));
            assert!((1..=6).filter_map(|seq| window.find(id(seq))).eq((now + 1..=6).map(Seq)));
        }
    }
}
