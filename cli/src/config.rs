//! `levee config`: changes and checks the directory that `levee init` has written. It connects to nothing.
//!
//! A command makes its changes in memory, loads the result as each server would, and only then writes it.

mod accounts;
pub(crate) mod address;
mod certificates;
mod check;
pub(crate) mod contexts;
pub(crate) mod directory;
mod document;
pub(crate) mod links;
mod load;
pub(crate) mod password;
mod servers;
pub(crate) mod steps;

use std::path::PathBuf;
use std::process::ExitCode;

use self::directory::{ACCOUNTS, ClusterDir};
use self::password::Storage;
use crate::certs::names::Server;
use crate::exit::OrInvalid as _;
use crate::progress::confirm;
use crate::table::print;
use crate::{certs, init};

/// Change or check the servers, accounts and certificates that `levee init` wrote.
///
/// Each command edits that directory, keeps what you have edited by hand, and prints the lines that copy the files to the servers
/// and reload them. It connects to nothing.
#[derive(Debug, clap::Args)]
pub(crate) struct Config {
    /// The directory from `levee init`.
    #[arg(long, global = true, default_value = init::DEFAULT_NAME)]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Test the files of all servers before you copy them.
    ///
    /// It changes nothing. Exits with 3 if a check fails. `levee check` on a server also tests its ports, clock and disk.
    Check {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add an account with JetStream and one user.
    AddAccount {
        #[arg(value_name = "ACCOUNT", value_parser = accounts::name)]
        name: String,
        /// The user's name. [default: the account's, in lower case]
        #[arg(long, value_parser = accounts::name)]
        user: Option<String>,
        #[command(flatten)]
        storage: Storage,
    },
    /// Remove an account and its users.
    RemoveAccount(Removal),
    /// Add a user with a random password, and write its context.
    AddUser {
        #[arg(value_name = "USER", value_parser = accounts::name)]
        name: String,
        /// The account that it belongs to.
        #[arg(long)]
        account: String,
        #[command(flatten)]
        storage: Storage,
    },
    /// Remove a user and its contexts.
    RemoveUser(Removal),
    /// Give a user a new random password, also in its contexts.
    ChangePassword {
        #[arg(value_name = "USER")]
        name: String,
        #[command(flatten)]
        storage: Storage,
    },
    /// Add a server, with a certificate and the settings of the first server.
    AddServer {
        /// Its name, and its own IP address or host name. Further hosts are added to its certificate.
        #[arg(value_name = "NAME=HOST[,HOST...]", value_parser = init::server)]
        server: Server,
    },
    /// Remove a server's files and routes, after `levee server remove`.
    RemoveServer(Removal),
    /// Give all servers new certificates with the same names.
    RenewCerts {
        /// Days until they expire.
        #[arg(long, default_value_t = certs::DEFAULT_DAYS, value_parser = clap::value_parser!(u16).range(1..=3650))]
        days: u16,
    },
    /// Update the paths in a directory that was moved or copied.
    ///
    /// The contexts get the new path of the CA's certificate, which the `nats` CLI needs. Equal copies of accounts.conf become
    /// links to one file. Every other change of the directory does this too.
    Relink,
}

#[derive(Debug, clap::Args)]
struct Removal {
    /// Its name.
    name: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

/// What a command has changed in memory.
struct Change {
    /// Sentences for the operator.
    summary: String,
    /// A server that must be started instead of reloaded.
    added: Option<String>,
}

impl Change {
    const fn of(summary: String) -> Self {
        Self { summary, added: None }
    }
}

impl Config {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("config", async move { self.execute() })
    }

    fn execute(&self) -> anyhow::Result<ExitCode> {
        let dir = &mut ClusterDir::open(&self.dir).or_invalid()?;
        let conversion = if dir.unlinked().is_empty() {
            String::new()
        } else {
            let common = dir.accounts_file();
            format!("Each server's {ACCOUNTS} is now a link to {}.\n{}.\n\n", common.display(), links::ADVICE)
        };
        if !matches!(self.command, Command::Check { .. }) {
            dir.unify_accounts()?;
            contexts::relink(dir)?;
        }
        let change = match &self.command {
            Command::Check { json } => return check::run(dir, *json),
            Command::Relink => {
                dir.save()?;
                print(&format!("{conversion}The paths in {} are up to date.\n", dir.root().display()));
                return Ok(ExitCode::SUCCESS);
            }
            Command::AddAccount { name, user, storage } => {
                let user = user.clone().unwrap_or_else(|| name.to_lowercase());
                accounts::add_account(dir, name, &user, *storage)?
            }
            Command::RemoveAccount(removal) => accounts::remove_account(dir, &removal.name)?,
            Command::AddUser { name, account, storage } => accounts::add_user(dir, account, name, *storage)?,
            Command::RemoveUser(removal) => accounts::remove_user(dir, &removal.name)?,
            Command::ChangePassword { name, storage } => accounts::change_password(dir, name, *storage)?,
            Command::AddServer { server } => servers::add(dir, server)?,
            Command::RemoveServer(removal) => servers::remove(dir, &removal.name)?,
            Command::RenewCerts { days } => certificates::renew(dir, *days)?,
        };
        let mut warnings = load::verify(dir)?;
        warnings.extend(dir.servers.iter().flat_map(steps::obstacles));
        if let Command::RemoveAccount(removal)
        | Command::RemoveUser(removal)
        | Command::RemoveServer(removal) = &self.command
        {
            confirm(&format!("Remove {} from {}?", removal.name, dir.root().display()), removal.yes)?;
        }
        dir.save()?;
        warnings.iter().for_each(|warning| eprintln!("Warning: {warning}"));
        print(&format!("{conversion}{}\n\n{}", change.summary, steps::all(dir, change.added.as_deref())));
        Ok(ExitCode::SUCCESS)
    }
}
