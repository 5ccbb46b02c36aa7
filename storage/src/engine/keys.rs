//! The key layout of all tables.
//!
//! | table | key | value | written by |
//! |---|---|---|---|
//! | `entries` | group, index | log id, kind, checksum; small payload inline | log append, truncate, purge |
//! | `blocks` | group, generation, index | a publish batch as it was proposed | log append; truncate, cleaning |
//! | `hard_state` | group, item | vote, committed, purge floor, generation, loss | log store |
//! | `block_index` | group, generation, tag, number | sequence ranges of blocks, dead blocks, subject spans | checkpoint, cleaning, indexing |
//! | `kept` | group, generation, sequence | one record relocated from a mostly dead block | cleaning, checkpoint |
//! | `state` | group, generation, kind, key | the state machine's rows, opaque | checkpoint |
//! | `node` | text | identity and format of the directory | the node |
//!
//! Numbers in keys are big endian, so that byte order equals numeric order. Keys of every table but `node`
//! start with the group, so removing a group is one range delete per table.
//!
//! A group's **generation** makes a snapshot import atomic: the import fills a new generation next to the
//! current one, and one synced batch switches to it. The log itself (`entries`, `hard_state`) has no
//! generation, because the vote and the entries after a snapshot must survive its installation.

use levee_protocol::ids::GroupId;

/// A table of the store. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum Table {
    /// The Raft log without its publish batches. Purged by range.
    Entries = 1,
    /// Publish batches. Dropped by retention, never by a log purge.
    Blocks = 2,
    /// Votes and floors of the Raft log.
    HardState = 3,
    /// Maps sequences to blocks. Written by checkpoints and cleaning only, except for its subject spans.
    BlockIndex = 4,
    /// Records that outlived their block.
    Kept = 5,
    /// Rows of state machines. Written by checkpoints only.
    State = 6,
    /// Identity of the directory.
    Node = 7,
}

impl Table {
    /// Every table, in the order of their numbers.
    pub(crate) const ALL: [Self; 7] =
        [Self::Entries, Self::Blocks, Self::HardState, Self::BlockIndex, Self::Kept, Self::State, Self::Node];

    /// The table's key prefix, which determines how its rows are removed and whether snapshots include them.
    pub(crate) const fn scope(self) -> Scope {
        match self {
            Self::Entries | Self::HardState => Scope::Log,
            Self::Blocks | Self::BlockIndex | Self::Kept | Self::State => Scope::Data,
            Self::Node => Scope::Node,
        }
    }

    /// The column family.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::Blocks => "blocks",
            Self::HardState => "hard_state",
            Self::BlockIndex => "block_index",
            Self::Kept => "kept",
            Self::State => "state",
            Self::Node => "node",
        }
    }

    /// Position in arrays over all tables.
    pub(crate) const fn slot(self) -> usize {
        self as usize - 1
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|table| *table as u8 == number)
    }
}

/// The prefix of a table's keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Scope {
    /// The group: the Raft log, which a snapshot import leaves in place.
    Log,
    /// The group and its generation: the data that snapshots include.
    Data,
    /// No group.
    Node,
}

/// The keyspace of a group's data in one generation. Each snapshot import creates a new one.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct Keyspace {
    pub(crate) group: GroupId,
    pub(crate) generation: u32,
}

impl Keyspace {
    /// The length of the prefix that all keys of a keyspace share.
    pub(crate) const PREFIX_BYTES: usize = 12;
    /// Where a key has its generation.
    pub(crate) const GENERATION_RANGE: std::ops::Range<usize> = 8..Self::PREFIX_BYTES;

    pub(crate) fn prefix(self) -> [u8; Self::PREFIX_BYTES] {
        let mut prefix = [0; Self::PREFIX_BYTES];
        prefix[..8].copy_from_slice(&self.group.0.to_be_bytes());
        prefix[Self::GENERATION_RANGE].copy_from_slice(&self.generation.to_be_bytes());
        prefix
    }

    pub(crate) fn key(self, suffix: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(Self::PREFIX_BYTES + suffix.len());
        key.extend_from_slice(&self.prefix());
        key.extend_from_slice(suffix);
        key
    }

    pub(crate) fn numbered(self, number: u64) -> Vec<u8> {
        self.key(&number.to_be_bytes())
    }

    pub(crate) fn tagged(self, tag: u8, number: u64) -> Vec<u8> {
        let mut suffix = [0; 9];
        suffix[0] = tag;
        suffix[1..].copy_from_slice(&number.to_be_bytes());
        self.key(&suffix)
    }

    /// All keys of this keyspace.
    pub(crate) fn range(self) -> KeyRange {
        KeyRange { from: self.key(&[]), to: after_prefix(&self.key(&[])) }
    }
}

/// The keys in `from..to`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct KeyRange {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Vec<u8>,
}

impl KeyRange {
    /// All keys of a table. No key sorts above 256 bytes of `0xFF`.
    pub(crate) fn all() -> Self {
        Self { from: Vec::new(), to: vec![u8::MAX; 256] }
    }
}

/// Rows of `hard_state`. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum HardItem {
    Vote = 1,
    Committed = 2,
    Purged = 3,
    Generation = 4,
    /// An unfinished import; see `snapshot/partial.rs`.
    Importing = 5,
    /// The group may have lost rows.
    Lost = 6,
    /// The last entry that was appended. Only among the redundant rows.
    Appended = 7,
    /// The log has had early appends; see `log/early.rs`. Format 8.
    Early = 8,
}

pub(crate) fn entry(group: GroupId, index: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(16);
    key.extend_from_slice(&group.0.to_be_bytes());
    key.extend_from_slice(&index.to_be_bytes());
    key
}

pub(crate) fn hard_state(group: GroupId, item: HardItem) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.extend_from_slice(&group.0.to_be_bytes());
    key.push(item as u8);
    key
}

/// All keys of a group, in any table that has groups.
pub(crate) fn group_range(group: GroupId) -> KeyRange {
    let from = group.0.to_be_bytes().to_vec();
    KeyRange { to: after_prefix(&from), from }
}

/// The group of a range that has the keys of no other.
pub(crate) fn group_of(range: &KeyRange) -> Option<GroupId> {
    let group = leading_number(&range.from)?;
    (range.to[..] <= group.checked_add(1)?.to_be_bytes()[..]).then_some(GroupId(group))
}

/// The number at the end of a key.
pub(crate) fn trailing_number(key: &[u8]) -> Option<u64> {
    key.last_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes))
}

/// The number at the start of a key.
pub(crate) fn leading_number(key: &[u8]) -> Option<u64> {
    key.first_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes))
}

/// The smallest key above every key that starts with `prefix`.
fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // Only for the largest group and generation, which are never allocated. Sorts above every shorter key.
    vec![u8::MAX; 256]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn table_numbers_and_names_are_pinned_and_unique() {
        let rows: Vec<_> = Table::ALL.iter().map(|table| (*table as u8, table.name())).collect();

        assert_eq!(
            rows,
            [
                (1, "entries"),
                (2, "blocks"),
                (3, "hard_state"),
                (4, "block_index"),
                (5, "kept"),
                (6, "state"),
                (7, "node")
            ]
        );
        for table in Table::ALL {
            assert_eq!(Table::from_number(table as u8), Some(table));
            assert_eq!(Table::ALL[table.slot()], table);
        }
    }

    proptest! {
        #[test]
        fn keys_sort_as_their_numbers(a in any::<(u64, u32, u64)>(), b in any::<(u64, u32, u64)>()) {
            let key = |(group, generation, number)| {
                Keyspace { group: GroupId(group), generation }.numbered(number)
            };

            prop_assert_eq!(a.cmp(&b), key(a).cmp(&key(b)));
            prop_assert_eq!(trailing_number(&key(a)), Some(a.2));
            prop_assert_eq!(leading_number(&key(a)), Some(a.0));
        }

        #[test]
        fn a_range_holds_the_keys_of_its_space_and_no_others(
            group in prop_oneof![any::<u64>(), Just(u64::MAX), Just(u64::MAX - 1)],
            generation in prop_oneof![any::<u32>(), Just(u32::MAX)],
            suffix in prop::collection::vec(any::<u8>(), 0..20),
            other in any::<(u64, u32)>(),
        ) {
            let space = Keyspace { group: GroupId(group), generation };
            let range = space.range();
            let inside = |key: &[u8]| range.from.as_slice() <= key && key < range.to.as_slice();
            let whole = group_range(GroupId(group));

            prop_assert!(inside(&space.key(&suffix)));
            prop_assert!(whole.from <= space.key(&suffix) && space.key(&suffix) < whole.to);
            if other != (group, generation) {
                let other = Keyspace { group: GroupId(other.0), generation: other.1 };
                prop_assert!(!inside(&other.key(&suffix)));
            }
        }
    }
}
