//! What the connector last knew about its Redis stream and group. The group is the position; this says which history it is of.

use std::cmp::Ordering;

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
    /// How many entries were ever added up to `read`, if that is known.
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

    /// Compares the group with what was read. Returns whether it has pending entries.
    pub(super) async fn check_group(
        &mut self,
        group: &mut Group<'_>,
        connector: &str,
    ) -> anyhow::Result<bool> {
        let Some(GroupState { last_delivered, has_pending }) = group.state().await? else {
            return Err(self.lost(group).await?.into());
        };
        match last_delivered.cmp(&self.read) {
            Ordering::Equal => {}
            // Pending entries were read before the group went back, so they keep their message ids.
            Ordering::Less if has_pending => {}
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
            Ordering::Greater => {
                if let Some(next) = group.first_between(&format!("({}", self.read), last_delivered).await?
                    && !group.is_pending(next.id).await?
                {
                    let (name, read) = (&self.group, self.read);
                    let reason = format!(
                        "Redis group {name} was moved, created again or read by another client, and would skip the entries \
                         after {read}, unless XGROUP SETID moves it back"
                    );
                    let resume = Self { history: History::another(), ..self.at(last_delivered) };
                    return Err(Gap::new(reason, "continue where the group is", &resume).into());
                }
            }
        }
        Ok(has_pending)
    }

    /// Whether the stream still has the entry that was read last.
    async fn is_intact(&self, group: &mut Group<'_>) -> anyhow::Result<bool> {
        let entry = group.first_between(&self.read.to_string(), self.read).await?;
        Ok(entry.is_some_and(|entry| Some(entry.checksum()) == self.checksum))
    }

    async fn lost(&self, group: &mut Group<'_>) -> anyhow::Result<Gap> {
        let Self { key, group: name, .. } = self;
        Ok(if self.is_intact(group).await? {
            let resume = Self { must_set_group: true, ..self.at(self.stored) };
            Gap::new(format!("Redis group {name} was deleted"), "create it again at its last batch", &resume)
        } else {
            let resume =
                Self { must_set_group: true, history: History::another(), ..self.at(EntryId::default()) };
            let reason =
                format!("Redis has lost key {key} or its group {name}, and unread entries, if any, with it");
            Gap::new(reason, "read the stream from its beginning", &resume)
        })
    }

    /// Moves past a batch. `stream` is the state after the batch was read; Redis 6 has none.
    pub(super) fn pass(&mut self, entries: &[Entry], stream: Option<&StreamState>) -> Result<(), Gap> {
        let read = self.read;
        let new = || entries.iter().filter(move |entry| entry.id > read);
        // `XDEL` of an unread entry is deliberate, and spoils the count.
        let countable = stream.filter(|stream| stream.max_deleted <= read);
        let mut count = countable.and(self.count);
        if let Some(stream) = countable
            && stream.first.is_none_or(|first| first > read)
        {
            let trimmed_since =
                new().filter(|entry| stream.first.is_none_or(|first| entry.id < first)).count();
            let gone = stream.added.saturating_sub(stream.length + trimmed_since as u64);
            if let Some(lost @ 1..) = count.map(|count| gone.saturating_sub(count)) {
                let reason =
                    format!("Redis trimmed {lost} entries of key {} before they were read", self.key);
                return Err(Gap::expiry(reason, &Self { count: None, ..self.clone() }));
            }
            count = Some(gone);
        }
        self.count = count.map(|count| count + new().count() as u64);
        if let Some(oldest) = entries.iter().map(|entry| entry.id).min() {
            self.stored = oldest.previous();
        }
        if let Some(newest) = new().max_by_key(|entry| entry.id) {
            (self.read, self.checksum) = (newest.id, Some(newest.checksum()));
        }
        if let Some(stream) = stream.filter(|stream| stream.last_generated == self.read) {
            self.count = Some(stream.added);
        }
        Ok(())
    }
}
