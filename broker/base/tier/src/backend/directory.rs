//! A mounted directory as the object store.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use tokio::task::spawn_blocking;

use crate::Error;

/// Longer than any upload may take.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Opens the directory for one request. It is never created: if it is absent, its file system is probably not mounted, and
/// the objects in it are not lost.
pub(super) async fn open(root: PathBuf) -> Result<Arc<dyn ObjectStore>, Error> {
    let opened = spawn_blocking(move || {
        fs::read_dir(&root).map_err(|error| format!("{}: {error}", root.display()))?;
        LocalFileSystem::new_with_prefix(&root).map_err(|error| error.to_string())
    });
    let store = opened.await.map_err(|error| error.to_string()).flatten().map_err(Error::Unavailable)?;
    Ok(Arc::new(store.with_fsync(true).with_automatic_cleanup(true)))
}

/// Removes the temporary files (`name#1`) of uploads that a crash interrupted. Listings do not show them.
pub(super) async fn remove_abandoned_uploads(directory: PathBuf) {
    // The next listing tries again.
    let _ = spawn_blocking(move || remove_below(&directory)).await;
}

fn remove_below(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let suffix = name.to_str().and_then(|name| name.split_once('#'));
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_below(&entry.path());
        } else if suffix.is_some_and(|(_, number)| number.parse::<u32>().is_ok())
            && age().is_some_and(|age| age > ABANDONED_AFTER)
            && let Err(error) = fs::remove_file(entry.path())
        {
            tracing::warn!("can not remove the interrupted upload {}: {error}", entry.path().display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_temporary_files_are_removed() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a")).unwrap();
        let paths = ["a/old#1", "a/old", "a/new#1"].map(|name| root.path().join(name));
        let files = paths.each_ref().map(|path| fs::File::create(path).unwrap());
        files[..2].iter().for_each(|file| file.set_modified(std::time::UNIX_EPOCH).unwrap());

        remove_below(root.path());

        assert_eq!(paths.map(|path| path.exists()), [false, true, true]);
    }
}
