//! The checkpoint format of the subject index.
//!
//! Each subject has its own row. The store inserts rows one by one, which is expensive when thousands of
//! subjects change between checkpoints, most of them repeatedly. A checkpoint with many changes therefore
//! packs them into a **page**, a row that is written once. Only the newest pages are kept. When the oldest is
//! evicted, its subjects that have not changed since get their own rows. A page entry supersedes the
//! subject's row and all older pages.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;

use levee_protocol::command::Undecodable;
use prost::encoding::encode_varint;

use super::shards::Shards;
use super::subjects::{DIRTY, FIRST_IS_BOUND, HAS_ROW, IN_PAGE, IndexedMessage, SubjectEntry, SubjectIndex};
use crate::rows::{RowKind, RowReader, StateRow, number_of_key};
use crate::threshold::Threshold;

/// The minimum number of changed subjects that starts paging. Small in tests, so that they use pages with few
/// subjects.
const PAGED_MIN: Threshold<usize> = Threshold::new("checkpoint.paged", if cfg!(test) { 3 } else { 512 }, 1);
/// The most subjects per page. A checkpoint under load has 8,000 to 16,000.
const PAGE_LEN: Threshold<usize> = Threshold::new("checkpoint.page", if cfg!(test) { 4 } else { 16_384 }, 2);
/// If more subjects were removed than this, and more than remain, all subject rows are deleted at once.
pub(crate) const BULK_DELETE_THRESHOLD: Threshold<usize> =
    Threshold::new("checkpoint.bulk", if cfg!(test) { 3 } else { 32_768 }, 1);
/// The most pages kept. All are read when the stream is loaded.
const PAGES_MAX: Threshold<usize> = Threshold::new("checkpoint.pages", if cfg!(test) { 3 } else { 32 }, 2);
/// The approximate size limit of all pages; the newest is always kept. Subjects with a history take more
/// space.
const PAGES_BYTES_MAX: usize = 32 << 20;
/// A new index hashes this many subjects before it inserts them.
const HASHED_TOGETHER: usize = if cfg!(test) { 3 } else { 1024 };

/// The pages on disk.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    /// The number of the oldest page still needed.
    first: u64,
    /// Oldest first.
    kept: VecDeque<Page>,
    /// Their approximate total size.
    bytes: usize,
    /// The pages from this number up to `first` are obsolete but still on disk.
    stale: u64,
}

#[derive(Debug, Default)]
struct Page {
    /// The index positions of its subjects.
    subjects: Vec<u32>,
    bytes: usize,
}

impl Pages {
    /// Marks all pages as obsolete.
    pub(crate) fn clear(&mut self) {
        self.first = self.next();
        self.kept.clear();
        self.bytes = 0;
    }

    fn next(&self) -> u64 {
        self.first + self.kept.len() as u64
    }

    fn push(&mut self, page: Page) {
        self.bytes += page.bytes;
        self.kept.push_back(page);
    }

    /// Evicts the oldest page if a limit is exceeded.
    fn pop(&mut self) -> Option<(u64, Page)> {
        let are_too_many =
            self.kept.len() > PAGES_MAX.get() || (self.kept.len() > 1 && self.bytes > PAGES_BYTES_MAX);
        let page = are_too_many.then(|| self.kept.pop_front()).flatten()?;
        self.first += 1;
        self.bytes -= page.bytes;
        Some((self.first - 1, page))
    }
}

impl SubjectIndex {
    /// The approximate number of subjects that `dirty_rows` would write or delete.
    pub(crate) fn unwritten_rows(&self) -> usize {
        self.dirty.len() + self.removed_on_disk.len()
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        let from = rows.len();
        if self.removed_on_disk.len() > self.len().max(BULK_DELETE_THRESHOLD.get()) {
            self.rewrite_all();
        }
        if std::mem::take(&mut self.are_rows_stale) {
            rows.push(StateRow::delete_subjects());
        }
        let mut changed = std::mem::take(&mut self.dirty);
        changed.retain(|position| {
            let entry = &mut self.entries[*position as usize];
            // A position is listed twice if its subject was removed and another reused it.
            let is_first = entry.flags & DIRTY != 0;
            entry.flags &= !DIRTY;
            is_first
        });
        let gone = self.take_removed(rows);
        if self.pages.kept.is_empty() && changed.len() < PAGED_MIN.get() {
            rows.extend(changed.into_iter().map(|position| self.row(position)));
        } else if changed.len() + gone.len() > 0 {
            self.add_pages(&changed, &gone, rows);
        }
        let stale = std::mem::replace(&mut self.pages.stale, self.pages.first)..self.pages.first;
        rows.extend(stale.map(|page| StateRow::delete(RowKind::SubjectPage, &page.to_be_bytes())));
        // The store inserts sorted rows faster. Sorting also puts a row that deletes a whole kind first.
        rows[from..].sort_unstable_by(|one, other| (one.kind, &one.key).cmp(&(other.kind, &other.key)));
    }

    /// Schedules the deletion of all subject rows and pages, and a rewrite of the remaining subjects.
    fn rewrite_all(&mut self) {
        self.are_rows_stale = true;
        self.removed_on_disk.clear();
        self.pages.clear();
        self.dirty.clear();
        for (position, entry) in (0..).zip(&mut self.entries).filter(|(_, entry)| entry.count > 0) {
            entry.flags = (entry.flags & !(HAS_ROW | IN_PAGE)) | DIRTY;
            self.dirty.push(position);
        }
    }

    /// Deletes the rows of subjects without messages, and returns those that are still in pages.
    fn take_removed(&mut self, rows: &mut Vec<StateRow>) -> Vec<Box<[u8]>> {
        let mut in_pages = Vec::new();
        for (subject, flags) in std::mem::take(&mut self.removed_on_disk) {
            if let Some(position) = self.position(&subject) {
                self.entries[position as usize].flags |= flags & HAS_ROW;
                continue;
            }
            if flags & HAS_ROW != 0 {
                rows.push(StateRow::delete(RowKind::Subject, &subject));
            }
            if flags & IN_PAGE != 0 {
                in_pages.push(subject);
            }
        }
        in_pages
    }

    /// Writes new pages, and individual rows for the subjects of the pages they evict.
    fn add_pages(&mut self, changed: &[u32], gone: &[Box<[u8]>], rows: &mut Vec<StateRow>) {
        let added = changed.len().max(gone.len()).div_ceil(PAGE_LEN.get());
        let mut changed = changed.chunks(PAGE_LEN.get());
        for _ in 0..added {
            let mut page = Page { subjects: changed.next().unwrap_or_default().to_vec(), bytes: 0 };
            for position in &page.subjects {
                let entry = &mut self.entries[*position as usize];
                entry.flags |= IN_PAGE;
                entry.page = low_end(self.pages.next());
                page.bytes += entry.page_bytes();
            }
            self.pages.push(page);
        }
        while let Some((page, Page { subjects, .. })) = self.pages.pop() {
            for position in subjects {
                let entry = &mut self.entries[position as usize];
                if entry.flags & IN_PAGE != 0 && entry.page == low_end(page) {
                    entry.flags &= !IN_PAGE;
                    rows.push(self.row(position));
                }
            }
        }
        // Some new pages may have been evicted immediately. All older pages then were too, so their
        // tombstones are not needed.
        let left = added.min(self.pages.kept.len());
        let mut gone = gone.chunks(PAGE_LEN.get()).skip(added - left);
        for (number, page) in (self.pages.first..).zip(&self.pages.kept).skip(self.pages.kept.len() - left) {
            let value = self.encode_page(page, gone.next().unwrap_or_default());
            rows.push(StateRow::put(RowKind::SubjectPage, &number.to_be_bytes(), value));
        }
    }

    fn row(&mut self, position: u32) -> StateRow {
        let entry = &mut self.entries[position as usize];
        entry.flags |= HAS_ROW;
        entry.row()
    }

    fn encode_page(&self, page: &Page, gone: &[Box<[u8]>]) -> Vec<u8> {
        let mut value = Vec::with_capacity(page.bytes);
        let mut put = |text: &[u8]| {
            encode_varint(text.len() as u64, &mut value);
            value.extend_from_slice(text);
        };
        let mut entry_value = Vec::new();
        for position in &page.subjects {
            let entry = &self.entries[*position as usize];
            entry_value.clear();
            entry.encode(&mut entry_value);
            put(&entry.text);
            put(&entry_value);
        }
        for subject in gone {
            put(subject);
            put(&[]);
        }
        value
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.iter().map(SubjectEntry::row));
    }

    /// Sizes an empty index for `count` subjects.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.entries.reserve(count);
        self.branches.reserve(count);
    }

    /// Loads the row of one subject. It can be found only after `load_pages`.
    pub(crate) fn load_row(&mut self, subject: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        if self.entries.len() >= u32::MAX as usize {
            return Err(Undecodable("too many subjects".into()));
        }
        let mut entry = SubjectEntry { text: subject.into(), flags: HAS_ROW, ..SubjectEntry::default() };
        entry.decode(value)?;
        self.entries.push(entry);
        Ok(())
    }

    /// Builds the hash table and the branches for the entries of a new index.
    pub(crate) fn index_entries(&mut self) {
        debug_assert!(self.table.is_empty(), "no entry is indexed twice");
        let count = u32::try_from(self.entries.len()).expect("positions are u32");
        let text = |position: u32| &*self.entries[position as usize].text;
        let hash_of = |position: &u32| self.hasher.hash_one(text(*position));
        self.table = Shards::with_capacity(self.entries.len());
        // Each insertion into a large table misses the cache. The misses overlap only if there is no other work between them.
        let mut hashes = Vec::new();
        for first in (0..count).step_by(HASHED_TOGETHER) {
            hashes.clear();
            hashes.extend((first..count).take(HASHED_TOGETHER).map(|position| hash_of(&position)));
            for (hash, position) in hashes.iter().zip(first..) {
                self.table.insert_unique(*hash, position, hash_of);
            }
        }
        self.branches.extend(0..count, text);
        self.text_bytes = self.entries.iter().map(|entry| entry.text.len()).sum();
    }

    /// Completes a load after all subject rows, with the pages in key order.
    pub(crate) fn load_pages(&mut self, pages: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<(), Undecodable> {
        self.index_entries();
        for (key, value) in pages {
            let number = number_of_key(RowKind::SubjectPage, key)?;
            if self.pages.kept.is_empty() {
                (self.pages.first, self.pages.stale) = (number, number);
            }
            if number != self.pages.next() {
                return Err(Undecodable(format!("subject page {} is missing", self.pages.next())));
            }
            let page = Page { subjects: self.load_page(number, value)?, bytes: value.len() };
            self.pages.push(page);
        }
        Ok(())
    }

    fn load_page(&mut self, number: u64, value: &[u8]) -> Result<Vec<u32>, Undecodable> {
        let mut subjects = Vec::new();
        let mut reader = RowReader::new(RowKind::SubjectPage, value);
        while !reader.is_empty() {
            let (subject, value) = (reader.text()?, reader.text()?);
            if value.is_empty() {
                if let Some(position) = self.position(subject) {
                    self.take_entry(position);
                }
                continue;
            }
            let position = self.find_or_add(subject, 0);
            let entry = &mut self.entries[position as usize];
            entry.decode(value)?;
            entry.flags |= IN_PAGE;
            entry.page = low_end(number);
            subjects.push(position);
        }
        Ok(subjects)
    }
}

/// The low 16 bits of a page number, enough to distinguish the pages that are kept.
fn low_end(page: u64) -> u16 {
    let [low, high, ..] = page.to_le_bytes();
    u16::from_le_bytes([low, high])
}

impl SubjectEntry {
    /// The approximate size of the entry in a page.
    fn page_bytes(&self) -> usize {
        let history = self.history.as_ref().map_or(0, |history| history.len());
        self.text.len() + 24 + 8 * history
    }

    fn row(&self) -> StateRow {
        let mut value = Vec::with_capacity(24);
        self.encode(&mut value);
        StateRow::put(RowKind::Subject, &self.text, value)
    }

    fn encode(&self, value: &mut Vec<u8>) {
        let mut put = |number: u64| encode_varint(number, value);
        put(u64::from(self.flags & FIRST_IS_BOUND));
        put(self.count);
        put(self.first);
        put(self.last - self.first);
        put(u64::from(self.last_bytes));
        let mut before = 0;
        for held in self.history.iter().flat_map(|history| history.iter()) {
            put(held.seq - before);
            put(u64::from(held.bytes));
            before = held.seq;
        }
    }

    /// Decodes all fields except the subject and its location on disk.
    fn decode(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        let mut reader = RowReader::new(RowKind::Subject, value);
        let flags = u8::try_from(reader.number()?).map_err(|_| reader.corrupt())?;
        self.flags = (self.flags & !FIRST_IS_BOUND) | (flags & FIRST_IS_BOUND);
        self.count = reader.number()?;
        self.first = reader.number()?;
        self.last = self.first.checked_add(reader.number()?).ok_or_else(|| reader.corrupt())?;
        self.last_bytes = u32::try_from(reader.number()?).map_err(|_| reader.corrupt())?;
        let mut history = VecDeque::new();
        let mut seq = 0_u64;
        while !reader.is_empty() {
            seq = seq.checked_add(reader.number()?).ok_or_else(|| reader.corrupt())?;
            let bytes = u32::try_from(reader.number()?).map_err(|_| reader.corrupt())?;
            history.push_back(IndexedMessage { seq, bytes });
        }
        self.history = (!history.is_empty()).then(|| Box::new(history));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::subject::Filter;

    use super::*;

    /// The rows on disk, by kind and key.
    type Disk = BTreeMap<(RowKind, Vec<u8>), Vec<u8>>;

    fn publish(index: &mut SubjectIndex, subjects: &[&str], seq: u64) {
        for (subject, seq) in subjects.iter().zip(seq..) {
            index.stored(subject.as_bytes(), IndexedMessage { seq, bytes: 1 }, false);
        }
    }

    /// Returns the subjects whose own rows were written or deleted.
    fn checkpoint(index: &mut SubjectIndex, disk: &mut Disk) -> Vec<String> {
        let mut rows = Vec::new();
        index.dirty_rows(&mut rows);
        let mut changed = Vec::new();
        for row in rows {
            if row.kind == RowKind::Subject {
                changed.push(String::from_utf8(row.key.clone()).unwrap());
            }
            if row.deletes_kind() {
                disk.retain(|(kind, _), _| *kind != row.kind);
                continue;
            }
            let StateRow { kind, key, value } = row;
            match value {
                Some(value) => disk.insert((kind, key), value),
                None => disk.remove(&(kind, key)),
            };
        }
        changed
    }

    fn load(disk: &Disk) -> SubjectIndex {
        let mut index = SubjectIndex::default();
        let mut pages = BTreeMap::new();
        for ((kind, key), value) in disk {
            match kind {
                RowKind::Subject => index.load_row(key, value).unwrap(),
                _ => drop(pages.insert(key.clone(), value.clone())),
            }
        }
        index.load_pages(&pages).unwrap();
        index
    }

    fn all_rows(index: &SubjectIndex) -> Vec<StateRow> {
        let mut rows = Vec::new();
        index.all_rows(&mut rows);
        rows.sort();
        rows
    }

    #[test]
    fn frequently_changing_subjects_get_no_rows_until_they_are_idle() {
        let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
        publish(&mut index, &["rests", "a", "b", "c"], 1);
        assert!(checkpoint(&mut index, &mut disk).is_empty());
        for round in 1..=PAGES_MAX.get() as u64 {
            publish(&mut index, &["a", "b", "c"], 10 * round);
            let written = checkpoint(&mut index, &mut disk);
            let expected: &[&str] = if round == PAGES_MAX.get() as u64 { &["rests"] } else { &[] };
            assert_eq!(written, expected, "round {round}");
            assert_eq!(all_rows(&load(&disk)), all_rows(&index));
        }
        let pages = disk.keys().filter(|(kind, _)| *kind == RowKind::SubjectPage).count();
        assert_eq!(pages, PAGES_MAX.get());
    }

    #[test]
    fn a_removed_subject_is_not_resurrected_by_an_older_page() {
        let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
        publish(&mut index, &["a", "b", "c", "d"], 1);
        checkpoint(&mut index, &mut disk);
        index.removed(b"a", 1);
        checkpoint(&mut index, &mut disk);

        let mut loaded = load(&disk);

        assert_eq!(loaded.len(), 3);
        publish(&mut loaded, &["a"], 9);
        checkpoint(&mut loaded, &mut disk);
        assert_eq!(load(&disk).get(b"a").map(|entry| (entry.first, entry.count)), Some((9, 1)));
    }

    #[test]
    fn few_changes_and_page_overflow_are_written_as_rows() {
        let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
        publish(&mut index, &["a", "b"], 1);
        assert_eq!(checkpoint(&mut index, &mut disk), ["a", "b"]);

        let many: Vec<String> =
            (0..3 * PAGES_MAX.get() * PAGE_LEN.get()).map(|number| format!("s.{number}")).collect();
        publish(&mut index, &many.iter().map(String::as_str).collect::<Vec<_>>(), 10);

        assert_eq!(checkpoint(&mut index, &mut disk).len(), 2 * PAGES_MAX.get() * PAGE_LEN.get());
        assert_eq!(all_rows(&load(&disk)), all_rows(&index));
        index.clear();
        checkpoint(&mut index, &mut disk);
        assert_eq!(disk, Disk::new());
    }

    #[test]
    fn a_bulk_removal_deletes_all_subject_rows_and_rewrites_the_rest() {
        fn remove_five(index: &mut SubjectIndex) {
            for (subject, seq) in [b"a", b"b", b"c", b"d", b"e"].into_iter().zip(1..) {
                index.removed(subject, seq);
            }
        }
        for (clears, expected) in [(true, vec!["", "a"]), (false, vec!["", "a", "f"])] {
            let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
            for (subject, seq) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(1..) {
                publish(&mut index, &[subject], seq);
                assert_eq!(checkpoint(&mut index, &mut disk), [subject]);
            }

            if clears {
                index.clear()
            } else {
                remove_five(&mut index)
            }
            publish(&mut index, &["a"], 7);

            assert_eq!(checkpoint(&mut index, &mut disk), expected);
            assert_eq!(all_rows(&load(&disk)), all_rows(&index));
            index.removed(b"a", 7);
            assert_eq!(checkpoint(&mut index, &mut disk), ["a"], "only what is written since is deleted");
        }
    }

    #[test]
    fn few_subjects_that_are_left_of_many_move_to_a_smaller_index_and_their_rows_stay_right() {
        let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
        let many: Vec<String> = (1..=40).map(|number| format!("s.{number}")).collect();
        publish(&mut index, &many.iter().map(String::as_str).collect::<Vec<_>>(), 1);
        checkpoint(&mut index, &mut disk);
        // Removes a few at a time, to avoid the bulk deletion of all subject rows.
        let gone: Vec<(&String, u64)> = many.iter().zip(1..).skip(1).take(37).collect();
        for some in gone.chunks(BULK_DELETE_THRESHOLD.get()) {
            for (subject, seq) in some {
                index.removed(subject.as_bytes(), *seq);
            }
            checkpoint(&mut index, &mut disk);
        }
        publish(&mut index, &["s.40"], 41);
        checkpoint(&mut index, &mut disk);
        publish(&mut index, &["s.1"], 42);

        index.shrink();

        assert_eq!((index.entries.len(), index.len()), (3, 3));
        let found = index.matching(&[Filter::parse("s.*").unwrap()]);
        let mut found: Vec<_> = found.into_iter().map(|entry| (entry.last, entry.count)).collect();
        found.sort_unstable();
        assert_eq!(found, [(39, 1), (41, 2), (42, 2)]);
        checkpoint(&mut index, &mut disk);
        assert_eq!(all_rows(&load(&disk)), all_rows(&index));
        index.removed(b"s.39", 39);
        checkpoint(&mut index, &mut disk);
        assert_eq!(all_rows(&load(&disk)), all_rows(&index));
    }

    #[test]
    fn a_missing_page_is_noticed() {
        let (mut index, mut disk) = (SubjectIndex::default(), Disk::new());
        for round in 0..3 {
            publish(&mut index, &["a", "b", "c"], 10 * round + 1);
            checkpoint(&mut index, &mut disk);
        }
        disk.remove(&(RowKind::SubjectPage, 1_u64.to_be_bytes().to_vec()));
        let pages = disk.into_iter().map(|((_, key), value)| (key, value)).collect();

        let error = SubjectIndex::default().load_pages(&pages).unwrap_err();

        assert!(error.to_string().ends_with("subject page 1 is missing"), "{error}");
    }
}
