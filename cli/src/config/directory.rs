//! The directory from `levee init`, with the changes that a command has made but not yet saved.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::address::host_in;
use super::document::{self, Document};
use super::steps;
use crate::certs::{self, Existing, names};
use crate::init::create_private;

pub(crate) const ACCOUNTS: &str = "accounts.conf";
pub(crate) const CERTS: &str = "certs";
pub(crate) const CONFIGURATION: &str = "levee.conf";
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Paths that its methods take begin with [`Self::root`].
pub(super) struct ClusterDir {
    root: PathBuf,
    /// Ordered by name, and never empty.
    pub(super) servers: Vec<Member>,
    /// `None` deletes a file or a server's directory.
    changes: BTreeMap<PathBuf, Option<Vec<u8>>>,
    /// Links to create, with their targets.
    links: BTreeMap<PathBuf, PathBuf>,
    /// Makes two commands take turns, so that neither undoes the other.
    _lock: File,
}

/// A server that has a directory.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) name: String,
    /// The address that the other servers dial.
    pub(super) host: String,
    pub(super) dir: PathBuf,
}

impl ClusterDir {
    pub(super) fn open(root: &Path) -> anyhow::Result<Self> {
        let advice = || {
            format!("{} is not a directory that `levee init` has made; name yours with --dir", root.display())
        };
        let lock = File::open(root).with_context(advice)?;
        // Some network file systems can not lock a directory, which is no reason to refuse them.
        let _ = lock.lock();
        let mut dir = Self {
            root: root.components().collect(),
            servers: Vec::new(),
            changes: BTreeMap::new(),
            links: BTreeMap::new(),
            _lock: lock,
        };
        for path in entries(&dir.root).with_context(advice)? {
            if path.join(CONFIGURATION).exists() {
                let member = dir.member(path)?;
                dir.check_distinct(&member)?;
                dir.servers.push(member);
            }
        }
        ensure!(!dir.servers.is_empty(), advice());
        Ok(dir)
    }

    fn member(&self, dir: PathBuf) -> anyhow::Result<Member> {
        let name = names::server_name(&dir.file_name().unwrap_or_default().to_string_lossy())
            .map_err(anyhow::Error::msg)
            .with_context(|| format!("{} has a {CONFIGURATION}, so it counts as a server", dir.display()))?;
        let file = self.document(&dir.join(CONFIGURATION))?;
        let host = |key| names::host(host_in(document::text(file.find(&["cluster", key])?)?)).ok();
        // A file that takes its address from elsewhere leaves the name as the best way to reach the server.
        let host = host("advertise").or_else(|| host("listen")).unwrap_or_else(|| name.clone());
        Ok(Member { name, host, dir })
    }

    pub(super) fn check_distinct(&self, new: &Member) -> anyhow::Result<()> {
        for old in &self.servers {
            ensure!(!old.name.eq_ignore_ascii_case(&new.name), "{} exists already", old.dir.display());
            ensure!(
                !old.host.eq_ignore_ascii_case(&new.host),
                "{} and {} can not both be the server at {}",
                old.dir.display(),
                new.dir.display(),
                old.host
            );
        }
        Ok(())
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn accounts_file(&self) -> PathBuf {
        self.root.join(ACCOUNTS)
    }

    /// The accounts, if all servers would get the same. Release 0.6.0 wrote a copy for each server and no common file, and some
    /// ways of copying a directory turn links into copies.
    pub(super) fn common_accounts(&self) -> anyhow::Result<Vec<u8>> {
        let copies = self.servers.iter().map(|server| server.dir.join(ACCOUNTS));
        let mut found = [self.accounts_file()].into_iter().chain(copies).filter(|path| path.exists());
        let first = found.next().with_context(|| format!("{} is missing", self.accounts_file().display()))?;
        let content = self.read(&first)?;
        for other in found {
            if self.read(&other)? != content {
                bail!(
                    "{} and {} differ. Put the right accounts into {}, delete the {ACCOUNTS} in each server's directory, \
                     and run `levee config relink{}`",
                    first.display(),
                    other.display(),
                    self.accounts_file().display(),
                    steps::dir_flag(&self.root)
                );
            }
        }
        Ok(content)
    }

    /// The servers whose `accounts.conf` is not a link to the common file.
    pub(super) fn unlinked(&self) -> Vec<&Member> {
        let is_linked = |server: &Member| {
            fs::read_link(server.dir.join(ACCOUNTS)).is_ok_and(|target| target == accounts_target())
        };
        self.servers.iter().filter(|server| !is_linked(server)).collect()
    }

    /// Replaces the copies of `accounts.conf` with links to one file.
    pub(super) fn unify_accounts(&mut self) -> anyhow::Result<()> {
        let (content, common) = (self.common_accounts()?, self.accounts_file());
        if !common.exists() {
            self.write(common, content);
        }
        let link = |server: &Member| (server.dir.join(ACCOUNTS), accounts_target());
        let links = Vec::from_iter(self.unlinked().into_iter().map(link));
        self.links.extend(links);
        Ok(())
    }

    /// The content that the file will have.
    pub(super) fn read(&self, path: &Path) -> anyhow::Result<Vec<u8>> {
        let target = self.links.get(path).cloned().or_else(|| fs::read_link(path).ok());
        // The directory of a new server does not exist yet, so `..` is resolved here.
        let above = target.as_deref().and_then(|target| target.strip_prefix("..").ok());
        let linked =
            above.map(|name| self.root.join(name)).or_else(|| Some(path.with_file_name(target.as_ref()?)));
        if let Some(Some(content)) = self.changes.get(path).or_else(|| self.changes.get(linked.as_ref()?)) {
            return Ok(content.clone());
        }
        let stored = linked.as_deref().filter(|_| self.links.contains_key(path)).unwrap_or(path);
        read_limited(stored).with_context(|| format!("can not read {}", path.display()))
    }

    pub(super) fn document(&self, path: &Path) -> anyhow::Result<Document> {
        Document::parse(path.display().to_string(), self.read(path)?)
    }

    pub(super) fn write(&mut self, path: PathBuf, content: Vec<u8>) {
        self.changes.insert(path, Some(content));
    }

    pub(super) fn link(&mut self, path: PathBuf, target: PathBuf) {
        self.links.insert(path, target);
    }

    pub(super) fn delete(&mut self, path: PathBuf) {
        self.links.retain(|link, _| !link.starts_with(&path));
        self.changes.insert(path, None);
    }

    /// Each file is replaced atomically. A directory becomes a server's with its `levee.conf`, so that is written last.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        for server in self.servers.iter().filter(|server| !server.dir.exists()) {
            create_private(&server.dir)
                .with_context(|| format!("can not create {}", server.dir.display()))?;
        }
        let (last, first): (Vec<_>, Vec<_>) =
            self.changes.iter().partition(|(path, _)| path.ends_with(CONFIGURATION));
        let apply = |(path, content): (&PathBuf, &Option<Vec<u8>>)| {
            let done = match content {
                // A link that the operator has made stays one.
                Some(content) => {
                    let file = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
                    certs::write(&file, content, 0o600, Existing::Replace)
                }
                None if path.is_dir() => fs::remove_dir_all(path),
                None => fs::remove_file(path),
            };
            done.with_context(|| format!("can not change {}", path.display()))
        };
        first.into_iter().try_for_each(apply)?;
        self.links.iter().try_for_each(|(path, target)| replace_with_link(path, target))?;
        last.into_iter().try_for_each(apply)
    }
}

/// Gives a server's directory the common accounts. `scp -r` copies the file that the link names.
pub(crate) fn link_accounts(server_dir: &Path) -> anyhow::Result<()> {
    replace_with_link(&server_dir.join(ACCOUNTS), &accounts_target())
}

/// The paths in a directory, in order.
pub(super) fn entries(dir: &Path) -> io::Result<BTreeSet<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

pub(super) fn accounts_target() -> PathBuf {
    Path::new("..").join(ACCOUNTS)
}

fn replace_with_link(path: &Path, target: &Path) -> anyhow::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let linked = symlink(target, &temporary).and_then(|()| fs::rename(&temporary, path));
    linked.with_context(|| format!("can not make the symbolic link {}", path.display()))
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)? as u64 > FILE_BYTES_MAX {
        let limit = format!("it is larger than the limit of {} MiB", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, limit));
    }
    Ok(content)
}
