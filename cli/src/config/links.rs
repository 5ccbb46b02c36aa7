//! Explains a server's `accounts.conf` that was copied as a link, without the file that it names.

use std::fs;
use std::path::Path;

use levee_config::Source;

/// For whoever copies a server's directory with another tool than `scp`.
pub(crate) const ADVICE: &str = "To copy the file that a link names, pass -L to cp or rsync, and -h to tar";

/// Reads like its source, and names a dangling link. "No such file" alone would deny a file that `ls` shows.
pub(crate) struct Explained<'a>(pub(crate) &'a dyn Source);

impl Source for Explained<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        self.0.read(path).map_err(|error| match (fs::read_link(path), Path::new(path).try_exists()) {
            (Ok(target), Ok(false)) => {
                format!("{error}; it is a symbolic link to {}, which is missing. {ADVICE}", target.display())
            }
            _ => error,
        })
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.0.variable(name)
    }
}
