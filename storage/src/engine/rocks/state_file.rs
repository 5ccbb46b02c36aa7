//! The file `raft-state`: the [redundant rows](super::redundant) as of one write, outside RocksDB.
//!
//! It is read only when the store is set aside. The node's identity is then always known, and so are the votes
//! and the ends of the logs if nothing was written after the file: the server was stopped cleanly, or idle.
//!
//! ```text
//! file := sequence number u64 | (key length u32 | value length u32 | key | value) * | crc32c u32
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use levee_protocol::reader::ByteReader;

use super::RocksEngine;
use super::redundant::RaftState;
use super::salvage::set_aside;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::error::Error;

pub(super) const FILE: &str = "raft-state";
const FILE_UNFINISHED: &str = "raft-state.tmp";
/// The number of polls after which the file is written although the store is busy.
const POLLS_MAX: usize = 30;
/// A larger file is written less often: one more poll lies between two writes for this many rows.
const ROWS_PER_POLL: usize = 1000;

/// When the file was last written.
#[derive(Default)]
pub(super) struct Saved {
    /// RocksDB's sequence number in the file, and at the last poll.
    sequence: u64,
    polled_sequence: u64,
    polls: usize,
    rows: usize,
}

impl RocksEngine {
    /// Writes the file if it is behind and the store is idle. Called every few seconds.
    pub(crate) fn poll_state_file(&self) {
        let sequence = self.db().latest_sequence_number();
        let mut saved = self.saved.lock();
        let is_idle = std::mem::replace(&mut saved.polled_sequence, sequence) == sequence;
        saved.polls += 1;
        if saved.polls > saved.rows / ROWS_PER_POLL + if is_idle { 0 } else { POLLS_MAX } {
            drop(saved);
            self.save_state_file();
            set_aside::release_tables(self);
        }
    }

    /// Writes the file at once if it is small, as it is when a node gets its identity.
    pub(crate) fn node_row_changed(&self) {
        if self.saved.lock().rows < ROWS_PER_POLL {
            self.save_state_file();
        }
    }

    /// Writes the file if it is behind. A failure is not fatal: the old file stays valid for its own write.
    pub(super) fn save_state_file(&self) {
        if self.is_read_only() {
            return;
        }
        let mut saved = self.saved.lock();
        let db = self.db();
        // Read first, so that the rows are at least as new as the number says.
        let sequence = db.latest_sequence_number();
        saved.polls = 0;
        if sequence == saved.sequence {
            return;
        }
        let written = RaftState::read_copy(&db).and_then(|state| {
            let Some(state) = state else { return Ok(0) };
            write(&self.dir, sequence, &state).map_err(|error| Error::Engine(error.to_string()))?;
            Ok(state.rows.len())
        });
        saved.sequence = sequence;
        match written {
            Ok(rows) => saved.rows = rows,
            Err(error) => tracing::debug!(%error, "cannot write the file `{FILE}`"),
        }
    }
}

fn write(dir: &Path, sequence: u64, state: &RaftState) -> io::Result<()> {
    let mut bytes = sequence.to_le_bytes().to_vec();
    for (key, value) in &state.rows {
        for length in [key.len(), value.len()] {
            bytes.extend(u32::try_from(length).map_err(io::Error::other)?.to_le_bytes());
        }
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);
    }
    let unfinished = dir.join(FILE_UNFINISHED);
    let mut file = File::create(&unfinished)?;
    file.write_all(&append_checksum(bytes))?;
    file.sync_data()?;
    std::fs::rename(unfinished, dir.join(FILE))
}

/// The sequence number and the rows in the file. `None` if it is missing or corrupt.
pub(super) fn read(dir: &Path) -> Option<(u64, RaftState)> {
    let bytes = std::fs::read(dir.join(FILE)).ok()?;
    let mut fields = ByteReader::new(strip_checksum(&bytes)?);
    let sequence = fields.u64_le()?;
    let mut state = RaftState { is_complete: true, ..RaftState::default() };
    while !fields.is_empty() {
        let (key_bytes, value_bytes) = (fields.u32_le()? as usize, fields.u32_le()? as usize);
        let (key, value) = (fields.take(key_bytes)?, fields.take(value_bytes)?);
        state.rows.insert(key.to_vec(), Bytes::copy_from_slice(value));
    }
    Some((sequence, state))
}
