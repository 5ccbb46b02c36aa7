//! Failpoints between the steps of a write, at which a test can kill the process.
//!
//! `LEVEE_CRASH_AT=<name>` kills the process when it reaches the failpoint, and `LEVEE_CRASH_AT=<name>:<n>`
//! when it does so for the nth time. Without the variable, a failpoint costs one load per batch. Only crash
//! recovery tests set it, and a process that runs with it logs a warning.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Signal, getpid, kill_process};

const VARIABLE: &str = "LEVEE_CRASH_AT";

/// The failpoints, in the order in which they are reached.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Failpoint {
    /// A part of the encrypted copy of a plain store is written.
    EncryptionCopying,
    /// The copy is complete, but not committed.
    EncryptionWritten,
    /// The copy is committed, and one of its files is about to replace that of the plain store.
    EncryptionMoving,
    /// One of the key files is written, for a new store or a new key.
    KeyFileWritten,
    /// A value log segment was created and holds only its header.
    SegmentCreated,
    /// Large values are on disk (volatile ones in the page cache), but their pointers are not.
    ValuesAppended,
    /// One part of a batch is written but not synced. Its other parts may not be written.
    PartWritten,
    /// A batch with entries is on disk, and its callbacks have not run.
    AppendSynced,
    /// A vote is on disk, and its callback has not run.
    VoteSynced,
    /// A log truncation is written but not synced.
    Truncated,
    /// A log purge is written but not synced.
    LogPurged,
    /// The start of a snapshot import, or some of its rows, is written but not synced.
    ImportWritten,
    /// A snapshot is installed on disk but not yet in memory.
    Installed,
    /// A group is deleted from disk, and the callback has not run.
    GroupRemoved,
    /// Volatile values are synced, but the checkpoint that covers them is not written.
    ValuesSynced,
    /// A checkpoint or a cleaning batch is written but not synced.
    RowsWritten,
    /// The live records of a mostly dead block are relocated to `kept` and the block is deleted, not yet
    /// synced.
    BlockRelocated,
    /// The callbacks of an append have run.
    AppendAcknowledged,
    /// A block was applied in memory.
    Applied,
    /// The deletion of all blocks in some table files is durable, but the files still exist.
    FilesDead,
    /// Those table files are deleted.
    FilesDropped,
    /// The live values of a mostly dead segment are copied, but their pointers are not updated.
    ValuesCopied,
    /// The pointers are updated, but the old segment still exists.
    ValuesMoved,
    /// The last pointers into a segment are durably deleted, but the segment still exists.
    SegmentsEmpty,
    /// The empty segments are deleted.
    SegmentsRemoved,
    /// Small blocks are copied to the value log, but their rows are not replaced by pointers.
    InlineCopied,
    /// Some of those rows are replaced, not yet synced.
    InlineMoved,
    /// A secure delete has overwritten the garbage in the value log.
    SegmentsWiped,
    /// It has overwritten the write-ahead log files.
    LogsWiped,
    /// It has compacted the tables, but is not recorded as complete.
    TablesWiped,
    /// A leader's tier epoch is committed, and nothing is uploaded in it.
    TierBegun,
    /// An object is durable in the tier, but not proposed.
    TierUploaded,
    /// The entry that commits an object is applied in memory.
    TierApplied,
    /// The checkpoint that covers it is written but not synced, and its blocks are still on disk.
    TierCheckpointed,
    /// The deletion of those blocks is written but not synced.
    TierFreed,
    /// The removal of some objects is committed, but they are still in the tier.
    TierDeleting,
    /// Those objects are deleted.
    TierDeleted,
}

impl Failpoint {
    const ALL: [Self; 37] = [
        Self::EncryptionCopying,
        Self::EncryptionWritten,
        Self::EncryptionMoving,
        Self::KeyFileWritten,
        Self::SegmentCreated,
        Self::ValuesAppended,
        Self::PartWritten,
        Self::AppendSynced,
        Self::VoteSynced,
        Self::Truncated,
        Self::LogPurged,
        Self::ImportWritten,
        Self::Installed,
        Self::GroupRemoved,
        Self::ValuesSynced,
        Self::RowsWritten,
        Self::BlockRelocated,
        Self::AppendAcknowledged,
        Self::Applied,
        Self::FilesDead,
        Self::FilesDropped,
        Self::ValuesCopied,
        Self::ValuesMoved,
        Self::SegmentsEmpty,
        Self::SegmentsRemoved,
        Self::InlineCopied,
        Self::InlineMoved,
        Self::SegmentsWiped,
        Self::LogsWiped,
        Self::TablesWiped,
        Self::TierBegun,
        Self::TierUploaded,
        Self::TierApplied,
        Self::TierCheckpointed,
        Self::TierFreed,
        Self::TierDeleting,
        Self::TierDeleted,
    ];

    /// Kills the process if this failpoint is armed. For the steps that happen outside the store.
    pub fn reached(self) {
        reached(self);
    }

    const fn name(self) -> &'static str {
        match self {
            Self::EncryptionCopying => "encryption-copying",
            Self::EncryptionWritten => "encryption-written",
            Self::EncryptionMoving => "encryption-moving",
            Self::KeyFileWritten => "key-file-written",
            Self::SegmentCreated => "segment-begun",
            Self::ValuesAppended => "values-appended",
            Self::PartWritten => "part-written",
            Self::AppendSynced => "append-synced",
            Self::VoteSynced => "vote-synced",
            Self::Truncated => "truncated",
            Self::LogPurged => "log-purged",
            Self::ImportWritten => "import-written",
            Self::Installed => "installed",
            Self::GroupRemoved => "group-removed",
            Self::ValuesSynced => "values-synced",
            Self::RowsWritten => "rows-written",
            Self::BlockRelocated => "block-emptied",
            Self::AppendAcknowledged => "append-answered",
            Self::Applied => "applied",
            Self::FilesDead => "files-dead",
            Self::FilesDropped => "files-dropped",
            Self::ValuesCopied => "values-copied",
            Self::ValuesMoved => "values-moved",
            Self::SegmentsEmpty => "segments-empty",
            Self::SegmentsRemoved => "segments-removed",
            Self::InlineCopied => "inline-copied",
            Self::InlineMoved => "inline-moved",
            Self::SegmentsWiped => "segments-wiped",
            Self::LogsWiped => "logs-wiped",
            Self::TablesWiped => "tables-wiped",
            Self::TierBegun => "tier-begun",
            Self::TierUploaded => "tier-uploaded",
            Self::TierApplied => "tier-applied",
            Self::TierCheckpointed => "tier-checkpointed",
            Self::TierFreed => "tier-freed",
            Self::TierDeleting => "tier-deleting",
            Self::TierDeleted => "tier-deleted",
        }
    }
}

/// The set of failpoints that writing a batch reaches, which depends on its content.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FailpointSet(u64);

impl FailpointSet {
    pub(crate) const fn add(&mut self, moment: Failpoint) {
        self.0 |= 1 << moment as u32;
    }

    pub(crate) const fn extend(&mut self, other: Self) {
        self.0 |= other.0;
    }

    const fn has(self, moment: Failpoint) -> bool {
        self.0 & (1 << moment as u32) != 0
    }

    /// Triggers every failpoint in the set.
    pub(crate) fn reached(self) {
        if let Some(crash) = crash()
            && self.has(crash.at)
        {
            reached(crash.at);
        }
    }
}

struct Crash {
    at: Failpoint,
    /// The hits that remain until the kill.
    left: AtomicU64,
}

static CRASH: OnceLock<Option<Crash>> = OnceLock::new();

/// Kills the process with SIGKILL if this failpoint is armed. Nothing is flushed, closed or dropped.
pub(crate) fn reached(moment: Failpoint) {
    let Some(crash) = crash() else { return };
    if crash.at == moment && crash.left.fetch_sub(1, Ordering::Relaxed) == 1 {
        let _ = kill_process(getpid(), Signal::KILL);
    }
}

fn crash() -> Option<&'static Crash> {
    CRASH.get_or_init(crash_from_env).as_ref()
}

fn crash_from_env() -> Option<Crash> {
    let text = std::env::var(VARIABLE).ok()?;
    let (name, times) = text.split_once(':').unwrap_or((&text, "1"));
    let at = Failpoint::ALL.into_iter().find(|moment| moment.name() == name);
    match (at, times.parse()) {
        (Some(at), Ok(times)) => {
            tracing::warn!("{VARIABLE}={text}: this process will kill itself");
            Some(Crash { at, left: AtomicU64::new(times) })
        }
        _ => {
            // Not joined: rustc 1.95 unrolls the join and then takes hours to prove that nothing overflows.
            let known = Failpoint::ALL.map(Failpoint::name);
            tracing::error!(
                "{VARIABLE}={text} is ignored: it must be one of {known:?}, optionally followed by :n"
            );
            None
        }
    }
}
