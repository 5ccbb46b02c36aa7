//! An object store for one test: a prefix on a real S3 server, an imitation of one, or a directory. The test can take it down
//! and change its objects.

mod imitation;
mod proxy;
mod seaweedfs;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, bail};

use self::imitation::Imitation;
pub use self::imitation::{Class, Request, object_lock, s3_error};
use self::proxy::{Mode, Proxy};
use self::seaweedfs::SeaweedFs;
pub use self::seaweedfs::{ACCESS_KEY_ID, SECRET_ACCESS_KEY};
use crate::place::Dir;
use crate::{skip, tools};

/// The servers' `grace_period`: the shortest, so that tests see objects deleted.
pub const GRACE_PERIOD: &str = "500ms";

/// One test's object store.
#[derive(Debug)]
pub struct ObjectStore(Kind);

#[derive(Debug)]
enum Kind {
    S3 { server: &'static SeaweedFs, prefix: String, proxy: Proxy },
    Imitation(Imitation),
    Directory(Dir),
}

impl ObjectStore {
    /// A new prefix on the S3 server that the tests of this process share. `None`, after reporting that `test` is skipped, if
    /// SeaweedFS is not installed.
    ///
    /// # Errors
    /// When the server does not start.
    pub fn s3(test: &str) -> Result<Option<Self>> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let Some(program) = tools::seaweedfs() else {
            let remedy = "put micromamba, mamba, conda or SeaweedFS's `weed` on the PATH of deploy/test";
            return skip::with_remedy(test, "SeaweedFS is not installed", remedy).map(|()| None);
        };
        let server = SeaweedFs::shared(&program)?;
        let prefix = format!("test-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        Ok(Some(Self(Kind::S3 { server, prefix, proxy: Proxy::to(server.address())? })))
    }

    /// An imitation of S3 in memory, whose requests the test can [intercept](Self::intercept).
    ///
    /// # Errors
    /// When it can not listen.
    pub fn imitation() -> Result<Self> {
        Ok(Self(Kind::Imitation(Imitation::start()?)))
    }

    /// A new, empty directory.
    ///
    /// # Errors
    /// When it can not be created.
    pub fn directory() -> Result<Self> {
        let dir = Dir::new("tier")?;
        fs::create_dir(mounted(&dir))?;
        Ok(Self(Kind::Directory(dir)))
    }

    /// The contents of the `levee.tiering` block that uses this store.
    #[must_use]
    pub fn settings(&self) -> String {
        format!("grace_period: \"{GRACE_PERIOD}\", {}", self.location())
    }

    /// The part of [`Self::settings`] that says where the objects are.
    #[must_use]
    pub fn location(&self) -> String {
        match &self.0 {
            Kind::S3 { prefix, proxy, .. } => s3_location(prefix, proxy.address()),
            Kind::Imitation(store) => s3_location(imitation::PREFIX, store.address),
            Kind::Directory(dir) => format!("url: \"file://{}\"", mounted(dir).display()),
        }
    }

    /// The environment in which `levee backup` uses this store.
    #[must_use]
    pub fn backup_variables(&self) -> Vec<(&'static str, String)> {
        match &self.0 {
            Kind::S3 { prefix, proxy, .. } => s3_variables(prefix, proxy.address()),
            Kind::Imitation(store) => s3_variables(imitation::PREFIX, store.address),
            Kind::Directory(dir) => vec![("LEVEE_BACKUP_URL", mounted(dir).display().to_string())],
        }
    }

    /// A `levee` block that uses this store, for [`crate::cluster::Setup::extra`].
    #[must_use]
    pub fn config(&self) -> String {
        format!("levee {{ tiering {{ {} }} }}", self.settings())
    }

    /// Makes every request of the servers fail at once.
    ///
    /// # Errors
    /// When the directory can not be moved away.
    pub fn stop(&self) -> Result<()> {
        self.set(Mode::Refusing)
    }

    /// Makes every request of the servers hang. For a directory, the same as [`Self::stop`].
    ///
    /// # Errors
    /// When the directory can not be moved away.
    pub fn stall(&self) -> Result<()> {
        self.set(Mode::Stalled)
    }

    /// Ends [`Self::stop`] or [`Self::stall`].
    ///
    /// # Errors
    /// When the directory can not be moved back.
    pub fn resume(&self) -> Result<()> {
        self.set(Mode::Forwarding)
    }

    /// Gives each request to `respond` first, which may return a status and a body in place of the store.
    ///
    /// # Errors
    /// When this is no [imitation](Self::imitation).
    pub fn intercept(
        &self,
        respond: impl Fn(&Request<'_>) -> Option<(u16, String)> + Send + 'static,
    ) -> Result<()> {
        self.imitated()?.state().interceptor = Some(Box::new(respond));
        Ok(())
    }

    /// Moves an object to another class, as a lifecycle rule or an operator does.
    ///
    /// # Errors
    /// When this is no [imitation](Self::imitation), or it has no such object.
    pub fn set_class(&self, name: &str, class: Class) -> Result<()> {
        self.imitated()?.state().set_class(name, class)
    }

    /// Makes the objects that are stored from now on have these headers when they are read, as the settings of a bucket do.
    ///
    /// # Errors
    /// When this is no [imitation](Self::imitation).
    pub fn set_headers(&self, lines: &[&str]) -> Result<()> {
        self.imitated()?.state().headers = lines.iter().flat_map(|line| [*line, "\r\n"]).collect();
        Ok(())
    }

    fn imitated(&self) -> Result<&Imitation> {
        let Kind::Imitation(imitation) = &self.0 else { bail!("only an imitation can do that") };
        Ok(imitation)
    }

    fn set(&self, mode: Mode) -> Result<()> {
        match &self.0 {
            Kind::S3 { proxy, .. } => proxy.set(mode),
            Kind::Imitation(_) => bail!("the outage of an imitation is an interceptor"),
            Kind::Directory(dir) if mode == Mode::Forwarding => fs::rename(root(dir), mounted(dir))?,
            Kind::Directory(dir) => fs::rename(root(dir), unmounted(dir))?,
        }
        Ok(())
    }

    /// The names and sizes of the objects, without the servers' claims. Like the methods below, this also works while the store is stopped.
    ///
    /// # Errors
    /// When they can not be listed.
    pub fn objects(&self) -> Result<BTreeMap<String, u64>> {
        let mut objects = match &self.0 {
            Kind::S3 { server, prefix, .. } => server.list(prefix)?,
            Kind::Imitation(imitation) => imitation.state().sizes(),
            Kind::Directory(dir) => files_below(&root(dir)),
        };
        objects.retain(|name, _| !name.contains("/claims/"));
        Ok(objects)
    }

    /// The bytes of an object.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn read(&self, name: &str) -> Result<Vec<u8>> {
        match &self.0 {
            Kind::S3 { server, prefix, .. } => server.request("GET", &format!("/{prefix}/{name}"), None),
            Kind::Imitation(imitation) => {
                imitation.state().read(name).with_context(|| format!("read {name}"))
            }
            Kind::Directory(dir) => fs::read(root(dir).join(name)).with_context(|| format!("read {name}")),
        }
    }

    /// Creates or replaces an object.
    ///
    /// # Errors
    /// When the store refuses.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        match &self.0 {
            Kind::S3 { server, prefix, .. } => {
                server.request("PUT", &format!("/{prefix}/{name}"), Some(bytes)).map(drop)
            }
            Kind::Imitation(imitation) => {
                imitation.state().write(name, bytes.to_vec());
                Ok(())
            }
            Kind::Directory(dir) => {
                let path = root(dir).join(name);
                fs::create_dir_all(path.parent().context("no parent")?)?;
                fs::write(path, bytes).with_context(|| format!("write {name}"))
            }
        }
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// When the store refuses.
    pub fn delete(&self, name: &str) -> Result<()> {
        match &self.0 {
            Kind::S3 { server, prefix, .. } => {
                server.request("DELETE", &format!("/{prefix}/{name}"), None).map(drop)
            }
            Kind::Imitation(imitation) => {
                imitation.state().delete(name);
                Ok(())
            }
            Kind::Directory(dir) => {
                fs::remove_file(root(dir).join(name)).with_context(|| format!("delete {name}"))
            }
        }
    }
}

fn s3_location(prefix: &str, address: SocketAddr) -> String {
    format!(
        "url: \"s3://{}/{prefix}\", endpoint: \"http://{address}\", access_key_id: {ACCESS_KEY_ID}, \
         secret_access_key: {SECRET_ACCESS_KEY}",
        seaweedfs::BUCKET
    )
}

fn s3_variables(prefix: &str, address: SocketAddr) -> Vec<(&'static str, String)> {
    vec![
        ("LEVEE_BACKUP_URL", format!("s3://{}/{prefix}", seaweedfs::BUCKET)),
        ("AWS_ENDPOINT_URL", format!("http://{address}")),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY.to_owned()),
    ]
}

fn mounted(dir: &Dir) -> PathBuf {
    dir.path().join("objects")
}

fn unmounted(dir: &Dir) -> PathBuf {
    dir.path().join("unmounted")
}

fn root(dir: &Dir) -> PathBuf {
    Some(unmounted(dir)).filter(|path| path.exists()).unwrap_or_else(|| mounted(dir))
}

/// The relative paths and sizes of the files below a directory. Files that vanish meanwhile are left out.
#[must_use]
pub fn files_below(directory: &Path) -> BTreeMap<String, u64> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        match entry.metadata() {
            Ok(found) if found.is_dir() => {
                files.extend(
                    files_below(&entry.path())
                        .into_iter()
                        .map(|(rest, size)| (format!("{name}/{rest}"), size)),
                );
            }
            Ok(found) => drop(files.insert(name, found.len())),
            Err(_) => {}
        }
    }
    files
}
