//! The command-line options of every benchmark that runs beside nats-server.

use std::path::PathBuf;

use crate::servers::Binaries;

/// The two servers, and where they run.
#[derive(Debug, clap::Args)]
pub struct ServerOptions {
    /// The levee binary. Default: the one that cargo builds, next to this program.
    #[arg(long)]
    levee: Option<PathBuf>,
    /// The nats-server binary. Default: the environment's LEVEE_NATS_SERVER, then the PATH.
    #[arg(long)]
    nats_server: Option<PathBuf>,
    /// Where the servers keep their data while they run. Should be on the disk that is to be measured.
    #[arg(long, default_value = ".")]
    pub scratch: PathBuf,
}

impl ServerOptions {
    /// See [`Binaries::find`].
    pub fn binaries(&self) -> anyhow::Result<Binaries> {
        Binaries::find(self.levee.clone(), self.nats_server.clone())
    }
}
