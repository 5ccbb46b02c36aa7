//! Reads the store of a stopped server without changing it: what `levee store` inspects, verifies and exports.
//!
//! A stream is loaded from its last checkpoint, and the log entries behind it are applied in memory by the same rules as in a
//! server. Damage never ends a run: it becomes a [`Problem`] in the [`Report`], and the run continues with whatever is still
//! readable. Memory holds one stream's state at a time, and the storage caches.
//!
//! | file | contents |
//! |---|---|
//! | `catalog` | the server and its streams, from the meta group |
//! | `log` | the walk over a group's log |
//! | `stream` | one stream, rebuilt from its checkpoint and log |
//! | `messages` | the walk over a stream's messages, around corrupt blocks |
//! | `archive` | the directories that `nats backup restore stream` takes |
//! | `report` | the result, which is also the JSON output |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod catalog;
mod log;
mod messages;
mod report;
mod stream;

use std::path::{Path, PathBuf};

use levee_broker_core::meta::MetaMachine;
use levee_protocol::ids::GroupId;
use levee_storage::{DamagedFile, Encryption, ReadOnlyStore};
pub use levee_storage::{is_in_use, is_store};
use levee_tier::Tier;

use self::archive::Output;
use self::catalog::{Catalog, Listed};
use self::log::LogOptions;
pub use self::report::{
    ConsumerReport, Exported, LogReport, Problem, Report, Sequences, ServerReport, StreamReport,
};
use self::stream::StoredStream;

const LACKS_ROWS: &str = "it may have lost rows to a damaged file";

/// What to do with a store.
#[derive(Clone, Debug)]
pub enum Task {
    /// Lists its contents. Checks the table files, but reads no messages.
    Inspect,
    /// Reads every file, log entry and message.
    Verify,
    /// Writes an archive of each stream.
    Export(Export),
}

/// The options of an export.
#[derive(Clone, Debug)]
pub struct Export {
    /// The directory to create.
    pub output: PathBuf,
    /// Whether to stop at the last log entry that the server knew to be committed.
    pub committed_only: bool,
    /// Whether to leave the consumers out.
    pub no_consumers: bool,
}

/// The server's settings that reading its data needs.
#[derive(Clone, Copy, Default)]
pub struct Access<'a> {
    /// The key of an encrypted store.
    pub encryption: Option<&'a Encryption>,
    /// The object store of tiered streams. Without it, their tiered messages are not read.
    pub tiering: Option<&'a levee_tier::Settings>,
}

/// The streams to look at. An empty list selects all.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Names of accounts.
    pub accounts: Vec<String>,
    /// Names of streams.
    pub streams: Vec<String>,
}

/// How far the current step of a run is.
#[derive(Clone, Copy, Debug)]
pub struct Position<'a> {
    /// What is being read.
    pub what: &'a str,
    /// Its bytes that are done.
    pub done: u64,
    /// All its bytes.
    pub total: u64,
}

/// Why a run has no report.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory is not a store, is in use, or cannot be read at all.
    #[error(transparent)]
    Store(#[from] levee_storage::Error),
    /// The store is encrypted, and no key was given.
    #[error("{0} is encrypted; give its key with --config, --key-file or LEVEE_STORE_KEY")]
    KeyMissing(PathBuf),
    /// The given key does not open the store.
    #[error("{0} is encrypted with another key")]
    KeyWrong(PathBuf),
    /// The settings of the object store can't be used.
    #[error("levee.tiering: {0}")]
    Tiering(#[from] levee_tier::InvalidSettings),
    /// The selection names an account or a stream that the store does not have.
    #[error("the store has no {0}; `levee store inspect` lists what it has")]
    NotFound(String),
    /// The output directory exists.
    #[error("{0} already exists; name a new directory")]
    OutputExists(PathBuf),
    /// The export would change the store.
    #[error("{0} is inside the store, which must not change; name a directory elsewhere")]
    OutputInStore(PathBuf),
    /// The output cannot be written.
    #[error("cannot write {path}: {error}")]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The error from the OS.
        error: std::io::Error,
    },
}

/// Runs a task on the store in `dir` or `dir/jetstream`. Blocks until it is done. No server can start on the store meanwhile.
pub fn run(
    dir: &Path,
    access: Access<'_>,
    task: &Task,
    selection: &Selection,
    progress: &mut dyn FnMut(Position<'_>),
) -> Result<Report, Error> {
    let nested = dir.join("jetstream");
    let dir = if nested.is_dir() { &nested } else { dir };
    if let Task::Export(export) = task {
        Output::check(export, dir)?;
    }
    let mut checked = |done, total| progress(Position { what: "table files", done, total });
    let store = ReadOnlyStore::open(dir, access.encryption, &mut checked).map_err(|error| match error {
        levee_storage::Error::KeyMissing(dir) => Error::KeyMissing(dir),
        levee_storage::Error::KeyWrong(dir) => Error::KeyWrong(dir),
        error => error.into(),
    })?;
    let options = LogOptions {
        checks_all: matches!(task, Task::Verify),
        committed_only: matches!(task, Task::Export(export) if export.committed_only),
    };
    let mut problems: Vec<Problem> = store.damaged_files().iter().map(file_problem).collect();
    let catalog = Catalog::load(&store, options, &mut problems);
    let selected = catalog.select(&store, selection)?;
    let tier = access.tiering.filter(|_| !matches!(task, Task::Inspect)).map(Tier::open).transpose()?;
    let output = match task {
        Task::Export(export) => Some(Output::create(export)?),
        Task::Inspect | Task::Verify => None,
    };

    let mut streams = Vec::new();
    for (number, listed) in selected.iter().enumerate() {
        let what = format!("{} ({} of {})", listed.name, number + 1, selected.len());
        let mut progress = |done, total| progress(Position { what: &what, done, total });
        progress(0, 0);
        streams.push(read_stream(&store, tier.as_ref(), listed, options, output.as_ref(), &mut progress)?);
    }
    let report = Report::new(catalog.server(&store), streams, problems);
    if let Some(output) = output {
        output.finish(&report)?;
    }
    Ok(report)
}

/// The cluster's metadata, with its streams and triggers, as the store in `dir` has it. A server may be running on it.
pub fn metadata(dir: &Path, encryption: Option<&Encryption>) -> Result<MetaMachine, Error> {
    let (store, mut problems) = (ReadOnlyStore::peek(dir, encryption)?, Vec::new());
    let catalog =
        Catalog::load(&store, LogOptions { checks_all: false, committed_only: false }, &mut problems);
    catalog.meta.filter(|_| problems.is_empty()).ok_or_else(|| {
        let reason = problems.pop().map(|problem| problem.reason).unwrap_or_default();
        levee_storage::Error::Open { dir: dir.to_path_buf(), reason }.into()
    })
}

fn read_stream(
    store: &ReadOnlyStore,
    tier: Option<&Tier>,
    listed: &Listed,
    options: LogOptions,
    output: Option<&Output<'_>>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<StreamReport, Error> {
    let mut report = listed.report();
    if !listed.is_held {
        return Ok(report);
    }
    if store.may_lack_rows(listed.group) {
        report.problems.push(Problem::new(LACKS_ROWS.to_owned()));
    }
    let Some(stream) = StoredStream::load(store, listed, options, &mut report) else { return Ok(report) };
    let stream = StoredStream { tier, ..stream };
    if let Some(Sequences { first, last, messages }) = stream.tiered().filter(|_| tier.is_none()) {
        let unread = if options.checks_all { ", and are verified only with --config" } else { "" };
        report.notes.push(format!("{messages} messages, {first} to {last}, are in the object store{unread}"));
    }
    if let Some(output) = output {
        output.export(&stream, listed, &mut report, progress)?;
    } else if options.checks_all {
        let read = messages::walk(&stream, &|_, _| false, progress, &mut |_, _| Ok(()))?;
        report.problems.extend(read.problems);
    }
    Ok(report)
}

fn file_problem(file: &DamagedFile) -> Problem {
    Problem { file: Some(file.path.clone()), ..Problem::new(file.reason.clone()) }
}

/// The text of a storage error without its advice for a running server.
fn reason(error: &levee_storage::Error) -> String {
    match error {
        levee_storage::Error::Corruption { what, reason, .. } => format!("{what} is corrupt: {reason}"),
        levee_storage::Error::MissingEntry { index, .. } => format!("log entry {index} is missing"),
        other => other.to_string(),
    }
}

/// The first log index that a group's checkpoint does not cover.
fn after_checkpoint(store: &ReadOnlyStore, group: GroupId) -> Result<u64, Problem> {
    let index = levee_raft::Groups::checkpointed_index(store.storage(), group)
        .map_err(|error| Problem::new(error.to_string()))?;
    Ok(index.map_or(0, |index| index + 1))
}
