//! The store of a server.
#![cfg_attr(doc, doc = include_str!("../README.md"))]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod background;
mod blocks;
mod boot;
mod checksummed;
pub mod disk_waits;
mod encryption;
mod engine;
mod error;
mod failpoints;
mod file_scrub;
mod format;
mod gc;
mod log;
mod loss;
mod metrics;
mod options;
mod read_only;
mod repair;
mod snapshot;
mod storage;
mod values;
mod verified;
mod version;
mod write;

pub use blocks::buffer_pool::BufferPool;
pub use blocks::messages::MessageStore;
pub use blocks::scan::cached::Uncached;
pub use blocks::subject_spans::{SpanOrigin, StoredSpan};
pub use encryption::{Cipher, Encryption, KeyMatch, match_key};
pub use engine::keys::Table;
pub use engine::memory::MemoryDisk;
pub use engine::{DiskUsage, Durability};
pub use error::Error;
pub use failpoints::Failpoint;
pub use file_scrub::{FileProgress, FileScrub};
pub use format::streams_of_nats_server;
pub use gc::cleaning::CleanReport;
pub use log::early::{AppendMode, UNSYNCED_MESSAGES_MAX, UNSYNCED_SPAN_MAX};
pub use log::entry_log::EntryLog;
pub use log::entry_row::kind;
pub use log::group::{LogEntry, LogId, Sync};
pub use loss::{Loss, Replaced};
pub use options::{Options, Payloads};
pub use read_only::{BlockCheck, DamagedFile, LogBounds, ReadOnlyStore, is_in_use, is_store};
pub use repair::{
    Confirmed, Finding, Item, Offer, Relocation, RepairState, VerifyPosition, VerifyStep, Wanted,
};
pub use snapshot::{ExportStep, ImportTally, SnapshotReader, SnapshotSize, SnapshotWriter};
pub use storage::{RowVisitor, Storage};
pub use verified::VerifiedStore;
pub use version::FORMAT_NEWEST;
pub use write::batch::Batch;
pub use write::caller::WriteClaim;
pub use write::job::Done;
pub use write::progress::WriteProgress;
pub use write::space::SpaceClass;
