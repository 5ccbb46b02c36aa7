//! Confirms findings, and replaces corrupt items with good copies.
//!
//! A rewrite changes no log position, vote or index row, so the replica forgets nothing. The writer checks that
//! the item is still needed: it may have been truncated, dropped or replaced by a snapshot since it was found.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, Seq};

use crate::blocks::messages::MessageStore;
use crate::engine::{Engine, WriteSet};
use crate::error::Error;
use crate::repair::findings::Source;
use crate::repair::stored::StoredGroup;
use crate::repair::{Finding, Item, RepairState, Wanted};
use crate::storage::Storage;
use crate::write::job::{Done, Work};
use crate::write::space::SpaceClass;

/// The result of reading a finding's item from the disk again.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Confirmed {
    /// The item is intact or no longer needed. The finding was removed.
    Dismissed,
    /// The item is corrupt or its file was deleted, but this node still has a good copy.
    Local(Wanted, Bytes),
    /// The item is corrupt.
    Corrupt(Wanted),
    /// The block is corrupt and holds no live message, so purging the log past it ends the finding too.
    OnlyInLog(Wanted),
}

/// The result of replacing a block with its live records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Relocation {
    /// The block was replaced, and the finding removed.
    Done,
    /// The log still holds the block, or no checkpoint has its latest removals.
    NeedsPurge,
    /// Messages that are live here are not among the records.
    Incomplete,
}

impl Storage {
    /// Reads the item of a finding from the disk again. No block before the sequence `from` is this item, which
    /// shortens the search when findings are confirmed in order.
    pub fn confirm(&self, group: GroupId, finding: &Finding, from: Seq) -> Result<Confirmed, Error> {
        let confirmed = match finding.item {
            Item::Rows(table) if self.has_corrupt_rows(group, table)? => {
                Confirmed::Corrupt(Wanted { item: finding.item, sequences: None, size: 0, checksum: 0 })
            }
            Item::Rows(_) => Confirmed::Dismissed,
            Item::Block(_) | Item::Record(_) => {
                self.confirm_value(group, finding, from).inspect_err(|error| self.report(error))?
            }
        };
        if confirmed == Confirmed::Dismissed {
            self.recorded().remove(group, finding.item);
        }
        Ok(confirmed)
    }

    fn confirm_value(&self, group: GroupId, finding: &Finding, from: Seq) -> Result<Confirmed, Error> {
        let stored = StoredGroup::load(self.engine(), group)?;
        let from = finding.sequences.map_or(from, |(first, _)| first);
        let Some(wanted) = stored.describe(finding.item, from.0)? else { return Ok(Confirmed::Dismissed) };
        let source = self.recorded().source(group, finding.item);
        match stored.read(&wanted) {
            Some(value) if source == Some(Source::File) => return Ok(Confirmed::Local(wanted, value)),
            Some(_) => return Ok(Confirmed::Dismissed),
            // An item is deleted only after the rows that refer to it.
            None if !StoredGroup::load(self.engine(), group)?.needs(&wanted)? => {
                return Ok(Confirmed::Dismissed);
            }
            None => {}
        }
        let is_checkpointed = !matches!(wanted.item, Item::Block(index) if index >= stored.meta.next_index);
        if is_checkpointed {
            self.recorded().set_sequences(group, wanted.item, wanted.sequences);
        }
        if let Item::Block(index) = wanted.item
            && source == Some(Source::Read)
            && finding.state == RepairState::Repairing
        {
            self.engine().recheck_neighbors(&stored.space.numbered(index));
        }
        Ok(match self.copy_in_memory(&stored, &wanted) {
            Some(copy) => Confirmed::Local(wanted, copy),
            None if is_checkpointed && wanted.sequences.is_none() => Confirmed::OnlyInLog(wanted),
            None => Confirmed::Corrupt(wanted),
        })
    }

    /// Writes copies that their descriptions [accept](Wanted::accepts). Removes their findings and calls `done`
    /// once they are synced.
    pub fn rewrite(self: &Arc<Self>, group: GroupId, copies: Vec<(Wanted, Bytes)>, done: Done) {
        if let Some((wanted, _)) = copies.iter().find(|(wanted, copy)| !wanted.accepts(copy)) {
            let what = format!("the copy of {:?} does not match its checksum", wanted.item);
            return done(Err(Error::OutOfOrder { group, what }));
        }
        let bytes: usize = copies.iter().map(|(_, copy)| copy.len()).sum();
        if let Err(error) = self.admit(SpaceClass::SmallEntries, bytes as u64) {
            return done(Err(error));
        }
        let items: Vec<Item> = copies.iter().map(|(wanted, _)| wanted.item).collect();
        let storage = Arc::downgrade(self);
        let written = move |result: Result<(), Error>| {
            if let Some(storage) = storage.upgrade().filter(|_| result.is_ok()) {
                items.into_iter().for_each(|item| storage.recorded().remove(group, item));
            }
            done(result);
        };
        let work = Work::Rewrite(Box::new(move |engine| replacements(engine, group, copies)));
        self.push_with_callback(None, work, bytes, Box::new(written));
    }

    /// Replaces a corrupt block with its live records, from a replica that has relocated them.
    pub fn relocate_from(
        self: &Arc<Self>,
        group: GroupId,
        wanted: &Wanted,
        records: &[(Seq, Bytes)],
    ) -> Result<Relocation, Error> {
        let opened = self.opened_group(group).and_then(|group| group.messages.lock().upgrade());
        let messages = match opened {
            Some(messages) => messages,
            None if !StoredGroup::load(self.engine(), group)?.needs(wanted)? => {
                return Ok(Relocation::Incomplete);
            }
            None => self.messages(group)?,
        };
        let intact = records.iter().filter(|(seq, record)| Wanted::of_record(*seq).accepts(record));
        let relocation = messages.relocate_from(wanted, &intact.cloned().collect())?;
        if relocation == Relocation::Done {
            self.caught_up()?;
            self.recorded().remove(group, wanted.item);
        }
        Ok(relocation)
    }
}

/// Runs on the writer, after all earlier jobs are written.
fn replacements(
    engine: &dyn Engine,
    group: GroupId,
    copies: Vec<(Wanted, Bytes)>,
) -> Result<WriteSet, Error> {
    let stored = StoredGroup::load(engine, group)?;
    let mut set = WriteSet::default();
    for (wanted, copy) in copies {
        if let Some((table, key)) = stored.key_of(wanted.item)
            && stored.needs(&wanted)?
        {
            // The old value may be in the table and the new one go to the value log, or the reverse.
            set.delete(table, key.clone());
            set.put(table, key, copy);
        }
    }
    Ok(set)
}

impl MessageStore {
    /// Follows the rules of cleaning: only a block that is purged from the log and unchanged since the last
    /// checkpoint is replaced.
    fn relocate_from(
        self: &Arc<Self>,
        wanted: &Wanted,
        records: &BTreeMap<Seq, Bytes>,
    ) -> Result<Relocation, Error> {
        let (Item::Block(log_index), Some((first, _))) = (wanted.item, wanted.sequences) else {
            // A block has no sequences until a checkpoint covers it.
            return Ok(if matches!(wanted.item, Item::Block(_)) {
                Relocation::NeedsPurge
            } else {
                Relocation::Incomplete
            });
        };
        let _one_at_a_time = self.cleaning.lock();
        let is_purged = log_index < self.group.log.read().first_index();
        let index = self.index.write();
        let Some(row) = index.cleanable(self.storage.engine(), first.0)? else {
            return Ok(Relocation::NeedsPurge);
        };
        let record = |(seq, _)| Some((seq, records.get(&Seq(seq))?.clone()));
        let live: Option<Vec<(u64, Bytes)>> = row.live_from(0).map(record).collect();
        match live.filter(|_| Wanted::of_row(&row).is_same_value(wanted)) {
            None => Ok(Relocation::Incomplete),
            Some(_) if !is_purged => Ok(Relocation::NeedsPurge),
            Some(live) => self.replace_block(index, &row, live).map(|()| Relocation::Done),
        }
    }
}
