//! `levee certs`: writes a certificate authority and server certificates for cluster routes and for links between sites.
//!
//! ```text
//!   DIR/ca.pem  DIR/ca.key  DIR/SITE/SERVER.pem  DIR/SITE/SERVER.key
//! ```

mod authority;
mod directory;
mod names;
mod snippet;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;

pub(crate) use self::directory::{Directory, Existing};
pub(crate) use self::names::Subject;
pub(crate) use self::snippet::{quoted, tls_block};

/// The validity of a server certificate unless `--days` is given.
pub(crate) const DEFAULT_DAYS: u16 = 730;
const CERTIFICATES_MAX: usize = 1000;

const EXAMPLES: &str = "\
Examples:
  levee certs                                    n1, n2 and n3 on this machine
  levee certs --site east --site west            two sites on this machine
  levee certs --site east --server e1=e1.example.com,10.0.0.1 --server e2=e2.example.com
  levee certs --site east --server e3=e3.example.com          adds a server later
  levee certs --site east --server e1=e1.example.com --force  renews a certificate";

/// Write a certificate authority and server certificates for cluster routes and links.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Certs {
    /// Where the files go. An authority that is already there is reused.
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// The site, which is the cluster's JetStream domain. Repeat it for several sites with the same server names.
    #[arg(long = "site", value_name = "NAME", default_value = "main", value_delimiter = ',', value_parser = names::site)]
    sites: Vec<String>,
    /// A `server_name`, optionally with the host names and IP addresses under which that server is dialed. Repeatable.
    #[arg(long = "server", value_name = "NAME[=HOST,...]", default_values = ["n1", "n2", "n3"], value_parser = names::server)]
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
    /// Replace server certificates that exist. The authority is never replaced.
    #[arg(long)]
    force: bool,
}

impl Certs {
    /// Writes the files and prints how to use them.
    pub(crate) fn run(self) -> ExitCode {
        crate::run("certs", async move { self.write() })
    }

    fn write(&self) -> anyhow::Result<()> {
        let subjects = self.subjects()?;
        let directory = Directory::new(&self.dir)?;
        let existing = if self.force { Existing::Replace } else { Existing::Refuse };
        let issued = directory.issue(&subjects, self.days, existing)?;
        print!("{}", snippet::report(&directory, &subjects, &issued));
        Ok(())
    }

    fn subjects(&self) -> anyhow::Result<Vec<Subject>> {
        let count = self.sites.len() * self.servers.len();
        ensure!(
            count <= CERTIFICATES_MAX,
            "{count} certificates are more than the limit of {CERTIFICATES_MAX}"
        );
        ensure!(
            self.former_name.is_none() || count == 1,
            "--former-name needs exactly one --site and one --server"
        );
        let mut subjects = Vec::new();
        for site in &self.sites {
            for server in &self.servers {
                let hosts = server.hosts.iter().chain(&self.hosts).cloned().collect();
                let former_name = self.former_name.clone();
                subjects.push(Subject { former_name, ..Subject::new(site, &server.name, hosts) });
            }
        }
        Ok(subjects)
    }
}
