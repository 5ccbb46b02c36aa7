//! Opens cursors that keep their database open, and that start a salvage when they meet corruption.
//!
//! A corrupt table file can fail the first seek of any cursor over its column family, whichever group it is
//! for. So that seek happens at once, and is repeated on the salvaged database. A later error ends the cursor,
//! because it could not continue with the same view.

use std::sync::Arc;

use levee_protocol::ids::GroupId;
use self_cell::self_cell;

use super::RocksEngine;
use super::cursor::{BlocksCursor, ValueReader};
use super::database::{Database, group_of};
use crate::disk_waits;
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Cursor, Row, Scan};
use crate::error::Error;

impl RocksEngine {
    pub(super) fn scan_table(&self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + '_> {
        self.open_cursor(group_of(table, range), &|engine, db| {
            db.check_range(table, range)?;
            if table != Table::Blocks {
                return Ok(Box::new(db.rows(db.family(table), range, how).started()?));
            }
            let reader = ValueReader::new(engine);
            // Two separate views, of which the second may be newer. Both show everything written before the
            // call.
            let empty = || KeyRange { from: range.to.clone(), to: range.to.clone() };
            let inline = db.rows(db.family(table), &engine.inline.narrow(range).unwrap_or_else(empty), how);
            let pointers = db.rows(db.pointers(), range, how);
            Ok(Box::new(BlocksCursor::new(inline.started()?, pointers.started()?, reader)))
        })
    }

    /// The raw rows of a column family, including those of lost groups.
    pub(super) fn scan_family(&self, family: &str, range: &KeyRange) -> Box<dyn Cursor + '_> {
        self.open_cursor(None, &|_, db| Ok(Box::new(db.rows(db.named(family), range, Scan::Bulk).started()?)))
    }

    fn open_cursor(&self, group: Option<GroupId>, open: &Opener<'_>) -> Box<dyn Cursor + '_> {
        let opened = self.with_database(|db| {
            Pinned::try_new((self, Arc::clone(db)), |(engine, db)| {
                Ok(Watched { rows: open(engine, db)?, engine, db })
            })
        });
        match opened {
            Ok(rows) => Box::new(GroupCursor { rows, group }),
            Err(error) => Box::new(Failed(error)),
        }
    }
}

type Opener<'a> =
    dyn for<'db> Fn(&'db RocksEngine, &'db Database) -> Result<Box<dyn Cursor + 'db>, Error> + 'a;

/// Reports the errors of a cursor to its engine.
pub(super) struct Watched<'a> {
    pub(super) rows: Box<dyn Cursor + 'a>,
    pub(super) engine: &'a RocksEngine,
    pub(super) db: &'a Arc<Database>,
}

impl Cursor for Watched<'_> {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        let rows = &mut self.rows;
        disk_waits::possible(move || rows.next()).inspect_err(|error| _ = self.engine.recover(self.db, error))
    }
}

type Owner<'a> = (&'a RocksEngine, Arc<Database>);

self_cell!(
    /// A cursor together with the database that it borrows.
    struct Pinned<'a> {
        owner: Owner<'a>,
        #[not_covariant]
        dependent: Watched,
    }
);

/// Reports a group that the salvage has found lost as such, so that its reader does not look for a corrupt block.
struct GroupCursor<'a> {
    rows: Pinned<'a>,
    group: Option<GroupId>,
}

impl Cursor for GroupCursor<'_> {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        let (engine, group) = (self.rows.borrow_owner().0, self.group);
        let lost = || engine.check_not_lost(group?).err();
        self.rows.with_dependent_mut(|_, rows| rows.next()).map_err(|error| lost().unwrap_or(error))
    }
}

/// A cursor that could not be opened.
pub(super) struct Failed(pub(super) Error);

impl Cursor for Failed {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        Err(self.0.clone())
    }
}
