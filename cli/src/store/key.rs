//! The key of an encrypted store. It is never an argument, which other users of the machine could see.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use levee_config::levee::Tiering;
use levee_config::{Config, Disk, Encryption, Flags};

const VARIABLE: &str = "LEVEE_STORE_KEY";
const FILE_BYTES_MAX: usize = 64 << 10;

/// Where the key comes from.
#[derive(Debug, clap::Args)]
pub(super) struct KeySource {
    /// The server's configuration file, for the key of an encrypted store and the object store of tiered streams.
    #[arg(short, long, value_name = "FILE", conflicts_with = "key_file")]
    config: Option<String>,
    /// A file that holds the key of an encrypted store. Default: the environment variable LEVEE_STORE_KEY.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl KeySource {
    /// Also returns the settings of the object store, if they come with the key.
    pub(super) fn read(&self) -> anyhow::Result<(Option<Encryption>, Option<Tiering>)> {
        if let Some(path) = &self.config {
            let flags = Flags::parse([format!("--config={path}")])?;
            let config = crate::protocols::all().load_config(Config::levee_defaults(), &flags, &Disk)?;
            return Ok((config.jetstream.and_then(|jetstream| jetstream.encryption), config.levee.tiering));
        }
        let key = match &self.key_file {
            Some(path) => Some(read_file(path).with_context(|| format!("key file {}", path.display()))?),
            None => std::env::var(VARIABLE).ok().filter(|key| !key.is_empty()),
        };
        Ok((key.map(Encryption::new), None))
    }
}

/// The line end that editors add is not part of the key.
fn read_file(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_string(&mut text)?;
    ensure!(text.len() <= FILE_BYTES_MAX, "it has more than {FILE_BYTES_MAX} bytes");
    let key = text.trim_end_matches(['\r', '\n']);
    ensure!(!key.is_empty(), "it is empty");
    Ok(key.to_owned())
}
