//! Reuses the files of dead segments under heavy writes (broker/design/value-log.md). Some disks overwrite much faster
//! than they write fresh space, and freeing a file stalls fsyncs.
//!
//! A dead segment is kept as a *spare*, until a new segment takes its file and overwrites it from the start. No pointer
//! refers to its stale end. Such a segment is not full until that end is overwritten or cut off, so only an active segment
//! has one. A spare keeps its name, so after a restart it is ordinary garbage, like a stale end, also to an earlier release.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::cleaning::FREED_BYTES;
use super::segment::{Appender, Segment, WriteMode, file_path};
use super::{GroupValue, ValueLog};

/// A file has this extension while it gets its new header, which must never be found under the old name.
const EXTENSION: &str = "spare";
/// The limit on spares, in segments of the maximum size. That is what a fast disk writes between two cleaning passes.
const SEGMENTS_MAX: u64 = 4;
/// The pause between two steps of cutting off a stale end, which lets appends through.
const STEP_PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Spares {
    /// Dead segments, which may still have readers.
    segments: Vec<Arc<Segment>>,
    bytes_max: u64,
    /// The bytes that were appended since `bytes_max` was set.
    appended: u64,
}

impl Spares {
    pub(super) fn count_appended(&mut self, values: &[GroupValue<'_>]) {
        self.appended += values.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
    }

    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes()).sum()
    }

    /// Takes a segment that has no readers left.
    fn take(&mut self) -> Option<Segment> {
        let at = self.segments.iter().position(|segment| Arc::strong_count(segment) == 1)?;
        // Until it is unwrapped, a cached block location can upgrade its weak reference.
        let segment = Arc::try_unwrap(self.segments.swap_remove(at));
        segment.map_err(|held| self.segments.push(held)).ok()
    }
}

impl ValueLog {
    /// Limits the spares to `room`, and to twice the bytes that were appended since the last call. Returns whether an active
    /// segment became shorter, and so may be full.
    pub(crate) fn fit_spares(&self, room: u64) -> io::Result<bool> {
        let appended = std::mem::take(&mut self.spares.lock().appended);
        self.limit_spares((2 * appended).min(room).min(SEGMENTS_MAX * self.segment_bytes_max))
    }

    /// Durably removes all that is left of dead segments. Must run on the thread that cleans.
    pub(crate) fn drop_stale_bytes(&self) -> io::Result<()> {
        self.limit_spares(0)?;
        File::open(&self.dir)?.sync_all()
    }

    fn limit_spares(&self, bytes_max: u64) -> io::Result<bool> {
        let mut spares = self.spares.lock();
        spares.bytes_max = bytes_max;
        while spares.bytes() > bytes_max
            && let Some(spare) = spares.segments.last()
        {
            // A spare stays listed until it is unlinked, so that no secure delete misses it.
            let file = spare.delete()?;
            self.removed.lock().extend(spares.segments.pop().zip(file.map(Arc::new)));
        }
        drop(spares);
        // After the spares, because an appender may just have taken one.
        let mut is_shorter = false;
        for appender in self.appenders() {
            let cut =
                || appender.lock().as_mut().map_or(Ok(false), |open| open.cut_stale(bytes_max, FREED_BYTES));
            while cut()? {
                is_shorter = true;
                std::thread::sleep(STEP_PAUSE);
            }
        }
        Ok(is_shorter)
    }

    /// Keeps a dead segment as a spare, if the load is likely to need it. Returns whether it did.
    pub(super) fn keep_as_spare(&self, segment: &Arc<Segment>) -> bool {
        let has_room = {
            let spares = self.spares.lock();
            spares.bytes() + segment.bytes() <= spares.bytes_max
        };
        if !has_room || segment.writes != WriteMode::Synced || segment.is_retired() {
            return false;
        }
        // Each direct write would otherwise have to evict the pages that it overwrites.
        segment.evict();
        self.spares.lock().segments.push(Arc::clone(segment));
        true
    }

    /// Begins a synced segment in the file of a spare, if there is one.
    pub(super) fn reuse_spare(&self, number: u64) -> io::Result<Option<Appender>> {
        let Some(spare) = self.spares.lock().take() else { return Ok(None) };
        let [old, new] = [spare.number, number].map(|number| file_path(&self.dir, number, WriteMode::Synced));
        let between = old.with_extension(EXTENSION);
        let reuse = || -> io::Result<Appender> {
            std::fs::rename(&old, &between)?;
            File::open(&self.dir)?.sync_all()?;
            Appender::create(&self.dir, number, WriteMode::Synced, Some(&between), &self.memory)
        };
        reuse().map(Some).or_else(|error| {
            // The file is no longer listed, so a secure delete would miss it.
            for path in [&old, &between, &new] {
                let _ = std::fs::remove_file(path);
            }
            if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) }
        })
    }
}

/// Deletes the files whose reuse a crash has interrupted.
pub(super) fn delete_interrupted(dir: &Path) -> io::Result<()> {
    for file in std::fs::read_dir(dir)? {
        let path = file?.path();
        if path.extension().is_some_and(|end| end == EXTENSION) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}
