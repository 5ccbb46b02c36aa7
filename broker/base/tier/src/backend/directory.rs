//! A mounted directory as the object store.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use tokio::task::spawn_blocking;

use super::{IsOwn, Listed};
use crate::Error;

/// Longer than any upload may take.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Opens the directory for one request. It is never created: if it is absent, its file system is probably not mounted, and
/// the objects in it are not lost.
pub(super) async fn open(root: PathBuf) -> Result<Arc<dyn ObjectStore>, Error> {
    let store = blocking(move || {
        check_present(&root)?;
        LocalFileSystem::new_with_prefix(&root).map_err(|error| super::failure(&error))
    });
    Ok(Arc::new(store.await?.with_fsync(true).with_automatic_cleanup(true)))
}

/// Lists the caller's own files below `prefix`. It does not examine others, which may be unreadable or have any name.
pub(super) async fn list(root: PathBuf, prefix: String, is_own: IsOwn) -> Result<Vec<Listed>, Error> {
    blocking(move || {
        check_present(&root)?;
        let (mut directories, mut listed) = (vec![prefix.trim_matches('/').to_owned()], Vec::new());
        while let Some(directory) = directories.pop() {
            let visited = visit(&root, &directory, is_own, &mut directories, &mut listed);
            visited.map_err(|error| failure(&root.join(&directory), &error))?;
        }
        // If it was unmounted meanwhile, its files only looked deleted.
        check_present(&root)?;
        Ok(listed)
    })
    .await
}

fn check_present(root: &Path) -> Result<(), Error> {
    fs::read_dir(root).map(drop).map_err(|error| failure(root, &error))
}

/// Whether the same call would fail again.
pub(super) fn is_permanent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory
    )
}

/// Whether the call failed for lack of space.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Reads one directory, and removes the temporary files (`name#1`) of uploads that a crash interrupted.
fn visit(
    root: &Path,
    directory: &str,
    is_own: IsOwn,
    directories: &mut Vec<String>,
    listed: &mut Vec<Listed>,
) -> io::Result<()> {
    for entry in unless_absent(fs::read_dir(root.join(directory)))?.into_iter().flatten() {
        let Some(path) = unless_absent(entry)?.map(|entry| entry.path()) else { break };
        let Some(name) = path.strip_prefix(root).ok().and_then(Path::to_str) else { continue };
        let upload = name.rsplit_once('#').filter(|(_, number)| number.parse::<u32>().is_ok());
        let is_own_file = is_own(upload.map_or(name, |(object, _)| object));
        let is_own_directory = is_own(&format!("{name}/"));
        if !is_own_file && !is_own_directory {
            continue;
        }
        let Some(found) = unless_absent(fs::metadata(&path))? else { continue };
        let modified = found.modified()?;
        if found.is_dir() && is_own_directory {
            directories.push(name.to_owned());
        } else if found.is_file() && is_own_file {
            if upload.is_none() {
                listed.push(Listed {
                    name: name.to_owned(),
                    bytes: found.len(),
                    modified,
                    is_archived: false,
                });
            } else if modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
                && let Err(error) = fs::remove_file(&path)
            {
                tracing::warn!("can not remove the interrupted upload {}: {error}", path.display());
            }
        }
    }
    Ok(())
}

/// A directory exists only while it has objects, and another process may delete those at any time.
fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

fn failure(path: &Path, error: &io::Error) -> Error {
    let text = format!("{}: {error}", path.display());
    if is_permanent(error) { Error::Refused(text) } else { Error::Unavailable(text) }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|error| Error::Unavailable(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_has_only_own_files_and_removes_only_their_old_temporary_files() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("a")).unwrap();
        let paths =
            ["a/own#1", "a/own", "a/other#1", "a/other", "a/own#2"].map(|name| root.path().join(name));
        let files = paths.each_ref().map(|path| fs::File::create(path).unwrap());
        files[..4].iter().for_each(|file| file.set_modified(std::time::UNIX_EPOCH).unwrap());
        std::os::unix::fs::symlink("loop", root.path().join("a/loop")).unwrap();

        let listed = list(root.path().to_owned(), String::new(), |name| matches!(name, "a/" | "a/own")).await;

        assert_eq!(Vec::from_iter(listed.unwrap().into_iter().map(|found| found.name)), ["a/own"]);
        assert_eq!(paths.map(|path| path.exists()), [false, true, true, true, true]);
    }

    #[tokio::test]
    async fn a_directory_that_vanishes_during_a_listing_is_unavailable_and_not_empty() {
        static ROOT: std::sync::OnceLock<PathBuf> = std::sync::OnceLock::new();
        let parent = tempfile::tempdir().unwrap();
        let root = ROOT.get_or_init(|| parent.path().join("mounted"));
        fs::create_dir(root).unwrap();
        fs::write(root.join("own"), "").unwrap();
        let unmount = |_: &str| {
            let _ = ROOT.get().map(|root| fs::rename(root, root.with_file_name("unmounted")));
            true
        };

        let listed = list(root.clone(), String::new(), unmount).await;

        assert!(matches!(listed, Err(Error::Unavailable(_))));
    }
}
