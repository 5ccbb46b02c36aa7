//! Writes streams in the layout of `nats account backup`, one such directory for each account.
//!
//! ```text
//! <output>/report.json                        written last
//! <output>/<account>/<stream>/stream.tar.s2   the archive (broker/design/backups.md)
//! <output>/<account>/<stream>/backup.json     configuration and state; written once the archive is synced
//! <output>/unassigned.<group>/<stream>/       a stream without a known account; no account name has a dot
//! ```

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use levee_copies::backup::ENTRY_BYTES_MAX;
use levee_protocol::api::response::SnapshotBegun;
use levee_protocol::api::{StorageType, StreamState};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::archive::{CONSUMERS, STATE, Writer};
use levee_protocol::ids::{Seq, StreamName};
use levee_protocol::time::Timestamp;

use super::catalog::Listed;
use super::messages::{self, Walked};
use super::report::{Exported, Problem, Report, StreamReport};
use super::stream::StoredStream;
use super::{Error, Export};

const ARCHIVE_FILE: &str = "stream.tar.s2";
const METADATA_FILE: &str = "backup.json";
const REPORT_FILE: &str = "report.json";
/// Only the owner may read the messages, as in the store.
const PRIVATE: u32 = 0o700;
/// Bytes that are collected for one write.
const WRITE_BYTES: usize = 1 << 20;

/// The output directory of an export.
pub(super) struct Output<'a>(&'a Export);

/// A consumer's entry in an archive.
struct Document {
    name: String,
    content: Vec<u8>,
}

impl<'a> Output<'a> {
    /// Refuses a directory that exists, has no parent, or is inside the store.
    pub(super) fn check(export: &Export, store: &Path) -> Result<(), Error> {
        let path = &export.output;
        if path.symlink_metadata().is_ok() {
            return Err(Error::OutputExists(path.clone()));
        }
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or_else(|| Path::new(".")).canonicalize().map_err(failed(path))?;
        if store.canonicalize().is_ok_and(|store| parent.starts_with(store)) {
            return Err(Error::OutputInStore(path.clone()));
        }
        Ok(())
    }

    pub(super) fn create(export: &'a Export) -> Result<Self, Error> {
        DirBuilder::new().mode(PRIVATE).create(&export.output).map_err(failed(&export.output))?;
        Ok(Self(export))
    }

    /// Writes the readable part of a stream, and records the outcome in `report`.
    pub(super) fn export(
        &self,
        stream: &StoredStream<'_>,
        listed: &Listed,
        report: &mut StreamReport,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), Error> {
        // The name becomes a path, so it is checked again.
        let config = stream.config(listed).filter(|config| StreamName::parse(&config.name).is_ok());
        let Some(mut config) = config.cloned() else {
            report.notes.push("it is not exported, because it has no configuration".to_owned());
            return Ok(());
        };
        if config.storage == StorageType::Memory {
            config.storage = StorageType::File;
            report
                .notes
                .push("it is exported as a file stream, because `nats` restores no memory stream".to_owned());
        }
        let account = listed.account().map_or_else(|| format!("unassigned.{}", listed.group), str::to_owned);
        let parent = self.0.output.join(account);
        let dir = parent.join(&config.name);
        std::fs::create_dir_all(&dir).map_err(failed(&dir))?;

        let consumers =
            if self.0.no_consumers { Vec::new() } else { documents(stream, &mut report.problems) };
        let mut state = StreamState { consumer_count: consumers.len() as u64, ..stream.machine.state() };
        let path = dir.join(ARCHIVE_FILE);
        let (walked, mut archive_bytes) = write_archive(&path, stream, &state, &consumers, progress)?;
        if walked.messages != state.messages || stream.last_seq() != state.last_seq {
            // An archive begins with its number of messages, which only a walk reveals if some are damaged or left out.
            state = readable_state(stream, &walked, state.consumer_count);
            (_, archive_bytes) = write_archive(&path, stream, &state, &consumers, progress)?;
        }
        if let Some(tiered) = stream.tiered().filter(|_| stream.tier.is_none()) {
            let reason = "they are in the object store; give the server's configuration with --config";
            report.problems.push(Problem { sequences: Some(tiered), ..Problem::new(reason.to_owned()) });
        }
        if let count @ 1.. = stream.machine.site().uncommitted().count() {
            report.notes.push(format!(
                "it is exported without the messages that may belong to open transactions: {count}"
            ));
        }
        report.problems.extend(walked.problems);
        report.exported = Some(Exported {
            directory: dir.display().to_string(),
            messages: state.messages,
            consumers: state.consumer_count,
            archive_bytes,
        });
        write_json(&dir, METADATA_FILE, &SnapshotBegun { config, state })?;
        sync(&parent)
    }

    /// Writes the report, which marks the export as complete.
    pub(super) fn finish(self, report: &Report) -> Result<(), Error> {
        write_json(&self.0.output, REPORT_FILE, report)
    }
}

fn documents(stream: &StoredStream<'_>, problems: &mut Vec<Problem>) -> Vec<Document> {
    let mut documents = Vec::new();
    for ledger in stream.consumers() {
        let archived =
            ArchivedConsumer { config: ledger.config().clone(), state: ledger.archived(stream.last_seq()) };
        let content = json(&archived);
        if content.len() <= ENTRY_BYTES_MAX {
            documents.push(Document { name: format!("{CONSUMERS}{}", ledger.name()), content });
        } else {
            let why = "it has more unacked messages than a restore accepts";
            problems.push(Problem::new(format!("consumer {} is left out: {why}", ledger.name())));
        }
    }
    documents
}

/// The state of a stream that has only the messages of `walked`. It keeps its last sequence, so that none is used twice.
fn readable_state(stream: &StoredStream<'_>, walked: &Walked, consumer_count: u64) -> StreamState {
    let last_seq = stream.last_seq();
    let (first_seq, first_ts) = walked.first.unwrap_or_else(|| (last_seq.next(), Timestamp::ZERO));
    StreamState {
        messages: walked.messages,
        bytes: walked.bytes,
        first_seq,
        first_ts,
        last_seq,
        last_ts: walked.last_time.max(stream.machine.last_time()),
        num_deleted: last_seq.0 + 1 - first_seq.0 - walked.messages,
        consumer_count,
        ..StreamState::default()
    }
}

/// Returns what was read, and the size of the file.
fn write_archive(
    path: &Path,
    stream: &StoredStream<'_>,
    state: &StreamState,
    consumers: &[Document],
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Walked, u64), Error> {
    let mut file = File::create(path).map_err(failed(path))?;
    let mut writer = Writer::new();
    let time = stream.machine.clock().0;
    writer.document(STATE, time, &json(state));
    for consumer in consumers {
        writer.document(&consumer.name, time, &consumer.content);
    }
    let uncommitted: Vec<(u64, u64)> = stream.machine.site().uncommitted().iter().collect();
    let is_left_out = |seq: Seq, subject: &[u8]| {
        let run = uncommitted.get(uncommitted.partition_point(|(_, last)| *last < seq.0));
        // An archive has no sweeps, but its restore does enforce a limit per subject.
        run.is_some_and(|(first, _)| *first <= seq.0)
            || (stream.has_state && stream.machine.awaits_sweep(seq, subject))
    };
    let walked = messages::walk(stream, &is_left_out, progress, &mut |seq, record| {
        writer.message(record.subject, record.timestamp.0, seq.0, record.header, record.payload);
        if writer.ready() >= WRITE_BYTES {
            file.write_all(&writer.take()).map_err(failed(path))?;
        }
        Ok(())
    })?;
    writer.finish();
    let written =
        file.write_all(&writer.take()).and_then(|()| file.sync_all()).and_then(|()| file.metadata());
    Ok((walked, written.map_err(failed(path))?.len()))
}

fn write_json(dir: &Path, name: &str, document: &impl serde::Serialize) -> Result<(), Error> {
    let path = dir.join(name);
    let content = serde_json::to_vec_pretty(document).map_err(io::Error::from);
    content.and_then(|content| std::fs::write(&path, content)).map_err(failed(&path))?;
    sync(&path)?;
    sync(dir)
}

fn sync(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|file| file.sync_all()).map_err(failed(path))
}

fn json(document: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("these documents have string keys")
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::Write { path: PathBuf::from(path), error }
}
