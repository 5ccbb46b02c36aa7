//! `levee init`: writes the files of a new cluster, which `levee config` changes later. It connects to nothing.
//!
//! ```text
//!   DIR/accounts.conf            the accounts and users of all servers
//!   DIR/SERVER/                  what goes into /etc/levee on that server, with a link to accounts.conf
//!   DIR/ops.json  DIR/app.json   contexts of the `nats` CLI
//!   DIR/certs/                   the directory of `levee certs`, with the authority's key
//! ```

mod listeners;
mod templates;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};

use self::listeners::Listener;
use crate::certs::names::{self, Server};
use crate::certs::{self, Directory, Existing, Subject};
use crate::config::directory::{ACCOUNTS, CERTS, CONFIGURATION, link_accounts};
use crate::config::{contexts, password};
use crate::exit::{Exit, OrInvalid as _};
use crate::table::print;

pub(crate) const DEFAULT_NAME: &str = "prod";
pub(crate) const SERVERS_MAX: usize = 100;
/// The directory or the certificate of a server with such a name would take the place of another file.
const RESERVED_NAMES: [&str; 5] = ["ca", "certs", "app.json", "ops.json", ACCOUNTS];

/// Write the configurations, certificates and logins of a new cluster.
///
/// Each server gets a directory to copy to its /etc/levee. Every port uses TLS, and the passwords are random. The command connects
/// to nothing and overwrites nothing. `levee config` changes the files later.
#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    /// A server's name, and its own IP address or host name. Further hosts are added to its certificate.
    #[arg(required = true, value_name = "NAME=HOST[,HOST...]", value_parser = server)]
    servers: Vec<Server>,
    /// The cluster's name.
    #[arg(long, default_value = DEFAULT_NAME, value_parser = cluster_name)]
    name: String,
    /// The directory to create. [default: the cluster's name]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Also serve these protocols besides NATS, with the same certificates and logins.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    protocols: Vec<Listener>,
}

impl Init {
    /// Writes the files and prints the next steps.
    pub(crate) fn run(mut self) -> ExitCode {
        self.protocols.sort_unstable();
        self.protocols.dedup();
        crate::run("init", async move { self.create() })
    }

    fn create(&self) -> anyhow::Result<()> {
        self.check_servers().or_invalid()?;
        let dir = self.dir.as_deref().unwrap_or_else(|| Path::new(&self.name));
        match create_private(dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let error = anyhow!(
                    "{} exists, so nothing was written; name a new directory with --dir",
                    dir.display()
                );
                return Err(Exit::Invalid.error(error));
            }
            created => created.with_context(|| format!("can not create {}", dir.display()))?,
        }
        if let Err(error) = self.fill(dir) {
            // This run created it, and it would make the next one fail.
            let _ = fs::remove_dir_all(dir);
            return Err(error);
        }
        print(&templates::next_steps(dir, &self.servers, &self.protocols));
        Ok(())
    }

    fn check_servers(&self) -> anyhow::Result<()> {
        let count = self.servers.len();
        ensure!(count <= SERVERS_MAX, "{count} servers are more than the limit of {SERVERS_MAX}");
        let (mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for Server { name, hosts } in &self.servers {
            ensure!(names.insert(name.to_ascii_lowercase()), "server {name} is named twice");
            ensure!(
                addresses.insert(hosts[0].to_ascii_lowercase()),
                "two servers have the address {}; for a cluster on one machine, run `levee dev`",
                hosts[0]
            );
        }
        Ok(())
    }

    fn fill(&self, dir: &Path) -> anyhow::Result<()> {
        let subject = |server: &Server| Subject::new(certs::DEFAULT_SITE, &server.name, server.hosts.clone());
        let subjects: Vec<Subject> = self.servers.iter().map(subject).collect();
        let certificates = Directory::new(&dir.join(CERTS))?;
        certificates.issue(&subjects, certs::DEFAULT_DAYS, Existing::Refuse)?;
        let authority = certificates.authority().certificate;

        let (app, ops) = (password::random(), password::random());
        for (user, password) in [("app", &app), ("ops", &ops)] {
            let urls = templates::client_urls(&self.servers);
            let context = contexts::new(dir, &self.name, &urls, contexts::Login { user, password })?;
            write_private(&dir.join(format!("{user}.json")), &format!("{context:#}\n"))?;
        }
        let passwords = templates::Passwords { app, ops: password::hash(&ops)? };
        write_private(&dir.join(ACCOUNTS), &templates::accounts(&passwords))?;
        for (server, subject) in self.servers.iter().zip(&subjects) {
            let (own, pair) = (dir.join(&server.name), certificates.pair(subject));
            create_private(&own).with_context(|| format!("can not create {}", own.display()))?;
            write_private(
                &own.join(CONFIGURATION),
                &templates::configuration(&self.name, server, &self.servers, &self.protocols),
            )?;
            link_accounts(&own)?;
            for file in [&authority, &pair.certificate, &pair.key] {
                let pem =
                    fs::read_to_string(file).with_context(|| format!("can not read {}", file.display()))?;
                write_private(&own.join(file.file_name().unwrap_or_default()), &pem)?;
            }
        }
        Ok(())
    }
}

/// The result has a first host, which can be dialed.
pub(crate) fn server(text: &str) -> Result<Server, String> {
    let server = names::server(text)?;
    if server.hosts.first().is_none_or(|host| host.starts_with('*')) {
        return Err("a server needs a name and its address, as in n1=10.0.0.1".to_owned());
    }
    if RESERVED_NAMES.iter().any(|name| name.eq_ignore_ascii_case(&server.name)) {
        return Err(format!("another file is named {}; choose another server name", server.name));
    }
    Ok(server)
}

fn cluster_name(text: &str) -> Result<String, String> {
    names::site(text).map_err(|rule| rule.replacen("a site", "a cluster name", 1))
}

pub(crate) fn create_private(dir: &Path) -> std::io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    certs::write(path, text.as_bytes(), 0o600, Existing::Refuse)
        .with_context(|| format!("can not write {}", path.display()))
}
