//! Records the files and environment variables that a configuration is made from, to find out later whether they changed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use levee_config::{Disk, Source};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};

/// The digest of each variable's value, by its name.
pub(crate) type Variables = BTreeMap<String, String>;

/// Reads like [`Disk`], and records the variables.
#[derive(Default)]
pub(crate) struct UsedVariables(pub(crate) RefCell<Variables>);

impl Source for UsedVariables {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        Disk.read(path)
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = Disk.variable(name)?;
        self.0.borrow_mut().insert(name.to_owned(), digest(&value));
        Some(value)
    }
}

/// The values that this process's environment gives to the variables in `used`.
pub(super) fn own_values(used: &Variables) -> Variables {
    used.keys().filter_map(|name| Some((name.clone(), digest(Disk.variable(name)?)))).collect()
}

/// The variables in `used` that have another value in `wanted`.
pub(super) fn changed_variables<'a>(used: &'a Variables, wanted: &Variables) -> Vec<&'a str> {
    let changed = used.iter().filter(|(name, old)| wanted.get(*name).is_some_and(|new| new != *old));
    changed.map(|(name, _)| name.as_str()).collect()
}

/// The variables of a server, and the values that `levee reload` last had for them. systemd rereads the unit's
/// EnvironmentFile for that command, but not for the server.
#[derive(Default)]
pub(crate) struct Environment {
    /// By the last successful reload.
    pub(crate) used: Variables,
    /// A command that lacks a variable, like a signal, says nothing about it.
    pub(crate) wanted: Variables,
}

impl Environment {
    /// The variables whose new values need a restart.
    pub(crate) fn outdated(&self) -> Vec<&str> {
        changed_variables(&self.used, &self.wanted)
    }
}

/// Reads like [`Disk`], and records the files.
#[derive(Default)]
pub(super) struct UsedFiles {
    digests: RefCell<BTreeMap<String, Option<String>>>,
    is_inconclusive: Cell<bool>,
}

impl UsedFiles {
    pub(super) fn have_changed(&self) -> bool {
        self.digests.borrow().iter().any(|(path, old)| self.read_unless_pipe(path).ok().map(digest) != *old)
    }

    /// Whether a failure says nothing about the next start, which gets its own pipes, descriptors and environment.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.is_inconclusive.get()
    }

    /// Reading a pipe would block, or take what is meant for a reload.
    fn read_unless_pipe(&self, path: &str) -> Result<Vec<u8>, String> {
        if std::fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir()) {
            self.is_inconclusive.set(true);
            return Err(format!("{path} is not a regular file"));
        }
        std::fs::read(path).map_err(|error| {
            if Errno::from_io_error(&error) == Some(Errno::MFILE) {
                self.is_inconclusive.set(true);
            }
            format!("open {path}: {error}")
        })
    }
}

impl Source for UsedFiles {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let content = self.read_unless_pipe(path);
        // The first version is kept, so that a change between two reads is noticed.
        self.digests.borrow_mut().entry(path.to_owned()).or_insert_with(|| content.as_ref().ok().map(digest));
        content
    }

    fn variable(&self, name: &str) -> Option<String> {
        let value = Disk.variable(name);
        self.is_inconclusive.set(self.is_inconclusive.get() || value.is_none());
        value
    }
}

fn digest(content: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(&Sha256::digest(content))
}
