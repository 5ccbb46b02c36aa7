//! One cleaning pass over the value log: counts the pointers, copies the live values out of the segments that
//! `values/cleaning.rs` selects, and removes the segments that have no pointer left.
//!
//! A pass may end after any step. A copy is durable before its pointer is written, and a segment is removed only
//! after a new count has found it empty and the write-ahead log is synced.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{RocksEngine, value_log};
use crate::engine::{Engine, Operation, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::gc::pressure::Pressure;
use crate::values::{Census, ValuePointer};
use crate::write::space::cleaning_reserve;

/// The bytes that are copied in one append.
const COPY_BYTES: usize = 4 << 20;
/// The maximum number of pointers per write. Each is looked up while other writes wait.
const MOVES_PER_WRITE_MAX: usize = 1024;
/// The pointers that are read in one step.
const POINTERS_PER_STEP: usize = 4096;

/// Writes changes that need a write of their own.
type Write<'a> = dyn FnMut(WriteSet) -> Result<(), Error> + 'a;

impl RocksEngine {
    /// Runs a pass if there may be work, and returns the number of segments that it removed. While there is space, small
    /// amounts are reclaimed only if the store is idle.
    ///
    /// `between` is called between steps, when every copy has its pointer. It may move small blocks: like the writer, that
    /// appends to no segment that a count has found sealed.
    pub(crate) fn clean_values(
        &self,
        is_quiet: bool,
        write: &mut Write<'_>,
        between: &mut dyn FnMut(),
    ) -> Result<usize, Error> {
        self.fit_segments()?;
        let pressure = self.pressure()?;
        let has_excess = pressure.excess() > 0;
        let room =
            if is_quiet || has_excess { 0 } else { pressure.headroom.saturating_sub(self.reserve_bytes) / 2 };
        let is_shorter = self.values.fit_spares(room).map_err(value_log)?;
        if !self.removed.swap(false, Ordering::Acquire) && !is_shorter && !has_excess {
            return Ok(0);
        }
        self.clean_some(is_quiet, write, between).inspect_err(|_| self.request_pass())
    }

    /// Frees a little of the space of removed segments, which may stall other I/O for some milliseconds. Returns whether
    /// there is more to free.
    pub(crate) fn free_some(&self) -> bool {
        self.values.free_some()
    }

    pub(crate) fn has_space_to_free(&self) -> bool {
        self.values.has_space_to_free()
    }

    pub(crate) fn pressure(&self) -> Result<Pressure, Error> {
        let (free, reserve) = (self.disk_free()?, self.reserve_bytes);
        Ok(Pressure {
            headroom: free
                .saturating_sub(reserve)
                .saturating_sub(cleaning_reserve(reserve, self.cleaning_bytes())),
            room: free.saturating_sub(reserve / 4),
            garbage: self.garbage_bytes.load(Ordering::Relaxed),
            reserve,
        })
    }

    /// The bytes that the value log frees if the disk fills.
    pub(crate) fn reclaimable_bytes(&self) -> u64 {
        self.garbage_bytes.load(Ordering::Relaxed) + self.values.dead_file_bytes()
    }

    /// Adapts the segment size to the file system, which may grow while the store is open.
    pub(super) fn fit_segments(&self) -> Result<(), Error> {
        let stat = rustix::fs::statvfs(&self.dir).map_err(|error| value_log(error.into()))?;
        self.values.fit_to_disk(stat.f_blocks.saturating_mul(stat.f_frsize));
        Ok(())
    }

    pub(super) fn request_pass(&self) {
        self.removed.store(true, Ordering::Release);
    }

    fn clean_some(
        &self,
        is_quiet: bool,
        write: &mut Write<'_>,
        between: &mut dyn FnMut(),
    ) -> Result<usize, Error> {
        let (census, removed) = self.remove_dead(between)?;
        let pressure = self.pressure()?;
        let victims = self.values.victims(&census, pressure);
        if victims.is_empty() {
            if pressure.excess() > 0 {
                self.values.seal_wasteful(&census);
            }
            return Ok(removed);
        }
        self.request_pass();
        if !is_quiet && pressure.excess() == 0 && !self.values.has_much_garbage(&census) {
            return Ok(removed);
        }
        self.move_survivors(&victims, write, between)?;
        failpoints::reached(Failpoint::ValuesMoved);
        Ok(removed + self.remove_dead(between)?.1)
    }

    /// Counts the live values, and removes the segments without one. Also returns their number.
    fn remove_dead(&self, between: &mut dyn FnMut()) -> Result<(Census, usize), Error> {
        let mut census = self.count_live(between)?;
        // After the count, which may itself find that pointers are lost.
        census.spare_below(self.db().held_segments());
        let dead = census.dead().count();
        if dead > 0 {
            debug_assert!(!self.has_pointer_into(&census.dead().collect()), "a tally has missed a pointer");
            // The deletion of their pointers may not be durable yet, and a pointer must never dangle.
            self.db().flush_wal(true)?;
            failpoints::reached(Failpoint::SegmentsEmpty);
            self.values.remove_dead(&census).map_err(value_log)?;
            failpoints::reached(Failpoint::SegmentsRemoved);
            // Removal shrinks the log and thus the segment size, so an active segment may now count as full.
            self.request_pass();
        }
        self.garbage_bytes.store(census.garbage(), Ordering::Relaxed);
        Ok((census, dead))
    }

    /// Reads all pointers, as far as they are readable.
    fn has_pointer_into(&self, segments: &BTreeSet<u64>) -> bool {
        let mut is_found = false;
        let _ = self.each_pointer(&mut |_, place| {
            is_found |= segments.contains(&place.segment);
            Ok(())
        });
        is_found
    }

    /// Moves the live values out of the given segments. Values removed meanwhile stay removed.
    fn move_survivors(
        &self,
        victims: &BTreeSet<u64>,
        write: &mut Write<'_>,
        between: &mut dyn FnMut(),
    ) -> Result<(), Error> {
        let mut survivors: Vec<(Vec<u8>, ValuePointer)> = Vec::new();
        let (mut bytes, mut read) = (0, 0_usize);
        self.each_pointer_near(victims, &mut |key, place| {
            if victims.contains(&place.segment) {
                bytes += place.len as usize;
                survivors.push((key.to_vec(), place));
                if bytes >= COPY_BYTES {
                    bytes = 0;
                    self.move_values(std::mem::take(&mut survivors), write)?;
                    between();
                }
            }
            read += 1;
            if read.is_multiple_of(POINTERS_PER_STEP) {
                between();
            }
            Ok(())
        })?;
        self.move_values(survivors, write)
    }

    fn move_values(
        &self,
        survivors: Vec<(Vec<u8>, ValuePointer)>,
        write: &mut Write<'_>,
    ) -> Result<(), Error> {
        let places: Vec<_> =
            survivors.iter().map(|(key, place)| (GroupFilter::of_key(key), *place)).collect();
        // Other writes may have taken the space since the pass began, and a full disk would stop the store.
        if self.pressure()?.room < places.iter().map(|(_, place)| u64::from(place.len)).sum::<u64>() {
            return Err(Error::DiskFull { free: self.disk_free()?, reserve: self.reserve_bytes / 4 });
        }
        let copies = self.values.copy(&places).map_err(value_log)?;
        failpoints::reached(Failpoint::ValuesCopied);
        let moves = survivors.into_iter().zip(copies);
        let mut moves =
            moves.filter_map(|((key, from), to)| Some(Operation::Move { key, from, to: to? })).peekable();
        while moves.peek().is_some() {
            write(WriteSet { operations: moves.by_ref().take(MOVES_PER_WRITE_MAX).collect(), bytes: 0 })?;
        }
        Ok(())
    }
}
