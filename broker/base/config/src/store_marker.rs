//! The file that tells the store's volume from an empty mount point. Only the operator creates it.

use std::io::ErrorKind;

use crate::Config;

/// Hidden, so that it outlasts `rm -r STORE_DIR/*`.
const FILE: &str = ".levee-store";

impl Config {
    /// Why the server must not start, if `require_store_marker` is set and `store_dir` has no marker.
    #[must_use]
    pub fn missing_store_marker(&self) -> Option<String> {
        let jetstream = self.jetstream.as_ref().filter(|_| self.levee.require_store_marker)?;
        let path = jetstream.data_dir().with_file_name(FILE);
        let (error, path) = (path.metadata().err()?, path.display());
        Some(if error.kind() == ErrorKind::NotFound {
            format!(
                "{path} is missing, and `require_store_marker` is set: mount the store's volume; only if this is the right \
                 disk, run `touch {path}`"
            )
        } else {
            format!("the store's marker {path} can not be examined: {error}")
        })
    }
}
