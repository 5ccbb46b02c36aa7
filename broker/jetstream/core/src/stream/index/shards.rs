//! Hot path: a hash table that grows and shrinks by one shard at a time, so that no insertion rehashes a whole stream.
//!
//! This is linear hashing (Litwin, 1980), with a table in place of each bucket. A fixed number of shards would not do: they
//! fill evenly, and so would all double at the same moment.

use hashbrown::HashTable;

/// A shard is added for every so many values. It holds about twice as many when its turn to split comes.
const SHARD_LEN: usize = 3392;
/// What a table of 8192 buckets holds. It leaves a margin for chance, so a shard rarely grows by itself.
const SHARD_CAPACITY: usize = 7168;

/// Like [`HashTable`], whose callers supply the hashes.
#[derive(Debug)]
pub(crate) enum Shards<T> {
    One(HashTable<T>),
    Many(Box<Many<T>>),
}

#[derive(Debug)]
pub(crate) struct Many<T> {
    tables: Vec<HashTable<T>>,
    /// The fewest low bits that can number all tables.
    mask: usize,
    len: usize,
}

impl<T> Default for Shards<T> {
    fn default() -> Self {
        Self::One(HashTable::new())
    }
}

impl<T> Shards<T> {
    /// A table that takes this many values without rehashing.
    pub(crate) fn with_capacity(count: usize) -> Self {
        match count / SHARD_LEN {
            0 | 1 => Self::One(HashTable::with_capacity(count)),
            shards => {
                let tables = (0..shards).map(|_| HashTable::with_capacity(SHARD_CAPACITY)).collect();
                Self::Many(Box::new(Many { tables, mask: mask_for(shards), len: 0 }))
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::One(table) => table.len(),
            Self::Many(many) => many.len,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn shards(&self) -> &[HashTable<T>] {
        match self {
            Self::One(table) => std::slice::from_ref(table),
            Self::Many(many) => &many.tables,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.shards().iter().flatten()
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<&T> {
        let table = match self {
            Self::One(table) => table,
            Self::Many(many) => &many.tables[many.number(hash)],
        };
        table.find(hash, is_it)
    }

    pub(crate) fn find_mut(&mut self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<&mut T> {
        self.shard_mut(hash).find_mut(hash, is_it)
    }

    /// Adds a value that is not in the table.
    #[inline]
    pub(crate) fn insert_unique(&mut self, hash: u64, value: T, hash_of: impl Fn(&T) -> u64) {
        self.shard_mut(hash).insert_unique(hash, value, &hash_of);
        if let Self::Many(many) = self {
            many.len += 1;
        }
        if self.len() >= (self.shards().len() + 1) * SHARD_LEN {
            self.split(&hash_of);
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<T> {
        let (value, _) = self.shard_mut(hash).find_entry(hash, is_it).ok()?.remove();
        if let Self::Many(many) = self {
            many.len -= 1;
        }
        Some(value)
    }

    /// Filters one of the [shards](Self::shards).
    pub(crate) fn retain_in(&mut self, shard: usize, is_kept: impl FnMut(&mut T) -> bool) {
        match self {
            Self::One(table) => table.retain(is_kept),
            Self::Many(many) => {
                let table = &mut many.tables[shard];
                many.len -= table.len();
                table.retain(is_kept);
                many.len += table.len();
            }
        }
    }

    /// Frees memory if little is in use. The work is in proportion to the removals since the last call.
    pub(crate) fn shrink(&mut self, hash_of: impl Fn(&T) -> u64) {
        while let Self::Many(many) = self
            && many.len < many.tables.len() * (SHARD_LEN / 4)
            && let Some(last) = many.tables.pop()
        {
            if many.tables.is_empty() {
                *self = Self::One(last);
            } else {
                many.redistribute(last, &hash_of);
            }
        }
        if let Self::One(table) = self
            && table.capacity() > SHARD_LEN.max(8 * table.len())
        {
            table.shrink_to(2 * table.len(), hash_of);
        }
    }

    #[inline]
    fn shard_mut(&mut self, hash: u64) -> &mut HashTable<T> {
        match self {
            Self::One(table) => table,
            Self::Many(many) => {
                let number = many.number(hash);
                &mut many.tables[number]
            }
        }
    }

    #[inline(never)]
    fn split(&mut self, hash_of: &impl Fn(&T) -> u64) {
        let mut many = match std::mem::take(self) {
            Self::One(table) => Box::new(Many { len: table.len(), mask: 0, tables: vec![table] }),
            Self::Many(many) => many,
        };
        let next = many.tables.len() - (1 << many.tables.len().ilog2());
        let full = std::mem::replace(&mut many.tables[next], HashTable::with_capacity(SHARD_CAPACITY));
        many.tables.push(HashTable::with_capacity(SHARD_CAPACITY));
        many.redistribute(full, hash_of);
        *self = Self::Many(many);
    }
}

impl<T> Many<T> {
    #[inline]
    fn number(&self, hash: u64) -> usize {
        // The tables use the lowest and the highest bits.
        let number = (hash >> 28) as usize & self.mask;
        if number < self.tables.len() { number } else { number & (self.mask >> 1) }
    }

    /// Places the values of a table that was taken out when the number of tables changed.
    fn redistribute(&mut self, values: HashTable<T>, hash_of: &impl Fn(&T) -> u64) {
        self.mask = mask_for(self.tables.len());
        for value in values {
            let hash = hash_of(&value);
            let number = self.number(hash);
            self.tables[number].insert_unique(hash, value, hash_of);
        }
    }
}

fn mask_for(shards: usize) -> usize {
    shards.next_power_of_two() - 1
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use siphasher::sip::SipHasher13;

    use super::*;

    fn hash(value: usize) -> u64 {
        SipHasher13::new().hash(&value.to_le_bytes())
    }

    #[test]
    fn a_block_of_insertions_or_removals_rehashes_at_most_one_shards_worth() {
        let (mut table, rehashed) = (Shards::default(), Cell::new(0));
        let hash_of = |value: &usize| {
            rehashed.set(rehashed.get() + 1);
            hash(*value)
        };
        let blocks = || (0..100).map(|block| block * 2000..(block + 1) * 2000);

        for block in blocks() {
            block.for_each(|value| table.insert_unique(hash(value), value, hash_of));
            assert!(rehashed.take() <= SHARD_CAPACITY);
        }
        assert_eq!((table.len(), table.iter().count()), (200_000, 200_000));
        for block in blocks() {
            for value in block {
                assert_eq!(table.remove(hash(value), |other| *other == value), Some(value));
            }
            table.shrink(hash_of);
            assert!(rehashed.take() <= SHARD_CAPACITY);
        }

        assert!(matches!(table, Shards::One(table) if table.capacity() == 0));
    }

    #[test]
    fn a_reserved_table_fills_without_rehashing_and_is_filtered_by_shard() {
        let mut table = Shards::with_capacity(20_000);
        (0..20_000).for_each(|value| table.insert_unique(hash(value), value, |_| panic!("it rehashes")));

        (0..table.shards().len()).for_each(|shard| table.retain_in(shard, |value| *value < 500));

        let found = (0..20_000).filter(|value| table.find(hash(*value), |other| other == value).is_some());
        assert!(found.eq(0..500) && table.len() == 500);
    }
}
