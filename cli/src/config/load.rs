//! Loads the files in the directory as their server would, without its machine.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use levee_config::{Config, Disk, Flags, Source};

use super::directory::{ACCOUNTS, CONFIGURATION, ClusterDir, Member};

/// Where a server's files are installed.
pub(super) const INSTALLED: &str = "/etc/levee";

/// The files that one server would have.
pub(super) struct ServerFiles<'a> {
    dir: &'a ClusterDir,
    server: &'a Member,
    /// Variables that are not set here. The server may have them in `/etc/default/levee`.
    unset: RefCell<BTreeSet<String>>,
    /// A file outside the server's directory that the configuration needs.
    foreign: RefCell<Option<String>>,
}

/// The result of loading a server's `levee.conf`.
pub(super) enum Loaded {
    Valid(Box<Config>),
    /// It needs a file that only the server has. Holds a sentence that says so.
    Unknown(String),
    Invalid(anyhow::Error),
}

impl<'a> ServerFiles<'a> {
    pub(super) fn new(dir: &'a ClusterDir, server: &'a Member) -> Self {
        Self { dir, server, unset: RefCell::default(), foreign: RefCell::default() }
    }

    pub(super) fn configuration(&self) -> Loaded {
        match (self.load(CONFIGURATION), self.foreign.take()) {
            (Ok(config), _) => Loaded::Valid(Box::new(config)),
            (Err(_), Some(path)) => Loaded::Unknown(format!(
                "{} needs {path}, which is not in its directory, so it can be checked only on the server",
                self.server.name
            )),
            (Err(error), None) => Loaded::Invalid(error),
        }
    }

    pub(super) fn unset_variables(&self) -> Option<String> {
        let names: Vec<String> = self.unset.borrow().iter().map(|name| format!("${name}")).collect();
        (!names.is_empty()).then(|| format!("not set here, and replaced with a word: {}", names.join(", ")))
    }

    fn load(&self, file: &str) -> anyhow::Result<Config> {
        let flags = Flags::parse([format!("--config={}", self.server.dir.join(file).display())])?;
        crate::protocols::all().load_config(Config::levee_defaults(), &flags, self).map_err(|error| {
            let mut text = error.to_string();
            if self.dir.accounts_file().exists() {
                let [link, common] = [self.server.dir.join(ACCOUNTS), self.dir.accounts_file()];
                text = text.replace(&format!("{}:", link.display()), &format!("{}:", common.display()));
            }
            match self.unset_variables() {
                Some(unset) => anyhow!("{text} ({unset})"),
                None => anyhow!(text),
            }
        })
    }
}

impl Source for ServerFiles<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let file = Path::new(path);
        let is_own =
            file.parent().is_some_and(|parent| parent == self.server.dir || parent == Path::new(INSTALLED));
        if let Some(name) = file.file_name().filter(|_| is_own) {
            return self.dir.read(&self.server.dir.join(name)).map_err(|error| crate::describe(&error));
        }
        self.foreign.replace(Some(path.to_owned()));
        Err(format!("{path} is not in {}", self.server.dir.display()))
    }

    fn variable(&self, name: &str) -> Option<String> {
        Disk.variable(name).or_else(|| {
            self.unset.borrow_mut().insert(name.to_owned());
            Some(format!("value-of-{name}"))
        })
    }
}

/// `accounts.conf` on its own, which is readable even if no server's whole configuration is.
pub(super) fn accounts(dir: &ClusterDir) -> anyhow::Result<Config> {
    ServerFiles::new(dir, &dir.servers[0]).load(ACCOUNTS)
}

/// Fails if a server would refuse its files, or would not get its users from `accounts.conf`. Returns what is left unchecked.
pub(super) fn verify(dir: &ClusterDir) -> anyhow::Result<Vec<String>> {
    let (common, mut unknown) = (accounts(dir)?, Vec::new());
    for server in &dir.servers {
        match ServerFiles::new(dir, server).configuration() {
            Loaded::Valid(config) => check_users(&config, &common, server)?,
            Loaded::Unknown(reason) => unknown.push(reason),
            Loaded::Invalid(error) => {
                bail!("nothing was changed, because {} would refuse its files: {error}", server.name)
            }
        }
    }
    Ok(unknown)
}

pub(super) fn check_users(config: &Config, common: &Config, server: &Member) -> anyhow::Result<()> {
    let users = |config: &Config| -> BTreeSet<(String, String)> {
        let of_accounts = config.accounts.iter().flat_map(|account| {
            account.users.iter().map(|login| (account.name.to_string(), login.user.clone()))
        });
        of_accounts.collect()
    };
    ensure!(
        users(config) == users(common),
        "{} has other accounts than those in {ACCOUNTS}; it must include that file, and have no `accounts` of its own",
        server.dir.join(CONFIGURATION).display()
    );
    Ok(())
}
