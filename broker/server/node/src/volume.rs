//! Remembers on which mount points this machine has had stores, so that an empty mount point is not taken for a new store
//! (broker/design/membership.md). The records are empty files, whose paths repeat those of the mount points.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use levee_config::JetStream;
use levee_reports::problemz::shell_word;

/// Names the directory of the records, for a user whose home is on the store's volume.
const RECORDS_VARIABLE: &str = "LEVEE_VOLUMES_DIR";
const RECORD: &str = ".mounted";

/// The records of this user.
pub(super) struct Volumes(PathBuf);

impl Volumes {
    pub(super) fn of_process() -> Self {
        let default = || JetStream::default().data_dir().with_file_name("volumes");
        Self(
            std::env::var_os(RECORDS_VARIABLE)
                .filter(|dir| !dir.is_empty())
                .map_or_else(default, PathBuf::from),
        )
    }

    /// Records the mount point of an open store. A server also runs where it cannot write that, as in a read-only container.
    pub(super) fn remember(&self, store: &Path) {
        let store = resolved(store);
        let Some(mount_point) = store.ancestors().find(|dir| is_mount_point(dir)) else { return };
        // Such a record would vanish with the volume.
        if resolved(&self.0).starts_with(mount_point) {
            return;
        }
        let dir = self.dir_of(mount_point);
        if let Err(error) = fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join(RECORD), "")) {
            tracing::info!(
                "a start without the volume at {} will not be refused, because {} can not be written: {error}",
                mount_point.display(),
                dir.display()
            );
        }
    }

    /// Why the server must not start, and the remedy, if the store's volume is not mounted.
    pub(super) fn unmounted(&self, store: &Path) -> Option<String> {
        let (store, record) = (resolved(store), |dir: &Path| self.dir_of(dir).join(RECORD));
        let mut below_mount_point = store.ancestors().take_while(|dir| !is_mount_point(dir));
        let missing = below_mount_point.find(|dir| record(dir).exists())?;
        Some(format!(
            "a store was on a volume at {}, where none is mounted now. Mount it. Only if the server is to run without that volume \
             and its data, run `rm {}`",
            missing.display(),
            shell_word(&record(missing).to_string_lossy())
        ))
    }

    fn dir_of(&self, mount_point: &Path) -> PathBuf {
        self.0.join(mount_point.strip_prefix("/").unwrap_or(mount_point))
    }
}

/// Compares devices, so the root and the bind mounts of a systemd sandbox do not count.
fn is_mount_point(dir: &Path) -> bool {
    let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
    device(dir).zip(dir.parent().and_then(device)).is_some_and(|(own, parent)| own != parent)
}

/// The absolute path without links. It need not exist.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let found =
        path.ancestors().find_map(|dir| Some(dir.canonicalize().ok()?.join(path.strip_prefix(dir).ok()?)));
    found.unwrap_or(path)
}
