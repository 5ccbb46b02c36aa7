//! Where the object store is, and how the server authenticates to it.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use reqwest::Url;

use crate::{InvalidSettings, Tier};

/// The settings of a [`crate::Tier`]. What is unset here comes from the `AWS_*` environment variables.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Settings {
    /// The bucket or directory.
    pub location: Location,
    /// The URL of an S3-compatible server. Default: Amazon S3.
    pub endpoint: Option<String>,
    /// The bucket's region. Default: `us-east-1`.
    pub region: Option<String>,
    /// The credentials for S3.
    pub credentials: Credentials,
    /// A PEM file of authorities to trust besides the system's.
    pub ca_file: Option<PathBuf>,
    /// The memory for frames that were read, in bytes. Default: 256 MiB.
    pub cache_bytes: u64,
}

impl Settings {
    /// The defaults for a location.
    #[must_use]
    pub fn new(location: Location) -> Self {
        let credentials = Credentials::Environment;
        Self { location, endpoint: None, region: None, credentials, ca_file: None, cache_bytes: 256 << 20 }
    }

    /// Writes, reads, lists and deletes a small object. The error names the step that failed. A store that refuses only the
    /// deletion is usable, and that refusal is returned.
    pub async fn examine(&self) -> Result<Option<String>, String> {
        let tier = Tier::open(self).map_err(|error| error.to_string())?;
        let refusal =
            tier.probe().await.map_err(|(step, error)| format!("can not {step} an object: {error}"))?;
        Ok(refusal.map(|error| format!("can not delete an object: {error}")))
    }

    /// Checks a value for [`Self::endpoint`]. The error does not quote it.
    pub fn check_endpoint(url: &str) -> Result<(), InvalidSettings> {
        parse_endpoint(url).map(drop)
    }
}

pub(crate) fn parse_endpoint(text: &str) -> Result<Url, InvalidSettings> {
    let is_valid = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && [url.password(), url.query(), url.fragment()] == [None; 3]
    };
    Url::parse(text).ok().filter(is_valid).ok_or_else(|| {
        InvalidSettings(
            "the endpoint must be an http:// or https:// URL without a user or a query".to_owned(),
        )
    })
}

/// A parsed `s3://` or `file://` URL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Location {
    /// A prefix in a bucket.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// Without a slash at either end. May be empty.
        prefix: String,
    },
    /// An absolute path.
    Directory(PathBuf),
}

impl FromStr for Location {
    type Err = InvalidSettings;

    /// The error does not quote the URL, which may hold a password by mistake.
    fn from_str(url: &str) -> Result<Self, InvalidSettings> {
        let invalid = |reason: &str| Err(InvalidSettings(reason.to_owned()));
        if let Some(path) = url.strip_prefix("file://") {
            if !path.starts_with('/') {
                return invalid("a file URL needs an absolute path, as in \"file:///mnt/tier\"");
            }
            return Ok(Self::Directory(path.into()));
        }
        let Some(rest) = url.strip_prefix("s3://") else {
            return invalid("it must be \"s3://bucket/prefix\" or \"file:///directory\"");
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = prefix.trim_end_matches('/');
        let is_name = |name: &str| {
            !matches!(name, "" | "." | "..")
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.=".contains(&byte))
        };
        if !is_name(bucket) {
            return invalid(
                "the bucket's name is not valid; the server and the credentials have their own settings",
            );
        }
        if prefix.len() > 512 || !(prefix.is_empty() || prefix.split('/').all(is_name)) {
            return invalid(
                "the prefix may have up to 512 letters, digits and \"-_.=\", with single slashes between",
            );
        }
        Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 { bucket, prefix } => write!(out, "s3://{bucket}/{prefix}"),
            Self::Directory(path) => write!(out, "file://{}", path.display()),
        }
    }
}

/// Where the credentials for S3 come from.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Credentials {
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`.
    Environment,
    /// The configuration.
    Key(AccessKey),
    /// The role of the pod, task or instance. This sends requests to the cloud's token or metadata service, so it is never
    /// the default.
    Instance,
}

/// An access key of S3.
#[derive(Clone, Eq, PartialEq)]
pub struct AccessKey {
    /// Its id.
    pub id: String,
    /// Its secret.
    pub secret: String,
    /// The token of a temporary key.
    pub session_token: Option<String>,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("AccessKey").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_or_refused_without_being_quoted() {
        let s3 = |prefix: &str| Ok(Location::S3 { bucket: "b".into(), prefix: prefix.into() });

        assert_eq!("s3://b".parse(), s3(""));
        assert_eq!("s3://b/x/y/".parse(), s3("x/y"));
        assert_eq!("file:///mnt/a b".parse(), Ok(Location::Directory("/mnt/a b".into())));
        for url in ["", "gs://b", "s3://", "s3://u:hunter2@b/x", "s3://b/x//y", "s3://b/../y", "file://mnt"] {
            assert!(!url.parse::<Location>().unwrap_err().to_string().contains("hunter2"));
        }
    }
}
