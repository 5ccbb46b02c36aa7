//! `levee support`: writes a diagnostics bundle. It has no messages, and its secrets are masked.
//!
//! A source that fails is recorded in the manifest and skipped, because bundles are made when things are broken.

mod bundle;
mod configuration;
mod logs;
mod mask;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use levee_config::{LEVEE_VERSION, memory_total};
use levee_protocol::api::call;
use levee_runtime::clock::Clock;
use serde_json::{Value, json};

use self::bundle::Bundle;
use self::mask::Mask;
use crate::connection::Connection;
use crate::exit::{Exit, OrInvalid as _};
use crate::reports::discover;
use crate::status::{self, ALL_ACCOUNTS};
use crate::table::{count, print, printable};

/// Write a diagnostics bundle with secrets masked.
///
/// It has the reports of all servers, and on request this machine's configuration and log. It has no messages, but it does
/// have names, subjects and addresses. With accounts configured, connect as a user of the system account.
///
/// Exits with 3 if it has written the bundle, but had to skip a part.
#[derive(Debug, clap::Args)]
pub(crate) struct Support {
    /// The file to write, which must not exist. [default: levee-support-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Add this configuration with its included files, and the end of the log file that it names.
    #[arg(short, long, value_name = "FILE")]
    config: Option<String>,
    /// Add the end of this log file. Repeatable.
    #[arg(long = "log", value_name = "FILE")]
    logs: Vec<PathBuf>,
    /// Add the end of this systemd unit's journal.
    #[arg(long, value_name = "UNIT")]
    journal: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Support {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("support", self.support())
    }

    async fn support(&self) -> anyhow::Result<ExitCode> {
        let now = Clock::system().now();
        let stamp: String = now.to_string().chars().filter(char::is_ascii_digit).take(14).collect();
        let name = format!("levee-support-{stamp}");
        let path = self.output.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
        ensure!(!path.exists(), "{} exists", path.display());

        let mut mask = Mask::default();
        self.connection.secrets().iter().for_each(|secret| mask.learn(secret));
        let configuration = self
            .config
            .as_deref()
            .map(|path| configuration::read(path, &mut mask))
            .transpose()
            .or_invalid()?;
        let mut bundle = Bundle::new(mask);
        let mut log_files = self.logs.clone();
        if let Some(configuration) = configuration {
            bundle.add_json("configuration.json", configuration.document);
            log_files.extend(configuration.log_file.filter(|file| !self.logs.contains(file)));
        }
        for (number, file) in (1..).zip(&log_files) {
            let name = bundle::file_name(number, &file.file_name().unwrap_or_default().to_string_lossy());
            bundle.add_text(&format!("logs/{name}"), logs::of_file(file));
        }
        if let Some(unit) = &self.journal {
            bundle.add_text("logs/journal", logs::of_unit(unit));
        }
        if let Err(error) = self.add_cluster(&mut bundle).await {
            if bundle.is_empty() {
                return Err(
                    error.context("nothing to collect; --config, --log and --journal work without a server")
                );
            }
            bundle.skip("servers", &error);
        }

        let manifest = json!({"created": now, "levee_version": LEVEE_VERSION, "machine": machine()});
        let contents =
            bundle.write(&path, &name, manifest).with_context(|| format!("write {}", path.display()))?;
        if self.json {
            let outcome =
                json!({"path": path.to_string_lossy(), "files": contents.files, "skipped": contents.skipped});
            print(&format!("{outcome:#}\n"));
        } else {
            for skipped in &contents.skipped {
                eprintln!("skipped {}", printable(skipped));
            }
            let files = count(contents.files.len() as u64, "file");
            print(&format!("Wrote {} with {files}. Look through it before you share it.\n", path.display()));
        }
        Ok(Exit::problem_if(!contents.skipped.is_empty()))
    }

    async fn add_cluster(&self, bundle: &mut Bundle) -> anyhow::Result<()> {
        let client = self.connection.client("levee support").await?;
        let servers = discover(&client, self.connection.timeout()).await?;
        bundle.add_json("status.json", Ok(json!(status::summarize(&client, &servers).await)));
        for (number, server) in (1..).zip(&servers) {
            if !self.json {
                eprintln!("collecting the reports of {}", printable(&server.name));
            }
            let dir = format!("servers/{}", bundle::file_name(number, &server.name));
            bundle.add_json(&format!("{dir}/varz.json"), Ok(server.varz_json.clone()));
            let wanted = reports();
            let responses =
                join_all(wanted.iter().map(|(kind, options)| server.report(&client, kind, options)));
            for ((kind, _), report) in wanted.iter().zip(responses.await) {
                bundle.add_json(&format!("{dir}/{}.json", kind.to_ascii_lowercase()), report);
            }
        }
        let (upgrade, scrub) = tokio::join!(
            client.call(call::upgrade_status().untyped()),
            client.call(call::scrub_status().untyped())
        );
        bundle.add_json("upgrade.json", upgrade.map_err(Into::into));
        bundle.add_json("scrub.json", scrub.map_err(Into::into));
        Ok(())
    }
}

/// The reports to request from each server, with their options.
fn reports() -> [(&'static str, Value); 10] {
    let jsz = json!({"accounts": true, "streams": true, "consumer": true, "config": true, "raft": true, "limit": ALL_ACCOUNTS});
    [
        ("HEALTHZ", json!({"details": true})),
        ("JSZ", jsz),
        ("RAFTZ", json!({})),
        // One page, with the clients that are furthest behind.
        ("CONNZ", json!({"sort": "pending"})),
        ("ROUTEZ", json!({})),
        ("LEAFZ", json!({})),
        ("GATEWAYZ", json!({})),
        ("SUBSZ", json!({})),
        ("ACCOUNTZ", json!({})),
        ("IPQUEUESZ", json!({"all": true})),
    ]
}

/// The machine on which the bundle is made.
fn machine() -> Value {
    let system = rustix::system::uname();
    json!({
        "host": system.nodename().to_string_lossy(),
        "kernel": system.release().to_string_lossy(),
        "architecture": system.machine().to_string_lossy(),
        "cpus": std::thread::available_parallelism().map_or(0, usize::from),
        "memory": memory_total(),
    })
}
