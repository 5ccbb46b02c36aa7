//! Snapshot export and import of a group's data: state rows, block index, relocated records, and the blocks
//! that hold live records. Of tiered messages it carries only the summaries and the manifest.
//!
//! An export shows the last checkpoint, regardless of concurrent writes. An import fills a new, empty generation of
//! the group next to the current one, and one synced write switches to it. Until then the group is unchanged.
//!
//! A snapshot *by difference* (broker/design/recovery.md) changes only where that generation's contents come from. The
//! exporter offers digests in place of most rows, and the importer takes what matches from its own disk and requests
//! the rest.
//!
//! | file | contents |
//! |---|---|
//! | `chunks` | the format of the stream |
//! | `parts` | offers and requests |
//! | `size` | the space that an import needs |
//! | `export`, `import` | the two ends of the stream |
//! | `reuse`, `records` | finding offered rows and their blocks on the importer's disk |
//! | `partial` | keeping or discarding an interrupted import |
//! | `install` | the switch |

mod chunks;
mod export;
mod import;
pub(crate) mod install;
pub(crate) mod partial;
mod parts;
mod records;
mod reuse;
mod size;

use bytes::Bytes;
use levee_protocol::record::Block;

pub use self::export::{ExportStep, SnapshotReader};
pub use self::import::{ImportTally, SnapshotWriter};
pub use self::size::SnapshotSize;
use crate::blocks::block_index::{TAG_CANDIDATE, TAG_ERASURE, TAG_META, TAG_ROW, TAG_SUMMARY};
use crate::checksummed::strip_checksum;
use crate::engine::keys::{Scope, Table};

fn data_tables() -> impl Iterator<Item = Table> {
    Table::ALL.into_iter().filter(|table| table.scope() == Scope::Data)
}

fn is_intact(table: Table, suffix: &[u8], value: &[u8]) -> bool {
    match table {
        Table::Blocks => Block::parse(Bytes::copy_from_slice(value)).is_ok() && suffix.len() == 8,
        Table::BlockIndex => match suffix.first() {
            Some(&TAG_CANDIDATE) => value.is_empty(),
            Some(&(TAG_META | TAG_ROW | TAG_ERASURE | TAG_SUMMARY)) => strip_checksum(value).is_some(),
            _ => false,
        },
        Table::Kept | Table::State => strip_checksum(value).is_some(),
        Table::Entries | Table::HardState | Table::Node => false,
    }
}
