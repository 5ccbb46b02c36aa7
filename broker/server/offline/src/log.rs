//! Walks a group's stored log: checks the entries that a checkpoint covers, and yields the commands behind it.

use std::ops::Range;

use levee_protocol::ids::GroupId;
use levee_storage::{LogEntry, ReadOnlyStore, kind};

use super::report::{LogReport, Problem};
use super::{after_checkpoint, reason};

/// Which part of a log is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogOptions {
    /// Also checks the entries that are not applied.
    pub(super) checks_all: bool,
    /// Applies only the entries that are known to be committed.
    pub(super) committed_only: bool,
}

/// The stored log of one group.
pub(super) struct StoredLog<'a> {
    store: &'a ReadOnlyStore,
    group: GroupId,
    /// The entries that are not purged.
    entries: Range<u64>,
    /// The first entry that the checkpoint does not cover.
    unapplied: u64,
    /// The first entry that is not known to be committed.
    pub(super) unconfirmed: u64,
}

impl<'a> StoredLog<'a> {
    /// `unapplied` is the first index behind the group's checkpoint.
    pub(super) fn open(store: &'a ReadOnlyStore, group: GroupId, unapplied: u64) -> Result<Self, Problem> {
        let bounds = store.log_bounds(group);
        let bounds =
            bounds.map_err(|error| Problem::new(format!("its log is unreadable: {}", reason(&error))))?;
        // A checkpoint covers only committed entries, and the commit index is written after the entries that it covers.
        let unconfirmed = bounds.committed.map_or(0, |index| index + 1).max(unapplied);

        Ok(Self { store, group, entries: bounds.first..bounds.end.max(unconfirmed), unapplied, unconfirmed })
    }

    /// The whole log, if a damaged table file may have taken rows of the group's checkpoint and no entry is purged yet.
    /// Applying it to an empty state needs none of those rows.
    pub(super) fn instead_of_checkpoint(store: &'a ReadOnlyStore, group: GroupId) -> Option<Self> {
        let log = Self::open(store, group, 0).ok().filter(|_| store.may_lack_rows(group))?;
        let covered = after_checkpoint(store, group).unwrap_or(0);
        let log = Self { unconfirmed: log.unconfirmed.max(covered), ..log };
        (log.continues_checkpoint() && log.entries.end >= covered.max(1)).then_some(log)
    }

    /// Counts every entry as committed, as it is in a group that has only ever had this voter.
    pub(super) fn confirm_all(&mut self) {
        self.unconfirmed = self.entries.end;
    }

    /// Whether the log begins at or before the checkpoint's end. Otherwise a newer checkpoint was lost.
    pub(super) fn continues_checkpoint(&self) -> bool {
        self.entries.start <= self.unapplied
    }

    pub(super) fn report(&self) -> LogReport {
        LogReport {
            checkpoint: self.unapplied.checked_sub(1),
            committed: self.unconfirmed.checked_sub(1),
            last: self.entries.end.checked_sub(1),
        }
    }

    /// The entries to apply to the checkpoint.
    pub(super) fn to_apply(&self, options: LogOptions) -> Range<u64> {
        self.unapplied..if options.committed_only { self.unconfirmed } else { self.entries.end }
    }

    /// An entry that has a command. `None` for Raft's own entries.
    pub(super) fn command(&self, index: u64) -> Result<Option<LogEntry>, Problem> {
        match self.store.log_entry(self.group, index) {
            Ok(entry) => Ok((!matches!(entry.kind, kind::BLANK | kind::MEMBERSHIP)).then_some(entry)),
            Err(error) => Err(Problem {
                file: self.store.file_of_block(self.group, index, &error),
                ..Problem::new(reason(&error))
            }),
        }
    }

    /// The problem of an entry that cannot be applied. No later one is applied either, because its sequences and its outcome
    /// would be wrong.
    pub(super) fn stopped_at(&self, index: u64, cause: Problem) -> Problem {
        let last = self.entries.end.saturating_sub(1);
        Problem {
            reason: format!("log entries {index} to {last} cannot be applied: {}", cause.reason),
            ..cause
        }
    }

    /// Checks the entries that the checkpoint covers. A server needs them to start, and to bring other replicas up to date.
    pub(super) fn check_applied(&self) -> Option<Problem> {
        let mut failures = (self.entries.start..self.unapplied).filter_map(|index| self.command(index).err());
        let first = failures.next()?;
        let reason = match failures.count() {
            0 => format!("in the Raft log, {}", first.reason),
            more => format!("in the Raft log, {}, and {more} later entries are unreadable", first.reason),
        };
        Some(Problem { reason, ..first })
    }
}
