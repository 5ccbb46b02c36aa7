//! All groups of an account. Every change passes `update`, which maintains timers, usage and pending writes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use prost::Message;

use crate::context::Context;
use crate::epochs::Epochs;
use crate::group::Group;
use crate::limits::GROUPS_MAX;
use crate::records::{
    EPOCHS_PREFIX, EpochsRecord, GROUP_PREFIX, GroupRecord, OffsetRecord, epochs_subject, offset_subject,
};
use crate::{Topics, Write, group_subject};

#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) cx: Context,
    entries: BTreeMap<String, Entry>,
    /// One timer per group. It can fire early, because heartbeats do not move it.
    timers: BTreeSet<(i64, String)>,
    /// Groups whose stored membership is out of date.
    dirty: BTreeSet<String>,
    pub(crate) epochs: Epochs,
}

impl Registry {
    pub(crate) fn get(&self, id: &str) -> Option<&Group> {
        self.entries.get(id).map(|entry| &*entry.group)
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.entries.values().map(|entry| &*entry.group)
    }

    pub(crate) fn has_capacity_for(&self, id: &str) -> bool {
        self.entries.len() < GROUPS_MAX || self.entries.contains_key(id)
    }

    /// Changes a group. A missing one is created, and kept only if the change leaves something in it.
    pub(crate) fn update<R>(&mut self, id: &str, change: impl FnOnce(&mut Group, &mut Context) -> R) -> R {
        let cx = &mut self.cx;
        let entry = self.entries.entry(id.to_owned()).or_insert_with(|| {
            cx.must_reindex = true;
            Entry { group: Box::new(Group::new(id, cx)), due_ms: 0, memory_bytes: 0 }
        });
        let result = change(&mut entry.group, cx);

        if take(&mut cx.must_store) {
            entry.group.on_membership_change(cx);
            self.dirty.insert(id.to_owned());
            cx.must_reindex = true;
        }
        let is_unused = entry.group.is_unused();
        if take(&mut cx.must_reindex) || is_unused {
            self.timers.remove(&(entry.due_ms, id.to_owned()));
            cx.memory_bytes -= entry.memory_bytes;
            if is_unused {
                self.entries.remove(id);
            } else {
                entry.due_ms = entry.group.due_ms();
                entry.memory_bytes = entry.group.membership_memory_bytes();
                self.timers.insert((entry.due_ms, id.to_owned()));
                cx.memory_bytes += entry.memory_bytes;
            }
        }
        result
    }

    /// Returns `None` for an invalid message. The account's limits do not apply, so nothing stored is dropped.
    pub(crate) fn load(&mut self, subject: &str, value: &[u8]) -> Option<()> {
        if subject.starts_with(GROUP_PREFIX) {
            let record = GroupRecord::from_value(value)?;
            let is_valid = group_subject(&record.id) == subject && record.is_valid();
            is_valid.then(|| self.update(&record.id.clone(), |group, _| group.restore(record)))
        } else if subject.starts_with(EPOCHS_PREFIX) {
            let record = EpochsRecord::decode(value).ok()?;
            (epochs_subject(&record.topic) == subject).then(|| self.epochs.restore(record))
        } else {
            let OffsetRecord { group, topic, partition, offset } = OffsetRecord::decode(value).ok()?;
            let is_valid =
                offset_subject(&group, &topic, partition) == subject && offset.topic_id.len() == 16;
            is_valid
                .then(|| self.update(&group, |group, cx| group.insert_offset(cx, (topic, partition), offset)))
        }
    }

    pub(crate) fn start(&mut self) {
        for (_, id) in take(&mut self.timers) {
            self.update(&id, Group::start);
        }
    }

    /// Removes the members of the groups that read a topic with a new epoch. Runs before each request, because a commit of such
    /// a member would count as one of the new epoch.
    pub(crate) fn follow_epochs(&mut self, topics: &dyn Topics) {
        let changed = self.epochs.update(topics);
        if changed.is_empty() {
            return;
        }
        let readers = self.groups().filter(|group| group.reads_any(&changed));
        let ids: Vec<_> = readers.map(|group| group.id.clone()).collect();
        for id in &ids {
            self.update(id, |group, cx| group.remove_members(cx, topics));
        }
    }

    pub(crate) fn tick(&mut self, topics: &dyn Topics) {
        for _ in 0..TICK_GROUPS_MAX {
            let due = self.timers.first().filter(|(due_ms, _)| *due_ms <= self.cx.now_ms);
            let Some((_, id)) = due.cloned() else { break };
            self.update(&id, |group, cx| group.expire(cx, topics));
            if self.cx.writes.len() >= TICK_WRITES_MAX {
                break;
            }
        }
    }

    /// Memberships follow offsets, so a group whose deletion is interrupted keeps its retention time. Epochs come last, so
    /// a removal of members that is interrupted is repeated.
    pub(crate) fn take_writes(&mut self) -> Vec<Write> {
        let mut writes = take(&mut self.cx.writes);
        for id in take(&mut self.dirty) {
            let value = self.get(&id).and_then(Group::record).map(|record| record.to_value());
            writes.push(Write { subject: group_subject(&id), value });
        }
        writes.extend(self.epochs.take_writes());
        writes
    }
}

/// A group, with the values under which it was last indexed.
struct Entry {
    group: Box<Group>,
    due_ms: i64,
    memory_bytes: usize,
}

/// A tick ends after this many groups or writes, so that requests do not wait behind a backlog of timers.
const TICK_GROUPS_MAX: usize = 256;
const TICK_WRITES_MAX: usize = 4096;
