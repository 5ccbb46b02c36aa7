//! `levee store`: inspects, verifies and exports the store of a stopped server. The reading is in
//! [`levee_offline`].

mod key;
mod report;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use levee_offline::{self as offline, Access, Export, Selection, Task};

use self::key::KeySource;
use crate::exit::{Exit, OrInvalid as _};
use crate::progress::{Progress, Unit, Visibility};
use crate::table;

/// The subcommands of `levee store`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Each command exits with 3 if it finds damage.")]
pub(crate) enum Store {
    /// List the server, its streams and their consumers.
    Inspect(Source),
    /// Read every file and message, and name what is corrupt.
    Verify(Source),
    /// Write each stream as a directory that `nats backup restore stream` takes.
    Export {
        #[command(flatten)]
        source: Source,
        /// The directory to create. Streams go to OUTPUT/ACCOUNT/STREAM.
        output: PathBuf,
        /// Leave out the log entries that the server did not know to be committed. This can lose acknowledged messages.
        #[arg(long)]
        committed_only: bool,
        /// Leave out the consumers.
        #[arg(long)]
        no_consumers: bool,
    },
}

/// The store, and the part of it to read.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The server's `store_dir`, the `jetstream` directory in it, or a store that was set aside.
    dir: PathBuf,
    /// Only the streams of this account. May be repeated.
    #[arg(long, value_name = "NAME")]
    account: Vec<String>,
    /// Only this stream. May be repeated.
    #[arg(long, value_name = "NAME")]
    stream: Vec<String>,
    /// Print the report as JSON, and no progress.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    key: KeySource,
}

impl Store {
    pub(crate) fn run(self) -> ExitCode {
        let (source, task, label) = match self {
            Self::Inspect(source) => (source, Task::Inspect, "Reading"),
            Self::Verify(source) => (source, Task::Verify, "Verifying"),
            Self::Export { source, output, committed_only, no_consumers } => {
                (source, Task::Export(Export { output, committed_only, no_consumers }), "Exporting")
            }
        };
        match source.read(&task, label) {
            Ok(report) => Exit::problem_if(report.damaged),
            Err(error) => crate::fail("store", &error),
        }
    }
}

impl Source {
    fn read(self, task: &Task, label: &str) -> anyhow::Result<offline::Report> {
        let (encryption, tiering) = self.key.read().or_invalid()?;
        let access = Access { encryption: encryption.as_ref(), tiering: tiering.as_ref() };
        let progress = Progress::new(label, Unit::Bytes, 0, Visibility::silent_if(self.json));
        let selection = Selection { accounts: self.account, streams: self.stream };
        let result = offline::run(&self.dir, access, task, &selection, &mut |position| {
            progress.set_detail(table::printable(position.what));
            progress.set(position.done, position.total);
        });
        progress.finish();
        let report = result?;
        table::print(&match task {
            _ if self.json => serde_json::to_string_pretty(&report)? + "\n",
            Task::Inspect => report::inspected(&report),
            Task::Verify => report::verified(&report),
            Task::Export(export) => report::exported(&report, export),
        });
        Ok(report)
    }
}
