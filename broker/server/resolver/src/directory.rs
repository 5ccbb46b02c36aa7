//! The files of a full resolver, in nats-server's layout: `<key>.jwt`, or `<key>.jwt.deleted`. A file's modification time
//! is the time at which its change was accepted. `<key>.deletion` has the request that deleted the account.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use levee_config::operator::Trust;
use levee_protocol::ids::AccountName;
use levee_runtime::nuid;

use super::error::Error;
use super::store::Entry;

const LIVE: &str = ".jwt";
const DELETED: &str = ".jwt.deleted";
const DELETION: &str = ".deletion";

pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        fs::create_dir_all(path).map_err(|error| Error::CreateDirectory { path: path.to_owned(), error })?;
        Ok(Self(path.to_owned()))
    }

    /// Reads all accounts. A file that is not a trusted JWT is logged and left in place.
    pub(super) fn load(&self, trust: &Trust) -> Result<BTreeMap<AccountName, Entry>, Error> {
        let unreadable = |error| Error::ReadDirectory { path: self.0.clone(), error };
        let mut entries = BTreeMap::<AccountName, Entry>::new();
        for file in fs::read_dir(&self.0).map_err(unreadable)? {
            let path = file.map_err(unreadable)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some(key) = name.strip_suffix(LIVE).or_else(|| name.strip_suffix(DELETED)) else { continue };
            match read(&path, key, trust) {
                // A crash may have left both files of an account.
                Ok(entry)
                    if entries
                        .get(&entry.token().key)
                        .is_some_and(|known| known.accepted_at > entry.accepted_at) => {}
                Ok(entry) => {
                    let is_deleted = name.ends_with(DELETED);
                    let deletion = if is_deleted { self.deletion(key).map_err(unreadable)? } else { None };
                    entries.insert(entry.token().key.clone(), Entry { is_deleted, deletion, ..entry });
                }
                Err(error) => tracing::warn!("ignoring {}: {error}", path.display()),
            }
        }
        Ok(entries)
    }

    /// The request is verified when it is used.
    fn deletion(&self, key: &str) -> io::Result<Option<Arc<str>>> {
        match fs::read(self.0.join(format!("{key}{DELETION}"))) {
            Ok(request) => Ok(Some(String::from_utf8_lossy(&request).as_ref().into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces an account's file atomically and durably.
    pub(super) fn write(&self, entry: &Entry) -> io::Result<()> {
        let path = |suffix: &str| self.0.join(format!("{}{suffix}", entry.token().key));
        let (own, other) = if entry.is_deleted { (DELETED, LIVE) } else { (LIVE, DELETED) };
        if let Some(request) = &entry.deletion {
            let mut file = File::create(path(DELETION))?;
            file.write_all(request.as_bytes())?;
            file.sync_all()?;
        }
        let temporary = path(&format!(".{}.tmp", nuid::generate(8)));
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(entry.token().encoded.as_bytes())?;
            file.set_modified(UNIX_EPOCH + Duration::from_nanos(entry.accepted_at.try_into().unwrap_or(0)))?;
            file.sync_all()?;
            fs::rename(&temporary, path(own))
        });
        if written.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        written?;
        for obsolete in entry.deletion.is_none().then_some(DELETION).into_iter().chain([other]) {
            match fs::remove_file(path(obsolete)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        File::open(&self.0)?.sync_all()
    }
}

fn read(path: &Path, key: &str, trust: &Trust) -> Result<Entry, Box<dyn std::error::Error>> {
    let token = trust.verify(fs::read_to_string(path)?.trim())?;
    if token.key.as_str() != key {
        return Err(format!("it holds the JWT of {}", token.key).into());
    }
    let modified = fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Entry::new(Arc::new(token), modified.as_nanos().try_into()?))
}
