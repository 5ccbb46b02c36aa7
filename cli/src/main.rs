//! The `levee` binary. Runs a node, starts a small cluster for development, redrives dead letters, guides
//! rolling upgrades, and, under the name `nats-server`, stands in for that server.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod allocator;
mod api_error;
mod apply;
mod audit;
mod backup;
mod certs;
mod check;
mod command_line;
mod config;
#[cfg(feature = "connect")]
mod connect;
mod connection;
mod dev;
mod erase;
mod exit;
mod help;
mod hints;
mod init;
mod lanes;
mod log_file;
mod logging;
mod manual;
mod migrate;
mod option;
mod progress;
mod protocols;
mod rebalance;
mod recover;
mod redrive;
mod reload;
mod reports;
mod rewind;
mod runtime;
mod scrub;
mod serve;
mod server;
mod site;
mod skip;
mod status;
mod store;
mod support;
mod systemd;
mod table;
mod tier;
mod trace;
mod tuning;
mod upgrade;

use std::future::Future;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use futures::future::LocalBoxFuture;
use levee_config::{LEVEE_VERSION, NATS_VERSION};
use levee_protocol::api::code;

use self::exit::Exit;

/// A clustered stream broker that speaks NATS. With nats-server's flags alone, as in `levee -c nats.conf`, it runs one server.
#[derive(Debug, Parser)]
#[command(name = "levee", disable_version_flag = true, arg_required_else_help = true)]
struct Arguments {
    /// Print the version.
    #[arg(short = 'v', short_alias = 'V', long)]
    version: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

// A doc comment on a variant replaces that of its type, including the paragraphs that `--help` and the man page show.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run one server. Takes nats-server's flags: see `levee serve --help`.
    #[command(disable_help_flag = true)]
    Serve {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        flags: Vec<String>,
    },
    Audit(Box<audit::Audit>),
    #[command(subcommand)]
    Backup(Box<backup::Backup>),
    Check(Box<check::Check>),
    Status(Box<status::Status>),
    #[command(subcommand)]
    Server(Box<server::Server>),
    Support(Box<support::Support>),
    /// Create or update streams, consumers, buckets, buses, triggers, event types and hooks from a file.
    Apply(Box<apply::Apply>),
    /// Print the streams, consumers, buckets and gateway resources of an account as a file for `levee apply`.
    Export(Box<apply::Export>),
    /// Write a certificate authority and server certificates for cluster routes and links.
    Certs(Box<certs::Certs>),
    Init(Box<init::Init>),
    Config(Box<config::Config>),
    /// Run connectors for Kafka, Postgres and Redis.
    #[cfg(feature = "connect")]
    Connect(Box<connect::Connect>),
    /// Run three servers, or two linked sites, on this machine until Ctrl-C.
    Dev(dev::Dev),
    Erase(Box<erase::Erase>),
    Lanes(Box<lanes::Lanes>),
    Rebalance(Box<rebalance::Rebalance>),
    Migrate(Box<migrate::Migrate>),
    #[command(subcommand)]
    Option(Box<option::Options>),
    Recover(Box<recover::Recover>),
    Redrive(Box<redrive::Redrive>),
    Rewind(Box<rewind::Rewind>),
    Reload(reload::Reload),
    Scrub(Box<scrub::Scrub>),
    /// Replicate streams between sites and fail over: status, protect, switchover, promote, rejoin.
    #[command(subcommand)]
    Site(Box<site::Site>),
    Skip(Box<skip::Skip>),
    /// Read the store of a stopped server, even a damaged one, without changing it: inspect, verify, export.
    #[command(subcommand)]
    Store(Box<store::Store>),
    #[command(subcommand)]
    Tier(Box<tier::Tier>),
    Trace(Box<trace::Trace>),
    #[command(subcommand)]
    Upgrade(Box<upgrade::Upgrade>),
    Completions(manual::Completions),
    ManPages(manual::ManPages),
    /// Print the version.
    Version,
}

/// Runs a command on this thread and prints its error, if any.
fn run(command: &str, work: impl Future<Output = anyhow::Result<()>>) -> ExitCode {
    run_with_exit_code(command, async { work.await.map(|()| ExitCode::SUCCESS) })
}

/// Like [`run`], for a command whose result is its exit code.
fn run_with_exit_code(command: &str, work: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    block_on(command, Box::pin(work))
}

/// Takes a boxed future, so that the runtime's loop is compiled once and not for each command.
fn block_on(command: &str, work: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.context("can not start").and_then(|runtime| runtime.block_on(work));
    result.unwrap_or_else(|error| fail(command, &error))
}

/// Prints the error that has ended a command, and returns its exit code.
fn fail(command: &str, error: &anyhow::Error) -> ExitCode {
    let text = format!("levee {command}: {}", describe(error));
    eprintln!("{}", logging::with_priority(tracing::Level::ERROR, text));
    Exit::of(error).into()
}

/// An error and its causes on one line. Errors of async-nats already end with their cause, which is not repeated.
fn describe(error: &anyhow::Error) -> String {
    let mut line = error.to_string();
    for cause in error.chain().skip(1) {
        let cause = format!(": {cause}");
        if !line.ends_with(&cause) {
            line.push_str(&cause);
        }
    }
    if api_error::has_code(error, code::NOT_ENABLED_FOR_ACCOUNT) {
        line.push_str(
            "; connect as a user of the account with the streams, or as an operator with --account NAME",
        );
    }
    // Errors quote servers and their clients.
    line.lines().map(table::printable).collect::<Vec<_>>().join("\n")
}

/// An operator who knows nats-server types `levee -js -c nats.conf`, which runs the server.
fn is_flag_of_serve(argument: &str) -> bool {
    argument.starts_with('-') && !["-h", "--help", "-v", "-V", "--version"].contains(&argument)
}

fn main() -> ExitCode {
    if let Some(exit_code) = levee_gateway::run_if_worker() {
        return exit_code;
    }
    exit::at_once(run_command())
}

fn run_command() -> ExitCode {
    let mut arguments = std::env::args();
    let program = arguments.next().unwrap_or_default();
    let program =
        Path::new(&program).file_name().and_then(|name| name.to_str()).unwrap_or("levee").to_owned();
    if program == "nats-server" {
        return serve::run(serve::Name::NatsServer, &program, arguments);
    }
    let words = command_line::with_command_first(std::env::args_os().collect());
    // Before clap, which does not know `-x=v` and one-dash words.
    match words.get(1).and_then(|first| first.to_str()) {
        Some("serve") => {
            return serve::run(serve::Name::Levee, &program, arguments.skip(1));
        }
        // clap does not know the flags of `serve`.
        Some("help") if words.get(2).is_some_and(|topic| topic == "serve") => {
            return serve::run(serve::Name::Levee, &program, std::iter::once("--help".to_owned()));
        }
        Some(first) if is_flag_of_serve(first) => {
            return serve::run(serve::Name::Levee, &program, arguments);
        }
        _ => {}
    }
    let arguments = help::parse(&words);
    if arguments.version {
        return print_version();
    }
    match arguments.command {
        Some(Command::Apply(apply)) => apply.run(),
        Some(Command::Export(export)) => export.run(),
        Some(Command::Backup(backup)) => backup.run(),
        Some(Command::Certs(certs)) => certs.run(),
        Some(Command::Init(init)) => init.run(),
        Some(Command::Config(config)) => config.run(),
        Some(Command::Check(check)) => check.run(),
        Some(Command::Completions(completions)) => completions.run(),
        Some(Command::ManPages(pages)) => pages.run(),
        Some(Command::Server(server)) => server.run(),
        Some(Command::Status(status)) => status.run(),
        Some(Command::Support(support)) => support.run(),
        #[cfg(feature = "connect")]
        Some(Command::Connect(connect)) => connect.run(),
        Some(Command::Dev(dev)) => dev.run(),
        Some(Command::Erase(erase)) => erase.run(),
        Some(Command::Rebalance(rebalance)) => rebalance.run(),
        Some(Command::Migrate(migrate)) => migrate.run(),
        Some(Command::Recover(recover)) => recover.run(),
        Some(Command::Option(options)) => options.run(),
        Some(Command::Redrive(redrive)) => redrive.run(),
        Some(Command::Reload(reload)) => reload.run(&program),
        Some(Command::Scrub(scrub)) => scrub.run(),
        Some(Command::Site(site)) => site.run(),
        Some(Command::Skip(skip)) => skip.run(),
        Some(Command::Store(store)) => store.run(),
        Some(Command::Tier(tier)) => tier.run(),
        Some(Command::Audit(audit)) => audit.run(),
        Some(Command::Lanes(lanes)) => lanes.run(),
        Some(Command::Rewind(rewind)) => rewind.run(),
        Some(Command::Trace(trace)) => trace.run(),
        Some(Command::Upgrade(upgrade)) => upgrade.run(),
        Some(Command::Serve { flags }) => serve::run(serve::Name::Levee, &program, flags.into_iter()),
        Some(Command::Version) => print_version(),
        None => ExitCode::SUCCESS,
    }
}

fn print_version() -> ExitCode {
    println!("levee {LEVEE_VERSION} (speaks NATS as nats-server {NATS_VERSION})");
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_alone_are_for_the_server() {
        for flag in ["-js", "-c", "-c=nats.conf", "--config", "-p", "-t", "-DV", "--signal=reload"] {
            assert!(is_flag_of_serve(flag), "{flag}");
        }
        for word in ["-h", "--help", "-v", "--version", "dev", "help"] {
            assert!(!is_flag_of_serve(word), "{word}");
        }
    }
}
