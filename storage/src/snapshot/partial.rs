//! Unfinished imports. One by difference is kept, also across restarts, so that the next one can reuse what it received.
//!
//! Nothing in it is trusted: it is only another place to look for rows and blocks, which are verified like all others.
//! It is discarded once the group's log grows, because the replica then catches up without it.
//!
//! ```text
//! importing := generation u32                                         a whole import, which is never kept
//!            | generation u32 | previous generation u32 | log id?     0 if there is no previous one
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_protocol::ids::GroupId;
use levee_protocol::reader::ByteReader;

use super::data_tables;
use super::parts::Section;
use crate::blocks::erasures::has_erased;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Table};
use crate::engine::{Durability, Engine, Scan, View, WriteSet};
use crate::error::Error;
use crate::gc::reclaim::DeadRange;
use crate::gc::wipe_requests;
use crate::log::group::{Group, LogId, decode_log_id};
use crate::storage::Storage;
use crate::write::job::Work;

/// A group's unfinished import, as its row in `hard_state` records it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partial {
    pub(crate) generation: u32,
    /// The interrupted import that this one continues.
    pub(super) previous: Option<u32>,
    /// Whether it is kept after an interruption.
    pub(super) is_resumable: bool,
    /// The last entry of the log when it began.
    pub(super) log_end: Option<LogId>,
}

impl Partial {
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(value);
        let (generation, previous) = (fields.u32_le()?, fields.u32_le());
        Some(Self {
            generation,
            previous: previous.filter(|previous| *previous > 0),
            is_resumable: previous.is_some(),
            log_end: decode_log_id(fields.rest()),
        })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mut value = self.generation.to_le_bytes().to_vec();
        if self.is_resumable {
            value.extend_from_slice(&self.previous.unwrap_or(0).to_le_bytes());
            let log_end = self.log_end.iter().flat_map(|id| [id.raft_term, id.node.0, id.index]);
            value.extend(log_end.flat_map(u64::to_le_bytes));
        }
        value
    }

    /// What is kept after an interruption: of two generations, the one that reaches further. It has all that the other
    /// received, unless the stream has changed there.
    pub(super) fn remainder(self, view: &dyn View, group: GroupId) -> Option<Self> {
        let reach = |generation| {
            let last = |section| last_key(view, Keyspace { group, generation }, section);
            (last(Section::Index), last(Section::Records))
        };
        let further = self.previous.filter(|previous| reach(*previous) > reach(self.generation));
        let generation = further.unwrap_or(self.generation);
        self.is_resumable.then_some(Self { generation, previous: None, ..self })
    }

    /// Deletes its generations, except for that of `kept`. If that fails, the storage has stopped, and the next start
    /// deals with them.
    pub(super) fn reduce_to(self, kept: Option<Self>, storage: &Storage, group: &Arc<Group>) {
        // A removed group's data is already being reclaimed.
        if group.is_removed() {
            return;
        }
        let has_erased =
            group.has_erased.load(Ordering::Acquire) || has_erased(storage.engine(), group.space());
        let mut set = WriteSet::default();
        let spaces = self.add_reduction(&mut set, kept, storage.engine(), group.id, has_erased);
        storage.push(Some(Arc::clone(group)), Work::Raw(set));
        storage.reclaim(spaces.into_iter().map(|space| DeadRange::all_of(space, space.range())).collect());
    }

    /// Returns the keyspaces that it deletes.
    fn add_reduction(
        self,
        set: &mut WriteSet,
        kept: Option<Self>,
        view: &dyn View,
        group: GroupId,
        group_has_erased: bool,
    ) -> Vec<Keyspace> {
        let generations = self.previous.into_iter().chain([self.generation]);
        let discarded =
            generations.filter(|generation| kept.is_none_or(|kept| kept.generation != *generation));
        let spaces: Vec<Keyspace> = discarded.map(|generation| Keyspace { group, generation }).collect();
        for space in &spaces {
            clear(set, *space);
            // It may hold a message that was overwritten everywhere else.
            if group_has_erased || has_erased(view, *space) {
                wipe_requests::request(set, *space, 0);
                wipe_requests::request(set, *space, u64::MAX);
            }
        }
        let key = keys::hard_state(group, HardItem::Importing);
        match kept {
            Some(kept) => set.put(Table::HardState, key, append_checksum(kept.encode())),
            None => set.delete(Table::HardState, key),
        }
        spaces
    }
}

/// Adds the deletion of all rows of a keyspace.
pub(super) fn clear(set: &mut WriteSet, space: Keyspace) {
    for table in data_tables() {
        set.delete_range(table, space.range());
    }
}

/// The sequence in the last key of a section; 0 if it is empty or unreadable.
pub(super) fn last_key(view: &dyn View, space: Keyspace, section: Section) -> u64 {
    let mut rows = view.scan(section.table(), &section.range(space), Scan::Backward);
    rows.next().ok().flatten().and_then(|(key, _)| keys::trailing_number(key)).unwrap_or(0)
}

/// Discards the group's interrupted import if the log has grown since it began. A running import calls this when it ends.
pub(crate) fn discard_if_outdated(storage: &Storage, group: &Arc<Group>) {
    let is_outdated = {
        let log = group.log.read();
        log.partial_import.is_some_and(|partial| log.last > partial.log_end)
    };
    if !is_outdated || !group.begin_import() {
        return;
    }
    let partial = group.log.write().partial_import.take();
    if let Some(partial) = partial {
        partial.reduce_to(None, storage, group);
    }
    group.end_import();
}

/// Reduces the imports that a crash interrupted to their remainders.
pub(crate) fn recover(engine: &dyn Engine) -> Result<(), Error> {
    let mut set = WriteSet::default();
    let mut spaces = Vec::new();
    {
        let mut cursor = engine.scan(Table::HardState, &KeyRange::all(), Scan::Forward);
        while let Some((key, value)) = cursor.next()? {
            if key.get(8) != Some(&(HardItem::Importing as u8)) {
                continue;
            }
            let group = GroupId(keys::leading_number(key).unwrap_or(0));
            let partial = strip_checksum(value).and_then(Partial::decode).ok_or_else(|| {
                Error::corruption(group, Table::HardState, "the import marker", "its checksum does not match")
            })?;
            tracing::debug!(group = group.0, "found a snapshot import that was interrupted");
            spaces.extend(partial.add_reduction(
                &mut set,
                partial.remainder(engine, group),
                engine,
                group,
                false,
            ));
        }
    }
    // Drop the files now, before the markers are changed: the next import may need the space, and it reuses
    // the same keyspace, after which no file may be dropped there.
    for space in spaces {
        engine
            .drop_files(Table::Blocks, &space.range(), &mut |set| engine.write(set, Durability::Ordered))?;
    }
    if set.is_empty() { Ok(()) } else { engine.write(set, Durability::Ordered) }
}
