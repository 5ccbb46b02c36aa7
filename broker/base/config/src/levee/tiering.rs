//! The `levee.tiering` block: the object store of tiered streams.

use std::time::Duration;

use levee_tier::{AccessKey, Credentials, Location, Settings};

use super::Levee;
use crate::Config;
use crate::grammar::{Entry, Problem};
use crate::options::{
    Read, all_or_problems, block_of, boolean, credential, duration, each, other, storage_size, text,
};

/// A smaller cache would have no room for read-ahead.
const CACHE_BYTES_MIN: u64 = 16_000_000;

#[derive(Default)]
struct Draft {
    location: Option<Location>,
    endpoint: Option<String>,
    region: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    session_token: Option<String>,
    instance_credentials: bool,
    ca_file: Option<String>,
    cache_bytes: Option<u64>,
}

pub(super) fn read(config: &mut Config, entry: &Entry, levee: &mut Levee) -> Result<(), Vec<Problem>> {
    let mut draft = Draft::default();
    all_or_problems(each(block_of(entry, "levee.tiering")?, |entry, key| {
        let done = match key {
            "url" => location(entry).map(|location| draft.location = Some(location)),
            "endpoint" => endpoint(entry).map(|url| draft.endpoint = Some(url)),
            "region" => credential(entry).map(|region| draft.region = Some(region)),
            "access_key_id" => credential(entry).map(|id| draft.access_key_id = Some(id)),
            "secret_access_key" => credential(entry).map(|secret| draft.secret_access_key = Some(secret)),
            "session_token" => credential(entry).map(|token| draft.session_token = Some(token)),
            "instance_credentials" => boolean(entry).map(|on| draft.instance_credentials = on),
            "ca_file" => text(entry).map(|path| draft.ca_file = Some(path)),
            "cache_size" => cache_bytes(entry).map(|bytes| draft.cache_bytes = Some(bytes)),
            "grace_period" => grace_period(config, entry).map(|period| levee.tier_grace_period = period),
            _ => other(config, entry, key, &[], &[], "levee.tiering."),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let settings = draft.finish().map_err(|reason| vec![entry.problem(format!("levee.tiering {reason}"))])?;
    levee.tiering = Some(settings);
    Ok(())
}

impl Draft {
    fn finish(self) -> Result<Settings, &'static str> {
        let location = self.location.ok_or("needs a url, such as \"s3://bucket/prefix\"")?;
        let credentials = match (self.access_key_id, self.secret_access_key, self.session_token) {
            (None, None, None) if self.instance_credentials => Credentials::Instance,
            (None, None, None) => Credentials::Environment,
            _ if self.instance_credentials => return Err("has both an access key and instance_credentials"),
            (Some(id), Some(secret), session_token) => {
                Credentials::Key(AccessKey { id, secret, session_token })
            }
            _ => return Err("needs both access_key_id and secret_access_key"),
        };
        let defaults = Settings::new(location.clone());
        let mut settings = Settings {
            location,
            endpoint: self.endpoint,
            region: self.region,
            credentials,
            ca_file: self.ca_file.map(Into::into),
            cache_bytes: defaults.cache_bytes,
        };
        if matches!(settings.location, Location::Directory(_)) && settings != defaults {
            return Err("has settings for S3, but a file:// url");
        }
        settings.cache_bytes = self.cache_bytes.unwrap_or(defaults.cache_bytes);
        Ok(settings)
    }
}

fn location(entry: &Entry) -> Read<Location> {
    text(entry)?.parse().map_err(|reason| entry.problem(format!("levee.tiering.url: {reason}")))
}

fn endpoint(entry: &Entry) -> Read<String> {
    let url = text(entry)?;
    Settings::check_endpoint(&url).map_err(|reason| entry.problem(format!("levee.tiering: {reason}")))?;
    Ok(url)
}

fn cache_bytes(entry: &Entry) -> Read<u64> {
    let bytes = storage_size(entry)?.filter(|bytes| *bytes >= CACHE_BYTES_MIN);
    bytes.ok_or_else(|| entry.problem("levee.tiering.cache_size must be at least 16MB"))
}

/// Below the minimum, a server could delete an object before the server with a copy of its store has checked once.
fn grace_period(config: &mut Config, entry: &Entry) -> Read<Duration> {
    let period = duration(&mut config.warnings, entry, "grace_period")?;
    if !(Duration::from_millis(500)..=Duration::from_secs(30 * 24 * 3600)).contains(&period) {
        return Err(entry.problem("levee.tiering.grace_period must be between 500ms and 720h"));
    }
    Ok(period)
}
