//! `levee check`: tests a configuration and this machine before a server's first start. It leaves nothing behind.

mod access;
mod certificate;
mod clock;
mod configuration;
mod disk;
mod encryption;
pub(crate) mod files;
pub(crate) mod handshake;
mod metadata;
pub(crate) mod network;
mod tiering;

use std::process::ExitCode;

use levee_config::{Config, Disk, Flags, Source};
use serde::Serialize;

use crate::config::links;
use crate::exit::{Exit, OrInvalid as _};
use crate::table::{self, print};
use crate::tuning;

/// Test a configuration, its certificates and ports, the file limit, the clock, the disk and the object store before the first start.
///
/// Run it as the server's user. Exits with 3 if a check fails; warnings do not change the exit code. `levee config check` tests
/// the files of `levee init` before they are copied to the servers.
#[derive(Debug, clap::Args)]
pub(crate) struct Check {
    /// The server's configuration file. Without one, the defaults of `levee serve` are tested.
    #[arg(short, long, value_name = "FILE")]
    config: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Other flags of `levee serve`, after `--`.
    #[arg(last = true, value_name = "SERVER FLAGS")]
    flags: Vec<String>,
}

/// Ordered from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Ok,
    /// The server would run, but not as it should in production.
    Warning,
    /// The server would not start, or not keep its promises.
    Failed,
}

/// The result of one check.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) check: &'static str,
    pub(crate) result: Verdict,
    pub(crate) detail: String,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Document {
    result: Verdict,
    checks: Vec<Finding>,
}

impl Verdict {
    pub(crate) fn of(self, check: &'static str, detail: impl Into<String>) -> Finding {
        Finding { check, result: self, detail: detail.into() }
    }

    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Failed => "FAILED",
        }
    }
}

impl Check {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("check", async { self.report().await })
    }

    async fn report(&self) -> anyhow::Result<ExitCode> {
        let file = self.config.iter().map(|path| format!("--config={path}"));
        let flags =
            Flags::parse(file.chain(self.flags.iter().cloned())).map_err(anyhow::Error::new).or_invalid()?;
        if let Some(path) = &self.config {
            Exit::Invalid
                .ensure(!matches!(std::fs::exists(path), Ok(false)), format!("{path} does not exist"))?;
        }
        let checks = Self::findings(&flags).await;
        let result = checks.iter().map(|finding| finding.result).max().unwrap_or(Verdict::Ok);
        if self.json {
            print(&format!("{}\n", serde_json::to_string_pretty(&Document { result, checks })?));
        } else {
            let row = |finding: Finding| {
                [finding.check.to_owned(), finding.result.label().to_owned(), finding.detail]
            };
            print(&table::render(["CHECK", "RESULT", "DETAIL"], checks.into_iter().map(row)));
        }
        Ok(Exit::problem_if(result == Verdict::Failed))
    }

    async fn findings(flags: &Flags) -> Vec<Finding> {
        let config = match crate::protocols::all().load_config(
            Config::levee_defaults(),
            flags,
            &links::Explained(&Disk),
        ) {
            Ok(config) => config,
            // The other checks need the configuration.
            Err(error) => {
                return error
                    .to_string()
                    .lines()
                    .map(|line| Verdict::Failed.of("configuration", line))
                    .collect();
            }
        };
        let mut findings = configuration::check(&config);
        findings.extend(certificate::check(&config));
        findings.extend(network::check(&config));
        findings.push(open_files(&config));
        findings.push(clock::check(&config));
        let refusals =
            config.missing_store_marker().into_iter().chain(levee_node::passed_over_store(&config));
        findings.extend(refusals.map(|cause| Verdict::Failed.of("store", cause)));
        findings.extend(config.jetstream.iter().flat_map(disk::check));
        if let Some(settings) = &config.levee.tiering {
            findings.push(tiering::check(settings).await);
        }
        findings.extend(config.jetstream.iter().flat_map(encryption::check));
        findings.extend(metadata::check(&config));
        findings
    }
}

/// The findings that follow from the files alone, and so hold on any machine.
pub(crate) fn of_files(config: &Config, source: &dyn Source) -> Vec<Finding> {
    let mut findings = configuration::check_settings(config);
    findings.extend(certificate::check_files(config, source));
    findings
}

/// The server raises its soft limit, so this tests the hard one. A systemd unit has its own.
fn open_files(config: &Config) -> Finding {
    const CHECK: &str = "open files";
    let files = tuning::apply(config);
    let mut max_connections = config.max_connections;
    match files.clamp_connections(&mut max_connections) {
        Some(warning) => Verdict::Warning.of(CHECK, warning),
        None => Verdict::Ok.of(CHECK, "the limit is enough for the store and max_connections"),
    }
}
