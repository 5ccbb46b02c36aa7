//! The flags that say how to reach and decrypt backups. The key is never an argument, which other users could see.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _};
use std::num::NonZeroU64;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use levee_backup::{Credentials, Error, Key, Location, Repository, Settings};

const HEADING: &str = "Backup store";
const KEY_VARIABLE: &str = "LEVEE_BACKUP_KEY";
const KEY_BYTES_MAX: usize = 64 << 10;
/// At a lower rate a page would take so long that the server ends the cut.
const BANDWIDTH_MIN: u64 = 128 << 10;

#[derive(Debug, clap::Args)]
pub(super) struct Store {
    /// A file with the key of the backups. Default: the key in the variable LEVEE_BACKUP_KEY.
    #[arg(long, value_name = "FILE", env = "LEVEE_BACKUP_KEY_FILE", help_heading = HEADING)]
    key_file: Option<PathBuf>,
    /// The URL of an S3-compatible server. Default: AWS_ENDPOINT_URL, or Amazon S3. The other AWS_ variables apply too.
    #[arg(long, value_name = "URL", help_heading = HEADING)]
    endpoint: Option<String>,
    /// Use the role of this machine or pod, instead of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, env = "LEVEE_BACKUP_INSTANCE_CREDENTIALS", help_heading = HEADING)]
    instance_credentials: bool,
    /// The most bytes per second to and from the store, such as 20MB.
    #[arg(long, value_name = "SIZE", env = "LEVEE_BACKUP_BANDWIDTH", value_parser = bandwidth, help_heading = HEADING)]
    bandwidth: Option<NonZeroU64>,
    /// Print JSON, and no progress.
    #[arg(long)]
    pub(super) json: bool,
}

impl Store {
    pub(super) async fn open(&self, url: &str) -> anyhow::Result<Repository> {
        let credentials =
            if self.instance_credentials { Credentials::Instance } else { Credentials::Environment };
        let settings =
            Settings { endpoint: self.endpoint.clone(), credentials, ..Settings::new(location(url)?) };
        Ok(Repository::open(&settings, self.key()?, self.bandwidth).await?)
    }

    /// Like [`Self::open`], and creates a directory. Not its parents, whose file system may not be mounted.
    pub(super) async fn create(&self, url: &str) -> anyhow::Result<Repository> {
        if let Location::Directory(path) = location(url)?
            && let Err(error) = fs::DirBuilder::new().mode(0o700).create(&path)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error).with_context(|| format!("create {}", path.display()));
        }
        self.open(url).await
    }

    fn key(&self) -> Result<Key, Error> {
        let Some(path) = &self.key_file else {
            let secret = std::env::var_os(KEY_VARIABLE).ok_or_else(|| {
                Error::Invalid(format!(
                    "backups need a key: make one with `openssl rand -hex 32`, and give it with --key-file or in {KEY_VARIABLE}"
                ))
            })?;
            return Key::new(secret.as_encoded_bytes());
        };
        let mut secret = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(KEY_BYTES_MAX as u64 + 1).read_to_end(&mut secret));
        read.map_err(|error| Error::Invalid(format!("key file {}: {error}", path.display())))?;
        if secret.len() > KEY_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "key file {} has more than {KEY_BYTES_MAX} bytes",
                path.display()
            )));
        }
        Key::new(&secret)
    }
}

fn location(url: &str) -> Result<Location, Error> {
    if url.contains("://") {
        url.parse::<Location>().map_err(|error| Error::Invalid(error.to_string()))
    } else {
        std::path::absolute(url)
            .map(Location::Directory)
            .map_err(|error| Error::Invalid(format!("the URL of the backups: {error}")))
    }
}

fn bandwidth(text: &str) -> Result<NonZeroU64, &'static str> {
    let (number, unit) = text.split_at(text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len()));
    let shift = match unit.to_ascii_lowercase().trim_end_matches("/s") {
        "" | "b" => Some(0),
        "k" | "kb" | "kib" => Some(10),
        "m" | "mb" | "mib" => Some(20),
        "g" | "gb" | "gib" => Some(30),
        _ => None,
    };
    let bytes = shift.and_then(|shift| number.parse::<u64>().ok()?.checked_mul(1 << shift));
    let bytes = bytes.filter(|bytes| *bytes >= BANDWIDTH_MIN).and_then(NonZeroU64::new);
    bytes.ok_or("expected bytes per second of at least 128KB, such as 20MB")
}
