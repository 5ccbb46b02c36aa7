//! Hot path: the subject index. One hash lookup per publish, and no allocation for a known subject.
//!
//! Holds the message count and the first and last sequence of every subject that has messages. Entries are
//! stored in one vector and a hash table holds their positions, which keeps a subject under 100 bytes plus
//! its text. Wildcard filters find candidates by leading tokens (`branches.rs`). Replicated state never
//! depends on the order of either structure: rows are keyed by subject and lists are sorted.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;

use foldhash::fast::RandomState;
use levee_protocol::subject::{Filter, Trie};

use crate::stream::StreamMachine;
use crate::stream::index::branches::Branches;
use crate::stream::index::chunked::ChunkedVec;
use crate::stream::index::shards::Shards;
use crate::stream::index::subject_rows::{BULK_DELETE_THRESHOLD, Pages};
use crate::stream::index::tallies::Tallies;
use crate::stream::index::token_index::{SlowLookup, TokenIndexes};
use crate::threshold::Threshold;

/// With a per-subject limit up to this, the index tracks the sequence of every message of a subject, so that
/// eviction needs no read. With a higher limit, the store is searched.
pub(crate) const HISTORY_MAX: Threshold<u64> = Threshold::new("subject.history", 256, 2);

/// The index entry of one subject.
#[derive(Debug, Default)]
pub(crate) struct SubjectEntry {
    pub(crate) text: Box<[u8]>,
    /// Lower bound of the first sequence; exact unless `FIRST_IS_BOUND` is set.
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) count: u64,
    /// The oldest messages, in order, and never empty. If the stream keeps history, these are all messages, unless a sweep has
    /// yet to list them, or the subject has only one.
    #[allow(
        clippy::box_collection,
        reason = "most streams keep no history, and boxing saves 24 bytes per subject"
    )]
    pub(crate) history: Option<Box<VecDeque<IndexedMessage>>>,
    /// Stored bytes of the last message.
    pub(crate) last_bytes: u32,
    /// The low bits of the number of the newest page that contains the entry. Valid if `IN_PAGE` is set.
    pub(crate) page: u16,
    pub(crate) flags: u8,
}

/// The first message was removed and its successor has not been looked up yet.
pub(crate) const FIRST_IS_BOUND: u8 = 1;
/// Changed since the last checkpoint.
pub(crate) const DIRTY: u8 = 2;
/// Has a row of its own.
pub(crate) const HAS_ROW: u8 = 4;
/// The current command removed the last message and will look up the new one before it ends. Not persisted.
const LAST_IS_REMOVED: u8 = 8;
/// The entry is in a page, which supersedes its row.
pub(crate) const IN_PAGE: u8 = 16;

/// One message of a subject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct IndexedMessage {
    pub(crate) seq: u64,
    pub(crate) bytes: u32,
}

impl SubjectEntry {
    pub(crate) fn subject(&self) -> &[u8] {
        &self.text
    }

    /// Whether `first` is the sequence of a message, rather than a lower bound.
    pub(crate) fn first_is_exact(&self) -> bool {
        self.flags & FIRST_IS_BOUND == 0
    }

    /// Every message of the subject, oldest first, when that is known without reading.
    pub(crate) fn known_messages(&self) -> Option<Vec<IndexedMessage>> {
        match self.history.as_ref().filter(|history| history.len() as u64 == self.count) {
            Some(history) => Some(history.iter().copied().collect()),
            None => self.only().map(|held| vec![held]),
        }
    }

    /// The number of messages from `from` on, when that is known without reading.
    pub(crate) fn count_from(&self, from: u64) -> Option<u64> {
        if self.first >= from {
            return Some(self.count);
        }
        if self.last < from {
            return Some(0);
        }
        match self.history.as_ref().filter(|history| history.len() as u64 == self.count) {
            Some(history) => Some(self.count - history.partition_point(|held| held.seq < from) as u64),
            None => self.only().map(|_| 1),
        }
    }

    /// The oldest message, when that is known without reading.
    pub(crate) fn oldest(&self) -> Option<IndexedMessage> {
        match &self.history {
            Some(history) => history.front().copied(),
            None => self.only(),
        }
    }

    /// The size of the smallest message, when that is known without reading.
    pub(crate) fn smallest_bytes(&self) -> Option<u32> {
        match self.history.as_ref().filter(|history| history.len() as u64 == self.count) {
            Some(history) => history.iter().map(|held| held.bytes).min(),
            None => self.only().map(|held| held.bytes),
        }
    }

    /// Takes the first and the last message from the list, if that is complete. Returns whether it is.
    fn take_bounds_from_list(&mut self) -> bool {
        let complete = self.history.as_ref().filter(|history| history.len() as u64 == self.count);
        let Some((oldest, newest)) = complete.and_then(|history| history.front().zip(history.back())) else {
            return false;
        };
        (self.first, self.last, self.last_bytes) = (oldest.seq, newest.seq, newest.bytes);
        self.flags &= !(FIRST_IS_BOUND | LAST_IS_REMOVED);
        true
    }

    /// The only message, if there is one and it is known.
    fn only(&self) -> Option<IndexedMessage> {
        let is_known = self.count == 1 && self.flags & LAST_IS_REMOVED == 0;
        is_known.then_some(IndexedMessage { seq: self.last, bytes: self.last_bytes })
    }
}

/// A search for a subject's newest message that spans more sequences than this caches the empty range.
const GAP_MIN: Threshold<u64> = Threshold::new("subject.gap", if cfg!(test) { 1 } else { 64 }, 1);
/// The most subjects with a cached empty range.
const GAPS_MAX: usize = 4096;

/// Fewer candidates than this are scanned without a token index.
const LISTED_MIN: usize = 1024;
/// A lookup is slow if it examines this many candidates for each match.
const SLOW_RATIO: usize = 16;
/// An oversized index is not shrunk while it has more subjects than this: moving this many takes some
/// milliseconds.
const MOVED_MAX: usize = 1 << 15;

/// The follow-up work that a removal requires.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum AfterRemoval {
    /// None: the entry is as exact as before, or was removed.
    Settled,
    /// The subject's last message was removed and older ones remain, so the new last one must be looked up.
    LastUnknown(u32),
}

/// All subjects of a stream.
#[derive(Debug, Default)]
pub(crate) struct SubjectIndex {
    pub(crate) table: Shards<u32>,
    pub(crate) entries: ChunkedVec<SubjectEntry>,
    free: ChunkedVec<u32>,
    /// The length of all subjects together.
    pub(crate) text_bytes: usize,
    /// The position of the newest message's subject.
    newest: u32,
    /// Where [`any_exceeds`](Self::any_exceeds) resumes, so that its calls during one removal share two passes.
    exceeding: usize,
    pub(crate) branches: Branches,
    /// Built on demand for wildcard filters that the branches do not narrow.
    pub(crate) by_tokens: TokenIndexes,
    /// Built on demand for filters with very many candidates. They must see every change of an entry's messages.
    pub(super) tallies: Tallies,
    /// The seed may and should differ between nodes: a client that knew it could choose subjects that
    /// collide.
    pub(crate) hasher: RandomState,
    pub(crate) dirty: Vec<u32>,
    /// Removed subjects that are still on disk, with the flags that say where. Some may have been added
    /// again.
    pub(crate) removed_on_disk: BTreeMap<Box<[u8]>, u8>,
    /// All subject rows on disk must be deleted. No current entry has a row.
    pub(crate) are_rows_stale: bool,
    pub(crate) pages: Pages,
    /// Per subject position, two sequences between which the subject has no message. Without this, one job
    /// that is never completed would cause a scan back to it each time a later job on its subject completes.
    gaps: BTreeMap<u32, (u64, u64)>,
    /// A subject with one message has no list. Releases before feature level 6 rely on one.
    pub(crate) omits_single_lists: bool,
    /// The previous index after a bulk removal, kept so that it can be dropped in the background.
    discarded: Option<Box<Self>>,
}

impl SubjectIndex {
    /// How many subjects have messages.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether a subject has more than `limit` messages.
    pub(crate) fn any_exceeds(&mut self, limit: u64) -> bool {
        let (start, end) = (self.exceeding.min(self.entries.len()), self.entries.len());
        let found = (start..end).chain(0..start).find(|position| self.entries[*position].count > limit);
        self.exceeding = found.unwrap_or(0);
        found.is_some()
    }

    pub(crate) fn get(&self, subject: &[u8]) -> Option<&SubjectEntry> {
        let position = self.position(subject)?;
        Some(&self.entries[position as usize])
    }

    pub(crate) fn at(&self, position: u32) -> &SubjectEntry {
        &self.entries[position as usize]
    }

    /// Every subject, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &SubjectEntry> {
        self.entries.iter().filter(|entry| entry.count > 0)
    }

    /// The subjects that match one of the filters, each once, in no particular order. No filters match
    /// everything.
    pub(crate) fn matching(&self, filters: &[Filter]) -> Vec<&SubjectEntry> {
        if let Some(tallied) = self.with_tally(filters, None, |tally| self.entries_at(&tally.subjects)) {
            return tallied;
        }
        match filters {
            [] => self.iter().collect(),
            [filter] => self.positions(filter).map(|position| self.at(position)).collect(),
            _ => {
                let takes_one_pass = self.wildcard_candidates(filters) == self.len();
                let mut wildcards = Trie::new();
                let mut positions = Vec::new();
                for filter in filters {
                    if takes_one_pass && !filter.is_literal() {
                        wildcards.insert(filter.as_bytes(), ());
                    } else {
                        positions.extend(self.positions(filter));
                    }
                }
                if !wildcards.is_empty() {
                    let live = (0..).zip(&self.entries).filter(|(_, entry)| entry.count > 0);
                    let matching = live.filter(|(_, entry)| wildcards.has_match(entry.subject()));
                    positions.extend(matching.map(|(position, _)| position));
                }
                positions.sort_unstable();
                positions.dedup();
                positions.into_iter().map(|position| self.at(position)).collect()
            }
        }
    }

    /// The subjects that match a filter and may have messages below a sequence, in no particular order.
    pub(crate) fn matching_below(&self, filter: &Filter, below: u64) -> Vec<&SubjectEntry> {
        self.some_matching_below(filter, below, usize::MAX)
    }

    /// Up to `max` of those subjects. Which ones differs between replicas.
    pub(crate) fn some_matching_below(&self, filter: &Filter, below: u64, max: usize) -> Vec<&SubjectEntry> {
        if filter.is_literal() {
            return self.get(filter.as_bytes()).into_iter().collect();
        }
        let select = |positions: &mut dyn Iterator<Item = u32>| {
            let candidates = positions.map(|position| self.at(position));
            candidates
                .filter(|entry| entry.first < below && filter.matches(entry.subject()))
                .take(max)
                .collect::<Vec<_>>()
        };
        let tallied =
            self.with_tally(std::slice::from_ref(filter), None, |tally| select(&mut tally.subjects.iter()));
        tallied.unwrap_or_else(|| select(&mut self.narrowed(filter).1))
    }

    /// The number of candidate subjects that must be examined to find those that match one of the filters.
    pub(crate) fn candidates(&self, filters: &[Filter]) -> usize {
        if filters.is_empty() {
            return self.len();
        }
        let in_branches = self.wildcard_candidates(filters);
        let listed = match filters {
            [filter] if in_branches >= LISTED_MIN => self.by_tokens.count(filter, |at| self.at(at).subject()),
            _ => None,
        };
        let literals = filters.iter().filter(|filter| filter.is_literal()).count();
        literals + listed.map_or(in_branches, |listed| listed.min(in_branches))
    }

    /// How many subjects the wildcard filters are compared with. Filters often reach the same branches, so
    /// this is capped at the number of subjects: from there on, one pass that looks each subject up in a trie
    /// of the filters is cheaper.
    pub(super) fn wildcard_candidates(&self, filters: &[Filter]) -> usize {
        let mut candidates = 0;
        for filter in filters.iter().filter(|filter| !filter.is_literal()) {
            candidates += self.branches.candidates_len(filter);
            if candidates >= self.len() {
                return self.len();
            }
        }
        candidates
    }

    fn positions(&self, filter: &Filter) -> impl Iterator<Item = u32> + use<> {
        let (literal, wild) = if filter.is_literal() {
            (self.position(filter.as_bytes()), Vec::new())
        } else {
            (
                None,
                self.wildcard_matches(filter, |examined| SlowLookup::Read { examined, subjects: self.len() }),
            )
        };
        literal.into_iter().chain(wild)
    }

    /// The newest message that matches a wildcard filter, for an expectation.
    pub(crate) fn last_expected(&self, filter: &Filter) -> Option<u64> {
        let matches = self.wildcard_matches(filter, |_| SlowLookup::Expectation);
        matches.into_iter().map(|position| self.at(position).last).max()
    }

    /// The positions of the subjects that match. If they are few among many candidates, the token indexes learn of it.
    fn wildcard_matches(&self, filter: &Filter, slow: impl FnOnce(usize) -> SlowLookup) -> Vec<u32> {
        let text = |position: u32| self.at(position).subject();
        let (examined, candidates) = self.narrowed(filter);
        let matches: Vec<u32> = candidates.filter(|position| filter.matches(text(*position))).collect();
        if is_slow(examined, matches.len()) {
            self.by_tokens.learn(filter, slow(examined), self.positions_end(), text);
        }
        matches
    }

    /// All positions are below this one.
    pub(super) fn positions_end(&self) -> u32 {
        u32::try_from(self.entries.len()).expect("positions are u32")
    }

    /// The number and the positions of the candidates for a wildcard filter, from the index that has the fewest.
    fn narrowed(&self, filter: &Filter) -> (usize, impl Iterator<Item = u32>) {
        let in_branches = self.branches.candidates_len(filter);
        let find = || self.by_tokens.find(filter, in_branches, |position| self.at(position).subject());
        let listed = (in_branches >= LISTED_MIN).then(find).flatten();
        let count = listed.as_ref().map_or(in_branches, Vec::len);
        let branches = listed.is_none().then(|| self.branches.candidates(filter));
        (count, listed.into_iter().flatten().chain(branches.into_iter().flatten()))
    }

    /// Indexes the stream's newest message. Returns the position of the subject's entry, the subject's
    /// previous last message (sequence 0 if none), and the same if it had exactly one.
    pub(crate) fn stored(
        &mut self,
        subject: &[u8],
        message: IndexedMessage,
        keep_history: bool,
    ) -> (u32, IndexedMessage, Option<IndexedMessage>) {
        let position = match self.entries.get(self.newest as usize) {
            // Consecutive messages often have the same subject.
            Some(entry) if entry.count > 0 && *entry.text == *subject => self.newest,
            _ => self.find_or_add(subject, message.seq),
        };
        self.newest = position;
        let entry = &mut self.entries[position as usize];
        self.tallies.before_change(position, entry);
        let only_before = entry.only();
        let before = IndexedMessage { seq: entry.last, bytes: entry.last_bytes };
        entry.flags &= !LAST_IS_REMOVED;
        entry.count += 1;
        entry.last = message.seq;
        entry.last_bytes = message.bytes;
        if keep_history {
            if let Some(history) = &mut entry.history {
                if history.len() as u64 + 1 == entry.count {
                    history.push_back(message);
                }
            } else if !self.omits_single_lists {
                entry.history.get_or_insert_default().push_back(message);
            } else if let Some(only) = only_before {
                entry.history.get_or_insert_default().extend([only, message]);
            }
        }
        self.tallies.after_change(position, entry);
        self.mark(position);
        (position, before, only_before)
    }

    pub(crate) fn find_or_add(&mut self, subject: &[u8], seq: u64) -> u32 {
        let hash = self.hasher.hash_one(subject);
        let found = self.table.find(hash, |position| *self.entries[*position as usize].text == *subject);
        if let Some(position) = found {
            return *position;
        }
        let entry = SubjectEntry { text: subject.into(), first: seq, ..SubjectEntry::default() };
        self.text_bytes += subject.len();
        let position = match self.free.pop() {
            Some(position) => {
                self.entries[position as usize] = entry;
                position
            }
            None => {
                self.entries.push(entry);
                u32::try_from(self.entries.len() - 1).expect("memory runs out before four billion subjects")
            }
        };
        let text = |position: u32| &*self.entries[position as usize].text;
        self.table.insert_unique(hash, position, |other| self.hasher.hash_one(text(*other)));
        self.branches.insert(position, text);
        self.by_tokens.insert(position, text);
        self.tallies.insert(position, subject);
        position
    }

    /// Updates the index for a removed message.
    pub(crate) fn removed(&mut self, subject: &[u8], seq: u64) -> AfterRemoval {
        let Some(position) = self.position(subject) else {
            debug_assert!(false, "removed message {seq} was not indexed");
            return AfterRemoval::Settled;
        };
        self.removed_at(position, seq)
    }

    /// Updates the index for a removed message, given the position of its subject's entry.
    pub(crate) fn removed_at(&mut self, position: u32, seq: u64) -> AfterRemoval {
        let entry = &mut self.entries[position as usize];
        self.tallies.before_change(position, entry);
        entry.count -= 1;
        if entry.count == 0 {
            self.remove_subject(position);
            return AfterRemoval::Settled;
        }
        let mut after = AfterRemoval::Settled;
        if let Some(history) = &mut entry.history {
            if let Ok(index) = history.binary_search_by_key(&seq, |held| held.seq) {
                history.remove(index);
            }
            if history.is_empty() {
                entry.history = None;
            }
        }
        if entry.take_bounds_from_list() {
            if entry.count == 1 && self.omits_single_lists {
                entry.history = None;
            }
        } else {
            if seq == entry.first {
                entry.first = seq + 1;
                entry.flags |= FIRST_IS_BOUND;
            }
            if seq == entry.last {
                entry.flags |= LAST_IS_REMOVED;
                after = AfterRemoval::LastUnknown(position);
            } else if entry.only().is_some() {
                entry.first = entry.last;
                entry.flags &= !FIRST_IS_BOUND;
            }
        }
        self.tallies.after_change(position, entry);
        self.mark(position);
        after
    }

    /// Where a backward search for the subject's newest message continues from `seq`, skipping a cached empty
    /// range.
    pub(crate) fn below_gap(&self, position: u32, seq: u64) -> u64 {
        match self.gaps.get(&position) {
            Some((older, newer)) if (older + 1..*newer).contains(&seq) => *older,
            _ => seq,
        }
    }

    /// Records the result of a search for a subject's newest message.
    pub(crate) fn found_last(&mut self, position: u32, newest: IndexedMessage) {
        let entry = &mut self.entries[position as usize];
        if entry.last - newest.seq > GAP_MIN.get() {
            if self.gaps.len() >= GAPS_MAX {
                self.gaps.clear();
            }
            self.gaps.insert(position, (newest.seq, entry.last));
        }
        self.tallies.before_change(position, entry);
        entry.last = newest.seq;
        entry.last_bytes = newest.bytes;
        entry.flags &= !LAST_IS_REMOVED;
        if entry.count == 1 {
            entry.first = newest.seq;
            entry.flags &= !FIRST_IS_BOUND;
        }
        self.tallies.after_change(position, entry);
        self.mark(position);
    }

    /// Records the result of a search for a subject's oldest message.
    pub(crate) fn found_first(&mut self, position: u32, seq: u64) {
        let entry = &mut self.entries[position as usize];
        self.tallies.before_change(position, entry);
        entry.first = seq;
        entry.flags &= !FIRST_IS_BOUND;
        self.tallies.after_change(position, entry);
        self.mark(position);
    }

    /// Removes all subjects.
    pub(crate) fn clear(&mut self) {
        self.pages.clear();
        if self.entries.len() + self.removed_on_disk.len() > BULK_DELETE_THRESHOLD.get() {
            let pages = std::mem::take(&mut self.pages);
            let before = std::mem::replace(self, Self { are_rows_stale: true, pages, ..Self::default() });
            self.omits_single_lists = before.omits_single_lists;
            self.discarded = Some(Box::new(Self { discarded: None, ..before }));
            return;
        }
        self.table.clear();
        self.free.clear();
        self.text_bytes = 0;
        self.dirty.clear();
        self.gaps.clear();
        self.branches = Branches::default();
        self.by_tokens = TokenIndexes::default();
        self.tallies = Tallies::default();
        self.removed_on_disk.retain(|_, flags| *flags & HAS_ROW != 0);
        let with_rows =
            std::mem::take(&mut self.entries).into_values().filter(|entry| entry.flags & HAS_ROW != 0);
        self.removed_on_disk.extend(with_rows.map(|entry| (entry.text, HAS_ROW)));
    }

    /// Moves the subjects to a smaller index if at most a quarter of a large one is in use.
    pub(crate) fn shrink(&mut self) {
        let room = self.entries.len();
        if room <= BULK_DELETE_THRESHOLD.get() || self.len() > MOVED_MAX.min(room / 4) {
            return;
        }
        // Pages refer to subjects by their old positions.
        self.pages.clear();
        self.removed_on_disk.retain(|_, flags| *flags & HAS_ROW != 0);
        let (gone, pages) = (std::mem::take(&mut self.removed_on_disk), std::mem::take(&mut self.pages));
        let mut small =
            Self { are_rows_stale: self.are_rows_stale, removed_on_disk: gone, pages, ..Self::default() };
        small.reserve(self.len());
        for (position, old) in (0..).zip(self.table.iter()) {
            let mut entry = std::mem::take(&mut self.entries[*old as usize]);
            if entry.flags & IN_PAGE != 0 {
                entry.flags = (entry.flags & !IN_PAGE) | DIRTY;
            }
            if entry.flags & DIRTY != 0 {
                small.dirty.push(position);
            }
            small.entries.push(entry);
        }
        small.index_entries();
        small.omits_single_lists = self.omits_single_lists;
        self.discarded = Some(Box::new(std::mem::replace(self, small)));
    }

    /// Adds a message to its subject's list, which has all earlier ones, or drops the list if the stream keeps no history.
    pub(crate) fn relist(&mut self, position: u32, message: IndexedMessage, keep_history: bool) {
        let entry = &mut self.entries[position as usize];
        self.tallies.before_change(position, entry);
        let has_changed = if !keep_history || entry.count == 1 {
            entry.history.take().is_some()
        } else {
            let history = entry.history.get_or_insert_default();
            let is_new = history.back().is_none_or(|newest| newest.seq < message.seq);
            if is_new {
                history.push_back(message);
                entry.take_bounds_from_list();
            }
            is_new
        };
        self.tallies.after_change(position, entry);
        if has_changed {
            self.mark(position);
        }
    }

    /// Drops the message history of all subjects, keeping only first and last.
    pub(crate) fn drop_history(&mut self) {
        self.tallies = Tallies::default();
        for position in 0..self.entries.len() {
            if self.entries[position].history.take().is_some() {
                self.mark(u32::try_from(position).expect("positions are u32"));
            }
        }
    }

    pub(crate) fn position(&self, subject: &[u8]) -> Option<u32> {
        let hash = self.hasher.hash_one(subject);
        self.table.find(hash, |position| *self.entries[*position as usize].text == *subject).copied()
    }

    fn remove_subject(&mut self, position: u32) {
        let entry = self.take_entry(position);
        if entry.flags & (HAS_ROW | IN_PAGE) != 0 {
            *self.removed_on_disk.entry(entry.text).or_default() |= entry.flags;
        }
    }

    pub(crate) fn take_entry(&mut self, position: u32) -> SubjectEntry {
        self.by_tokens.remove(position, |position| &self.entries[position as usize].text);
        let entry = std::mem::take(&mut self.entries[position as usize]);
        let hash = self.hasher.hash_one(&*entry.text);
        self.table.remove(hash, |other| *other == position);
        self.branches.remove(position);
        self.tallies.remove(position);
        self.text_bytes -= entry.text.len();
        self.gaps.remove(&position);
        self.free.push(position);
        debug_assert_eq!(
            self.table.len() + self.free.len(),
            self.entries.len(),
            "every entry is either a subject's or free"
        );
        entry
    }

    fn mark(&mut self, position: u32) {
        let entry = &mut self.entries[position as usize];
        if entry.flags & DIRTY == 0 {
            entry.flags |= DIRTY;
            self.dirty.push(position);
        }
    }
}

/// Whether a lookup has found so few matches that a token index would help.
pub(super) fn is_slow(examined: usize, matches: usize) -> bool {
    examined >= LISTED_MIN && matches <= examined / SLOW_RATIO
}

impl StreamMachine {
    /// Takes a large index that recent commands discarded, so that the caller can drop it without blocking
    /// the stream.
    pub fn take_discarded_index(&mut self) -> Option<impl Send + 'static + use<>> {
        self.messages.subjects.shrink();
        self.messages.subjects.discarded.take()
    }

    /// The stored bytes of all messages. Called after every command, so it must take constant time.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.messages.bytes
    }
}
