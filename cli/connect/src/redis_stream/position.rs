//! What the connector last knew about its Redis stream and group. The group is the position; this says which history it is of.

use std::cmp::Ordering;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, EntryId};
use super::group::{Group, GroupState, StreamState};
use crate::gap::Gap;
use crate::history::History;

#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Position {
    pub(super) key: String,
    pub(super) group: String,
    pub(super) history: History,
    /// The newest entry that was read. It is saved before any entry up to it is acknowledged.
    read: EntryId,
    /// That entry's checksum, if it is known.
    checksum: Option<u32>,
    /// The entries up to this one are stored.
    stored: EntryId,
    /// The entries of the last batch that are not stored yet, in order.
    #[serde(default)]
    pub(super) unstored: Vec<EntryId>,
    /// How many of the entries that were ever added have been read or are accepted as lost, if that is known.
    count: Option<u64>,
    /// After an accepted gap: the group must first be created at `read`, or moved there.
    pub(super) must_set_group: bool,
}

impl Position {
    /// The position of a group that the connector sees for the first time.
    pub(super) fn new(group: &Group<'_>, state: &GroupState, history: History) -> Self {
        Self { key: group.key.to_owned(), group: group.name.clone(), history, ..Self::default() }
            .at(state.last_delivered)
    }

    fn at(&self, read: EntryId) -> Self {
        Self { read, checksum: None, stored: read, count: None, ..self.clone() }
    }

    pub(super) async fn set_group(&mut self, group: &mut Group<'_>) -> anyhow::Result<()> {
        group.create(&self.read.to_string()).await?;
        group.set_id(self.read).await?;
        self.must_set_group = false;
        Ok(())
    }

    /// Compares the group with what was read. Returns whether any entries were read and may not be stored.
    pub(super) async fn check_group(
        &mut self,
        group: &mut Group<'_>,
        connector: &str,
    ) -> anyhow::Result<bool> {
        let Some(GroupState { last_delivered, has_pending }) = group.state().await? else {
            return Err(self.lost(group).await?.into());
        };
        let has_backlog = has_pending || !self.unstored.is_empty();
        match last_delivered.cmp(&self.read) {
            Ordering::Equal => {}
            // The backlog was read before the group went back, so it keeps its message ids.
            Ordering::Less if has_backlog => {}
            Ordering::Less if self.is_intact(group).await? => *self = self.at(last_delivered),
            Ordering::Less if last_delivered == EntryId::default() => {
                return Err(self.lost(group).await?.into());
            }
            Ordering::Less => {
                *self = Self { history: History::another(), ..self.at(last_delivered) };
                let suffix = &self.history;
                tracing::warn!(
                    "connector {connector}: Redis was reset to an earlier state, so message ids now end with {suffix}"
                );
            }
            // The batches up to this entry check those before it.
            Ordering::Greater if group.is_pending(last_delivered).await? => {}
            Ordering::Greater => return Err(self.moved(last_delivered).into()),
        }
        Ok(has_backlog)
    }

    /// Checks that a batch with these ids has all unread entries up to `last`.
    pub(super) async fn check_sequence(
        &self,
        group: &mut Group<'_>,
        ids: &[EntryId],
        last: EntryId,
    ) -> anyhow::Result<()> {
        if last <= self.read {
            return Ok(());
        }
        let entries = group.between(self.read, last, ids.len() + 1).await?;
        if entries.iter().all(|entry| ids.binary_search(&entry.id).is_ok()) {
            return Ok(());
        }
        let state = group.state().await?.context("the Redis consumer group was deleted")?;
        Err(self.moved(state.last_delivered).into())
    }

    fn moved(&self, last_delivered: EntryId) -> Gap {
        let (name, read) = (&self.group, self.read);
        let reason = format!(
            "Redis group {name} was moved, created again or read by another client, or its consumer was deleted, and would \
             skip the entries after {read}, unless XGROUP SETID moves it back"
        );
        let resume = Self { history: History::another(), ..self.at(last_delivered) };
        Gap::new(reason, "continue where the group is", &resume)
    }

    /// Whether the stream still has the entry that was read last.
    async fn is_intact(&self, group: &mut Group<'_>) -> anyhow::Result<bool> {
        let entry = group.entries(&[self.read]).await?.pop();
        Ok(entry.is_some_and(|entry| !entry.fields.is_empty() && Some(entry.checksum()) == self.checksum))
    }

    async fn lost(&self, group: &mut Group<'_>) -> anyhow::Result<Gap> {
        let Self { key, group: name, .. } = self;
        Ok(if self.is_intact(group).await? {
            let last = self.unstored.last().copied().unwrap_or(self.stored);
            let resume = if last == self.read { self.clone() } else { self.at(last) };
            let resume = Self { must_set_group: true, ..resume };
            Gap::new(format!("Redis group {name} was deleted"), "create it again where it was", &resume)
        } else {
            let resume = Self {
                must_set_group: true,
                history: History::another(),
                unstored: Vec::new(),
                ..self.at(EntryId::default())
            };
            let reason =
                format!("Redis has lost key {key} or its group {name}, and unread entries, if any, with it");
            Gap::new(reason, "read the stream from its beginning", &resume)
        })
    }

    /// Moves past a batch. `stream` is the state after the batch was read; Redis 6 has none.
    pub(super) fn pass(&mut self, entries: &[Entry], stream: Option<&StreamState>) -> Result<(), Gap> {
        let new = &entries[entries.partition_point(|entry| entry.id <= self.read)..];
        let mut count = stream.and(self.count);
        if let Some(passed) = stream.and_then(|stream| self.passed(new, stream)) {
            if let Some(lost @ 1..) = count.map(|count| passed.saturating_sub(count)) {
                let reason = format!(
                    "Redis deleted or trimmed {lost} entries of key {} before they were read",
                    self.key
                );
                return Err(Gap::expiry(reason, &Self { count: None, ..self.clone() }));
            }
            count = Some(passed);
        }
        self.count = count.map(|count| count + new.len() as u64);
        self.unstored = entries.iter().map(|entry| entry.id).collect();
        if let Some(oldest) = entries.first() {
            self.stored = oldest.id.previous();
        }
        if let Some(newest) = new.last() {
            (self.read, self.checksum) = (newest.id, Some(newest.checksum()));
        }
        Ok(())
    }

    /// The number of entries that are neither among the new ones nor still to be read. Redis's counts give it only if the stream
    /// has no entry after the new ones, or none before them.
    fn passed(&self, new: &[Entry], stream: &StreamState) -> Option<u64> {
        let newest = new.last().map_or(self.read, |entry| entry.id);
        if stream.last.is_none_or(|last| last <= newest) {
            return Some(stream.added.saturating_sub(new.len() as u64));
        }
        let first = stream.first.filter(|first| *first > self.read)?;
        let removed = new.iter().filter(|entry| entry.id < first || entry.fields.is_empty()).count();
        Some(stream.added.saturating_sub(stream.length + removed as u64))
    }

    /// Notes that the batch is stored up to this entry.
    pub(super) fn settle(&mut self, last: EntryId) {
        self.unstored.retain(|id| *id > last);
        self.stored = last;
    }
}
