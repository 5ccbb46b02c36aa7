//! The sending end of a snapshot. A thread of its own holds the consistent view, and produces the stream as it is read.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::record::Block;

use super::chunks::{CHUNK_BYTES, ChunkWriter, refused};
use super::parts::{INDEX_PART_BYTES, Offer, Part, RECORDS_PART_BYTES, RowDigest, Section};
use super::size::SnapshotSize;
use super::{data_tables, is_intact};
use crate::blocks::block_index::{TAG_DEAD, TAG_ROW, TAG_SPAN, TAG_SPAN_PART, TAG_SUMMARY, decode_row};
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Scan, View};
use crate::error::Error;
use crate::storage::{Storage, read_state_row};

/// The number of chunks buffered for the reader.
const CHUNKS_AHEAD: usize = 2;
/// The bytes of rows and blocks that are offered between two comparisons. Bounds the time and the memory of one, and
/// what a power failure loses of an import.
const ROUND_BYTES: u64 = 16 << 20;

/// What the reader of an export does next.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ExportStep {
    /// Passes this chunk to [`SnapshotWriter::push`](super::SnapshotWriter::push).
    Chunk(Bytes),
    /// Calls [`SnapshotWriter::compare`](super::SnapshotWriter::compare) once all earlier chunks are written, and passes
    /// the result to [`SnapshotReader::request`] before it takes the next step.
    Compare,
}

/// An export. As an iterator, it yields the chunks of a whole snapshot. Dropping it ends the export.
pub struct SnapshotReader {
    storage: Weak<Storage>,
    size: Receiver<Result<SnapshotSize, Error>>,
    /// Taken when the kind of snapshot is chosen.
    mode: Option<SyncSender<Mode>>,
    steps: Receiver<Result<ExportStep, Error>>,
    requests: SyncSender<Vec<Part>>,
}

#[derive(Clone, Copy)]
enum Mode {
    Whole,
    Difference,
}

impl SnapshotReader {
    /// Starts an export. Also returns the state row with this kind and key as the export shows it.
    pub(crate) fn start(
        storage: &Arc<Storage>,
        space: Keyspace,
        kind: u8,
        key: &[u8],
    ) -> Result<(Self, Option<Bytes>), Error> {
        let (row_sender, row) = sync_channel(1);
        let (size_sender, size) = sync_channel(1);
        let (mode, chosen_mode) = sync_channel(1);
        let (step_sender, steps) = sync_channel(CHUNKS_AHEAD);
        let (requests, requested) = sync_channel(1);
        let (weak, storage) = (Arc::downgrade(storage), Arc::clone(storage));
        let key = key.to_vec();
        std::thread::Builder::new()
            .name(format!("export-{}", space.group))
            .spawn(move || {
                let _reading = storage.export_started();
                storage.engine().with_snapshot(&mut |view| {
                    let _ = row_sender.send(read_state_row(view, space, kind, &key));
                    let _ = size_sender.send(SnapshotSize::measure(storage.engine(), view, space));
                    let (steps, requests, chunks) = (&step_sender, &requested, ChunkWriter::default());
                    let export = Export { view, space, steps, requests, chunks };
                    if let Err(Stop::Failed(error)) = export.run(&chosen_mode) {
                        let _ = step_sender.send(Err(error));
                    }
                });
            })
            .map_err(|error| Error::Engine(format!("export thread: {error}")))?;
        let row = row.recv().map_err(|_| ended_early())??;
        Ok((Self { storage: weak, size, mode: Some(mode), steps, requests }, row))
    }

    /// Estimates the disk space that importing this export takes. Call it once; it blocks until the count is done.
    pub fn size(&self) -> Result<SnapshotSize, Error> {
        self.size.recv().map_err(|_| ended_early())?.inspect_err(|error| self.report(error))
    }

    /// The total of [`size`](Self::size), in its place.
    pub fn bytes(&self) -> Result<u64, Error> {
        Ok(self.size()?.total())
    }

    /// Makes this a snapshot by difference. Call it before the first step.
    pub fn send_difference(&mut self) {
        self.choose(Mode::Difference);
    }

    /// Blocks until the next step is ready. Returns `None` after the last chunk, and after an error.
    pub fn step(&mut self) -> Option<Result<ExportStep, Error>> {
        self.choose(Mode::Whole);
        Some(self.steps.recv().ok()?.inspect_err(|error| self.report(error)))
    }

    /// Passes on the result of a comparison: the parts that the importer lacks.
    pub fn request(&self, parts: &[u8]) -> Result<(), Error> {
        let parts = Part::decode_all(parts).ok_or_else(|| refused("a request for parts does not decode"))?;
        self.requests.try_send(parts).map_err(|_| ended_early())
    }

    fn choose(&mut self, mode: Mode) {
        if let Some(export) = self.mode.take() {
            let _ = export.send(mode);
        }
    }

    /// The reader reports corruption, so that the timing of the export's thread has no effect on the store.
    fn report(&self, error: &Error) {
        if let Some(storage) = self.storage.upgrade() {
            storage.report(error);
        }
    }
}

impl Iterator for SnapshotReader {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.step()?.and_then(|step| match step {
            ExportStep::Chunk(chunk) => Ok(chunk),
            ExportStep::Compare => Err(refused("a snapshot by difference is read in steps")),
        }))
    }
}

fn ended_early() -> Error {
    Error::Engine("the export ended early".into())
}

enum Stop {
    /// The reader was dropped.
    Unread,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The export's thread. Its methods that return a number return that of the rows and blocks which they cover.
struct Export<'a> {
    view: &'a dyn View,
    space: Keyspace,
    steps: &'a SyncSender<Result<ExportStep, Error>>,
    requests: &'a Receiver<Vec<Part>>,
    chunks: ChunkWriter,
}

impl Export<'_> {
    fn run(mut self, mode: &Receiver<Mode>) -> Result<(), Stop> {
        self.view.narrow_to(self.space)?;
        let rows = match mode.recv().map_err(|_| Stop::Unread)? {
            Mode::Whole => self.send_whole()?,
            Mode::Difference => self.send_difference()?,
        };
        self.chunks.end(rows);
        self.send_chunks(1)
    }

    fn send_whole(&mut self) -> Result<u64, Stop> {
        let mut rows = self.send_blocks(&Section::Blocks.range(self.space), Scan::Bulk)?;
        for table in data_tables().filter(|table| *table != Table::Blocks) {
            rows += self.send_rows(table, &self.space.range(), Scan::Bulk)?;
        }
        Ok(rows)
    }

    /// The rows that record secure deletes come before any message. The state comes last, because an interruption loses it.
    fn send_difference(&mut self) -> Result<u64, Stop> {
        let (space, all) = (self.space, self.space.range());
        let mut rows = 0;
        for (from, to) in [
            (all.from, space.tagged(TAG_ROW, 0)),
            (space.tagged(TAG_ROW + 1, 0), space.tagged(TAG_SUMMARY, 0)),
            (space.tagged(TAG_SUMMARY + 1, 0), all.to),
        ] {
            rows += self.send_rows(Table::BlockIndex, &KeyRange { from, to }, Scan::Forward)?;
        }
        for section in Section::OFFERED {
            rows += self.offer(section)?;
        }
        for table in
            data_tables().filter(|table| !matches!(table, Table::Blocks | Table::BlockIndex | Table::Kept))
        {
            rows += self.send_rows(table, &space.range(), Scan::Bulk)?;
        }
        Ok(rows)
    }

    /// Offers the rows of a section, round by round, and sends what the importer requests.
    fn offer(&mut self, section: Section) -> Result<u64, Stop> {
        let (view, space) = (self.view, self.space);
        let part_bytes_max = if section == Section::Records { RECORDS_PART_BYTES } else { INDEX_PART_BYTES };
        let (mut rows, mut part_bytes, mut round_bytes) = (0, 0, 0);
        let mut open: Option<(Part, RowDigest)> = None;
        let mut cursor = view.scan(section.table(), &section.range(space), Scan::Bulk);
        while let Some((key, value)) = cursor.next()? {
            check_row(space, section.table(), key, value)?;
            let seq = keys::trailing_number(key).unwrap_or(0);
            // A large row is offered alone, so that it is not sent because of a small neighbor.
            if value.len() >= part_bytes_max {
                self.add_offer(open.take());
            }
            let (part, digest) =
                open.get_or_insert_with(|| (Part { section, first: seq, last: seq }, RowDigest::new()));
            part.last = seq;
            digest.add(seq, value);
            rows += 1;
            part_bytes += value.len();
            round_bytes += value.len() as u64;
            if section == Section::Index {
                rows += 1;
                round_bytes += u64::from(decode_row(space, key, value)?.size);
            }
            if part_bytes >= part_bytes_max || round_bytes >= ROUND_BYTES {
                part_bytes = 0;
                self.add_offer(open.take());
            }
            if round_bytes >= ROUND_BYTES {
                round_bytes = 0;
                self.serve_requests()?;
            }
        }
        self.add_offer(open);
        if round_bytes > 0 {
            self.serve_requests()?;
        }
        Ok(rows)
    }

    fn add_offer(&mut self, part: Option<(Part, RowDigest)>) {
        if let Some((part, digest)) = part {
            self.chunks.offer(Offer { part, digest: digest.finish() });
        }
    }

    /// Ends a round. Index rows that the importer lacked need another comparison, for their blocks.
    fn serve_requests(&mut self) -> Result<(), Stop> {
        loop {
            self.send_chunks(1)?;
            self.send(ExportStep::Compare)?;
            let parts = self.requests.recv().map_err(|_| Stop::Unread)?;
            for part in &parts {
                let range = part.range(self.space);
                if part.section == Section::Blocks {
                    self.send_blocks(&range, Scan::Forward)?;
                } else {
                    self.send_rows(part.section.table(), &range, Scan::Forward)?;
                }
            }
            if parts.iter().all(|part| part.section != Section::Index) {
                return Ok(());
            }
        }
    }

    fn send_rows(&mut self, table: Table, range: &KeyRange, how: Scan) -> Result<u64, Stop> {
        let (view, mut rows) = (self.view, 0);
        let mut cursor = view.scan(table, range, how);
        while let Some((key, value)) = cursor.next()? {
            let suffix = &key[Keyspace::PREFIX_BYTES..];
            // Blocks without live records are not sent, so there is nothing to drop either. The importer builds its own spans.
            if table == Table::BlockIndex
                && matches!(suffix.first(), Some(&(TAG_DEAD | TAG_SPAN | TAG_SPAN_PART)))
            {
                continue;
            }
            check_row(self.space, table, key, value)?;
            self.chunks.row(table, suffix, value)?;
            self.send_chunks(CHUNK_BYTES)?;
            rows += 1;
        }
        Ok(rows)
    }

    /// Sends the blocks that a range of the index refers to. That skips dead blocks and those after the checkpoint.
    fn send_blocks(&mut self, range: &KeyRange, how: Scan) -> Result<u64, Stop> {
        let (view, space, mut blocks) = (self.view, self.space, 0);
        let mut rows = view.scan(Table::BlockIndex, range, how);
        while let Some((key, value)) = rows.next()? {
            let row = decode_row(space, key, value)?;
            let in_block = |error| row.attribute(space.group, error);
            let damaged = |why: &str| in_block(Error::corruption(space.group, Table::Blocks, "a block", why));
            let block = view
                .read(Table::Blocks, &space.numbered(row.log_index))
                .map_err(in_block)?
                .ok_or_else(|| damaged("it is missing"))?;
            let block = Block::parse(block).map_err(|error| damaged(&error.to_string()))?;
            if !row.describes(&block) {
                return Err(Stop::Failed(damaged("it is not the block that was stored")));
            }
            self.chunks.row(Table::Blocks, &row.log_index.to_be_bytes(), block.as_bytes())?;
            self.send_chunks(CHUNK_BYTES)?;
            blocks += 1;
        }
        Ok(blocks)
    }

    /// Sends chunks while at least `bytes_min` wait.
    fn send_chunks(&mut self, bytes_min: usize) -> Result<(), Stop> {
        while let Some(chunk) = self.chunks.take(bytes_min) {
            self.send(ExportStep::Chunk(chunk))?;
        }
        Ok(())
    }

    fn send(&self, step: ExportStep) -> Result<(), Stop> {
        self.steps.send(Ok(step)).map_err(|_| Stop::Unread)
    }
}

fn check_row(space: Keyspace, table: Table, key: &[u8], value: &[u8]) -> Result<(), Error> {
    if is_intact(table, &key[Keyspace::PREFIX_BYTES..], value) {
        return Ok(());
    }
    Err(match keys::trailing_number(key).filter(|_| table == Table::Kept) {
        Some(seq) => Error::corrupt_record(space.group, Seq(seq)),
        None => Error::corruption(space.group, table, "a row", "its checksum does not match"),
    })
}
