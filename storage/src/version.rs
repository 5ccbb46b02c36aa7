//! The format version of a store.
//!
//! A row in the database is authoritative, and is all that the first release reads. The file `<dir>/format`
//! repeats it, so that a newer store is refused before RocksDB parses files that it may not understand.
//! Stores of the first release lack the file.
//!
//! | version | has |
//! |---|---|
//! | 2 | stream rows that cover many removed messages at once |
//! | 3 | log commands and rows of feature level 2; small blocks in the value log; lost groups; encryption |
//! | 4 | log commands and rows of feature level 3; compressed blocks |
//! | 5 | log commands and rows of feature level 4; blocks that two generations share; imports that resume; subject spans |
//! | 6 | log commands and rows of feature level 5 |
//! | 7 | log commands and rows of feature level 6 |
//! | 8 | log commands and rows of feature level 7; the markers of early appends |
//! | 9 | log commands and rows of feature level 8 |
//! | 10 | log commands and rows of feature level 9 |

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use levee_protocol::ids::GroupId;
use levee_protocol::reader::ByteReader;

use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::Table;
use crate::engine::{Durability, Engine, View, WriteSet};
use crate::error::Error;
use crate::write::job::Work;

/// The format version of a new store. Only [`Storage::require_format`](crate::Storage::require_format) raises
/// it, so a node can be rolled back until then.
pub(crate) const FORMAT_INITIAL: u32 = 2;
/// The newest format version that this release opens.
pub const FORMAT_NEWEST: u32 = 10;
/// The first format version in which small blocks are moved to the value log.
pub(crate) const FORMAT_SMALL_VALUES: u32 = 3;
/// The first format version that marks lost groups.
pub(crate) const FORMAT_WITH_LOSSES: u32 = 3;
/// The first format version that may be encrypted.
pub(crate) const FORMAT_ENCRYPTED: u32 = 3;
/// The first format version in which two generations of a group may point to the same block.
pub(crate) const FORMAT_LINKED_BLOCKS: u32 = 5;
/// The first format version that stores subject spans.
pub(crate) const FORMAT_SUBJECT_SPANS: u32 = 5;

pub(crate) const ROW_KEY: &[u8] = b"\0format";
pub(crate) const FILE: &str = "format";
const FILE_UNFINISHED: &str = "format.tmp";
/// The file's first line is this text and the version. Later lines are ignored.
const FILE_PREFIX: &str = "levee store format ";
const FILE_BYTES_MAX: u64 = 256;

/// Refuses a directory whose version file is corrupt or names a newer format. Writes nothing.
pub(crate) fn check_file(dir: &Path) -> Result<(), Error> {
    read_file(dir)?.map(supported).transpose().map(drop)
}

/// The version in the database, `None` in a new one. Refuses a newer format. Writes nothing.
pub(crate) fn check_row(view: &dyn View) -> Result<Option<u32>, Error> {
    let Some(row) = view.read(Table::Node, ROW_KEY)? else { return Ok(None) };
    let version =
        strip_checksum(&row).and_then(|value| ByteReader::new(value).u32_le()).ok_or_else(|| {
            Error::corruption(GroupId(0), Table::Node, "the format version", "its checksum does not match")
        })?;
    supported(version).map(Some)
}

/// Returns the version of a store that was just opened, and records it where it is missing.
pub(crate) fn establish(engine: &dyn Engine, dir: Option<&Path>) -> Result<u32, Error> {
    let version = match check_row(engine)? {
        Some(version) if version >= FORMAT_INITIAL => version,
        _ => {
            let mut set = WriteSet::default();
            set.put(Table::Node, ROW_KEY.to_vec(), append_checksum(FORMAT_INITIAL.to_le_bytes().to_vec()));
            engine.write(set, Durability::Synced)?;
            FORMAT_INITIAL
        }
    };
    // The file is ahead of the row after a crash in the middle of raising the version. Nothing depends on
    // that version yet.
    if let Some(dir) = dir
        && read_file(dir)? != Some(version)
        && let Err(error) = write_file(dir, version)
    {
        // A full disk must not prevent the start, and the row still protects the store.
        tracing::warn!("{error}");
    }
    Ok(version)
}

/// Adds the row that raises the database of `view` to at least `version`, and returns the resulting version.
pub(crate) fn raise_in(set: &mut WriteSet, view: &dyn View, version: u32) -> Result<u32, Error> {
    let version = check_row(view)?.unwrap_or(0).max(version);
    set.put(Table::Node, ROW_KEY, append_checksum(version.to_le_bytes().to_vec()));
    Ok(version)
}

/// The synced write that sets the version in the database.
pub(crate) fn row(version: u32) -> Work {
    Work::NodeRow { key: ROW_KEY.to_vec(), value: version.to_le_bytes().to_vec() }
}

/// Replaces the version file atomically and durably.
pub(crate) fn write_file(dir: &Path, version: u32) -> Result<(), Error> {
    let (path, unfinished) = (dir.join(FILE), dir.join(FILE_UNFINISHED));
    let write = || {
        let mut file = File::create(&unfinished)?;
        file.write_all(format!("{FILE_PREFIX}{version}\n").as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&unfinished, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error| Error::Engine(format!("cannot write {}: {error}", path.display())))
}

fn read_file(dir: &Path) -> Result<Option<u32>, Error> {
    let refused = |reason: String| Error::Open { dir: dir.to_path_buf(), reason };
    let mut bytes = Vec::new();
    match File::open(dir.join(FILE)).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(refused(format!("cannot read its file `{FILE}`: {error}"))),
    }
    let text = String::from_utf8_lossy(&bytes);
    let version = text.lines().next().and_then(|line| line.strip_prefix(FILE_PREFIX)?.parse().ok());
    version.map(Some).ok_or_else(|| {
        refused(format!("its file `{FILE}` is corrupt; delete that file, and the next start writes it again"))
    })
}

fn supported(version: u32) -> Result<u32, Error> {
    if version > FORMAT_NEWEST {
        return Err(Error::Format { found: version, known: FORMAT_NEWEST });
    }
    Ok(version)
}
