//! `levee certs`: writes a certificate authority and server certificates for cluster routes and for links between sites.
//!
//! ```text
//!   DIR/ca.pem  DIR/ca.key  DIR/SITE/SERVER.pem  DIR/SITE/SERVER.key
//! ```

mod authority;
mod directory;
pub(crate) mod names;
pub(crate) mod renewal;
mod snippet;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;

pub(crate) use self::directory::{Directory, Existing, write};
pub(crate) use self::names::{Subject, hosts_in};
pub(crate) use self::snippet::{quoted, tls_block};
use crate::exit::OrInvalid as _;

/// The validity of a server certificate unless `--days` is given.
pub(crate) const DEFAULT_DAYS: u16 = 730;
const CERTIFICATES_MAX: usize = 1000;
pub(crate) const DEFAULT_SITE: &str = "main";
const DEFAULT_SERVERS: [&str; 3] = ["n1", "n2", "n3"];

/// Write a certificate authority and server certificates for cluster routes and links.
#[derive(Debug, clap::Args)]
pub(crate) struct Certs {
    /// Where the files go. An authority that is already there is reused.
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// The site, which is the cluster's JetStream domain. Repeat it for several sites with the same server names. [default: main]
    #[arg(long = "site", value_name = "NAME", value_delimiter = ',', value_parser = names::site)]
    sites: Vec<String>,
    /// A `server_name`, optionally with the host names and IP addresses under which that server is dialed. Repeatable.
    /// [default: n1 n2 n3]
    #[arg(long = "server", value_name = "NAME[=HOST,...]", value_parser = names::server)]
    servers: Vec<names::Server>,
    /// A host name or IP address for every certificate. Repeatable. A server without any gets localhost, 127.0.0.1 and ::1.
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',', value_parser = names::host)]
    hosts: Vec<String>,
    /// The previous name of a server that is being renamed. Its certificate needs both names.
    #[arg(long, value_name = "NAME", value_parser = names::server_name)]
    former_name: Option<String>,
    /// Days until the server certificates expire. A new authority lasts ten years.
    #[arg(long, default_value_t = DEFAULT_DAYS, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    /// Renew server certificates that exist, and keep their names. Without --server, renews all. The authority is never replaced.
    #[arg(long)]
    force: bool,
    /// With --force, write only the names on this command line. Clients that dial another one can no longer connect.
    #[arg(long, requires_all = ["force", "servers"])]
    drop_names: bool,
}

impl Certs {
    /// Writes the files and prints how to use them.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("certs", async move { self.write() })
    }

    fn write(&self) -> anyhow::Result<()> {
        let directory = Directory::new(&self.dir)?;
        let subjects = self.subjects(&directory).or_invalid()?;
        let existing = if self.force { Existing::Replace } else { Existing::Refuse };
        let issued = directory.issue(&subjects, self.days, existing)?;
        print!("{}", snippet::report(&directory, &subjects, &issued));
        Ok(())
    }

    fn subjects(&self, directory: &Directory) -> anyhow::Result<Vec<Subject>> {
        let selected = self.selected(directory)?;
        let count = selected.len();
        ensure!(
            count <= CERTIFICATES_MAX,
            "{count} certificates are more than the limit of {CERTIFICATES_MAX}"
        );
        ensure!(
            self.former_name.is_none() || count == 1,
            "--former-name needs exactly one --site and one --server"
        );
        let mut subjects = Vec::new();
        for (site, names::Server { name: server, mut hosts }) in selected {
            hosts.extend_from_slice(&self.hosts);
            ensure!(
                !self.drop_names || !hosts.is_empty(),
                "--drop-names needs the names that stay: --server {server}=HOST,..."
            );
            let mut subject =
                Subject { site, server, hosts, former_names: self.former_name.iter().cloned().collect() };
            if self.force && !self.drop_names {
                renewal::keep_names(directory, &mut subject)?;
            }
            subjects.push(subject.or_on_loopback());
        }
        Ok(subjects)
    }

    /// The servers with their sites. In a renewal, the certificates that exist take the place of the defaults.
    fn selected(&self, directory: &Directory) -> anyhow::Result<Vec<(String, names::Server)>> {
        let stored = if self.force { directory.servers() } else { BTreeSet::new() };
        let names_none = stored.is_empty() && self.servers.is_empty() && self.sites.is_empty();
        ensure!(
            !(self.force && names_none && directory.authority().certificate.exists()),
            "{} has no server certificates to renew; copy them back, or name each server with --server NAME=HOST,...",
            self.dir.display()
        );
        let without_hosts = |name: &str| names::Server { name: name.to_owned(), hosts: Vec::new() };
        let mut sites = self.sites.clone();
        if sites.is_empty() {
            let is_named =
                |name: &str| self.servers.is_empty() || self.servers.iter().any(|own| own.name == name);
            sites.extend(stored.iter().filter(|(_, name)| is_named(name)).map(|(site, _)| site.clone()));
            sites.dedup();
            ensure!(
                sites.len() <= 1 || self.servers.is_empty(),
                "these servers have certificates in the sites {}; choose with --site",
                sites.join(" and ")
            );
        }
        if sites.is_empty() {
            sites.push(DEFAULT_SITE.to_owned());
        }
        let mut selected = Vec::new();
        for site in sites {
            let mut servers = self.servers.clone();
            if servers.is_empty() {
                servers.extend(
                    stored.iter().filter(|(own, _)| *own == site).map(|(_, name)| without_hosts(name)),
                );
            }
            if servers.is_empty() {
                servers.extend(DEFAULT_SERVERS.map(without_hosts));
            }
            selected.extend(servers.into_iter().map(|server| (site.clone(), server)));
        }
        Ok(selected)
    }
}
