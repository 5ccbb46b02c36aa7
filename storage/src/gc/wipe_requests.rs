//! Durable requests to overwrite deleted data, as rows of `node`. They outlive their group, and are deleted
//! only after a complete pass, so a crash repeats it.
//!
//! ```text
//! key := "\0wipe" | group u64 | generation u32 | sequence u64      big endian; the value is empty
//! ```
//!
//! A request covers all deleted blocks of its group. Of the relocated records, it covers this sequence and
//! all other generations of the group. Sequence 0 stands for a replica that was replaced or removed. The number of a
//! bulk erasure stands for all sequences.

use std::collections::BTreeMap;

use levee_protocol::ids::GroupId;
use levee_protocol::reader::ByteReader;

use crate::blocks::erasures::BULK_FROM;
use crate::checksummed::append_checksum;
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Scan, View, WriteSet};
use crate::error::Error;
use crate::gc::group_filter::GroupFilter;

const PREFIX: &[u8] = b"\0wipe";
/// The first key above all that have the prefix.
const PREFIX_END: &[u8] = b"\0wipf";
/// The requests of one pass. The rest waits for the next.
const REQUESTS_MAX: usize = 1 << 20;

/// Adds a request. It must not be written before the deletions that it is meant to cover.
pub(crate) fn request(set: &mut WriteSet, space: Keyspace, seq: u64) {
    set.put(Table::Node, [PREFIX, &space.numbered(seq)].concat(), append_checksum(Vec::new()));
}

/// Whether a request waits that is for more than single messages of this group.
pub(crate) fn has_whole(view: &dyn View, group: GroupId) -> Result<bool, Error> {
    let KeyRange { from, to } = keys::group_range(group);
    let range = KeyRange { from: [PREFIX, &from].concat(), to: [PREFIX, &to].concat() };
    let mut cursor = view.scan(Table::Node, &range, Scan::Forward);
    while let Some((key, _)) = cursor.next()? {
        if decode(key).is_some_and(|(_, seq)| !(1..BULK_FROM).contains(&seq)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The requests that one pass serves.
pub(crate) struct WipeRequests {
    keys: Vec<Vec<u8>>,
}

impl WipeRequests {
    /// Returns `None` if there is no request.
    pub(crate) fn load(view: &dyn View) -> Result<Option<Self>, Error> {
        let range = KeyRange { from: PREFIX.to_vec(), to: PREFIX_END.to_vec() };
        let mut cursor = view.scan(Table::Node, &range, Scan::Forward);
        let mut keys = Vec::new();
        while keys.len() < REQUESTS_MAX
            && let Some((key, _)) = cursor.next()?
        {
            keys.push(key.to_vec());
        }
        Ok((!keys.is_empty()).then_some(Self { keys }))
    }

    /// The groups whose deleted blocks are to be overwritten.
    pub(crate) fn groups(&self) -> GroupFilter {
        let groups = self.keys.iter().map(|key| GroupFilter::of_key(&key[PREFIX.len()..]));
        groups.fold(GroupFilter::default(), |all, group| all | group)
    }

    /// The ranges of `kept` that may hold the deleted records.
    pub(crate) fn relocated_ranges(&self) -> Vec<KeyRange> {
        let mut spans: BTreeMap<Keyspace, (u64, u64)> = BTreeMap::new();
        for (space, seq) in self.keys.iter().filter_map(|key| decode(key)) {
            // The keys are in order.
            spans.entry(space).or_insert((seq, seq)).1 = seq;
        }
        let ranges = spans.into_iter().flat_map(|(space, (first, last))| {
            let (group, own) = (keys::group_range(space.group), space.range());
            let first = if last >= BULK_FROM { 0 } else { first };
            [
                KeyRange { from: group.from, to: own.from },
                KeyRange { from: space.numbered(first), to: space.numbered(last.saturating_add(1)) },
                KeyRange { from: own.to, to: group.to },
            ]
        });
        ranges.collect()
    }

    /// The write that records the pass as complete.
    pub(crate) fn completion(self) -> WriteSet {
        let mut set = WriteSet::default();
        self.keys.into_iter().for_each(|key| set.delete(Table::Node, key));
        set
    }
}

fn decode(key: &[u8]) -> Option<(Keyspace, u64)> {
    let mut fields = ByteReader::new(key.strip_prefix(PREFIX)?);
    let (group, generation) = (GroupId(fields.u64_be()?), fields.u32_be()?);
    Some((Keyspace { group, generation }, keys::trailing_number(fields.rest())?))
}
