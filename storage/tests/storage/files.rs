//! Inspection of a store's files, also while it is open.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The files of the store with this extension.
pub(crate) fn with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = all(dir);
    files.retain(|file| file.extension().is_some_and(|end| end == extension));
    files
}

/// The total size of the files with this extension.
pub(crate) fn bytes(dir: &Path, extension: &str) -> u64 {
    with_extension(dir, extension).iter().map(|file| fs::metadata(file).map_or(0, |file| file.len())).sum()
}

/// The disk space that the files take, as `du` counts it.
pub(crate) fn allocated(dir: &Path) -> u64 {
    all(dir).iter().map(|file| fs::metadata(file).map_or(0, |file| file.blocks() * 512)).sum()
}

/// The extensions of the files that contain the text, each once and in order.
pub(crate) fn kinds_containing(dir: &Path, text: &str) -> Vec<String> {
    let contains = |file: &PathBuf| {
        fs::read(file).is_ok_and(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some())
    };
    let kind = |file: PathBuf| file.extension().unwrap_or_default().to_string_lossy().into_owned();
    let mut kinds: Vec<String> = all(dir).into_iter().filter(contains).map(kind).collect();
    kinds.sort();
    kinds.dedup();
    kinds
}

fn all(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { all(&path) } else { vec![path] }).collect()
}

/// Polls until the condition holds, with a timeout.
#[allow(clippy::disallowed_methods)]
pub(crate) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "{what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
