//! Requests to the store through `object_store`, with its errors reduced to ours.

mod directory;
pub(crate) mod files;
mod response;
mod s3;
mod transport;

use std::error::Error as StdError;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::TryStreamExt;
use http::StatusCode;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, PutPayload};

pub use self::response::Retention;
use self::response::{ARCHIVED, Rejection};
pub(crate) use self::s3::Bucket;
use crate::progress::slowest;
use crate::{Error, InvalidSettings, Location, Object, Settings};

/// Whether the caller writes objects with this path, or below it if it ends with a slash.
pub(crate) type IsOwn = fn(&str) -> bool;

/// An object in a listing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Listed {
    /// Its path below the configured URL.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// When it was stored, by the store's clock.
    pub modified: SystemTime,
    /// Whether its storage class allows reads only from a temporary copy, which someone must request first.
    pub is_archived: bool,
}

pub(crate) enum Backend {
    S3(Bucket),
    Directory(PathBuf),
}

impl Backend {
    /// Sends no request, so a server starts while its store is down.
    pub(crate) fn new(settings: &Settings) -> Result<Self, InvalidSettings> {
        Ok(match &settings.location {
            Location::S3 { bucket, prefix } => {
                Self::S3(Bucket::new(bucket, prefix, settings, &|name| std::env::var(name).ok())?)
            }
            Location::Directory(root) => Self::Directory(root.clone()),
        })
    }

    async fn store(&self) -> Result<Arc<dyn ObjectStore>, Error> {
        match self {
            Self::S3(bucket) => Ok(bucket.store()),
            Self::Directory(root) => directory::open(root.clone()).await,
        }
    }

    pub(crate) async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), Error> {
        let (path, payload) = (Path::from(name), PutPayload::from_iter(parts));
        let put = match self {
            Self::S3(bucket) => bucket.put(&path, payload).await,
            Self::Directory(_) => self.store().await?.put(&path, payload).await.map(drop),
        };
        put.map_err(|error| failure(&error))
    }

    pub(crate) async fn read(&self, object: &Object, range: Range<u64>) -> Result<Bytes, Error> {
        let (store, path) = (self.store().await?, Path::from(object.name()));
        let error = match store.get_range(&path, range).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) => self.failure_of(object.name(), error).await,
        };
        if error.is_damage() {
            return Err(error);
        }
        // A range beyond the end of a truncated object has no error of its own.
        let expected = object.layout.bytes();
        Err(match store.head(&path).await {
            Ok(found) if found.size != expected => Error::corrupt(
                object.name(),
                format_args!("it has {} bytes instead of {expected}", found.size),
            ),
            Ok(_) | Err(_) => error,
        })
    }

    /// Reads a whole object. One of more than `bytes_max` is corrupt.
    pub(crate) async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let found = match self.store().await?.get(&Path::from(name)).await {
            Ok(found) => found,
            Err(error) => return Err(self.failure_of(name, error).await),
        };
        if found.meta.size > bytes_max {
            return Err(Error::corrupt(name, format_args!("it has more than {bytes_max} bytes")));
        }
        found.bytes().await.map_err(|error| failure(&error))
    }

    /// Reads the first `bytes` of an object that has at least so many.
    pub(crate) async fn read_start(&self, name: &str, bytes: u64) -> Result<(Bytes, Retention), Error> {
        // No range is valid for an empty object.
        let options = GetOptions::new().with_range((bytes > 0).then_some(0..bytes));
        let found = match self.store().await?.get_opts(&Path::from(name), options).await {
            Ok(found) => found,
            Err(error) => return Err(self.failure_of(name, error).await),
        };
        let retention = found.extensions.get::<Retention>().cloned().unwrap_or_default();
        let start =
            if bytes > 0 { found.bytes().await.map_err(|error| failure(&error))? } else { Bytes::new() };
        Ok((start, retention))
    }

    /// How long a transfer of this size may show no progress. A file system's calls show none.
    pub(crate) fn unseen(&self, bytes: u64) -> Duration {
        match self {
            Self::S3(_) => Duration::ZERO,
            Self::Directory(_) => slowest(bytes),
        }
    }

    /// How long a listing may show no progress.
    pub(crate) const fn list_silence_max(&self) -> Duration {
        match self {
            Self::S3(_) => Duration::from_secs(60),
            Self::Directory(_) => Duration::from_secs(600),
        }
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        let Err(error) = self.store().await?.delete(&Path::from(name)).await else { return Ok(()) };
        match self.failure_of(name, error).await {
            Error::Missing(_) => Ok(()),
            error => Err(error),
        }
    }

    pub(crate) async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let listed = self.store().await?.list_with_delimiter(Some(&Path::from(prefix))).await;
        let directories = listed.map_err(|error| failure(&error))?.common_prefixes;
        Ok(directories.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Lists the caller's own objects below a directory.
    pub(crate) async fn list(&self, prefix: &str, is_own: IsOwn) -> Result<Vec<Listed>, Error> {
        let store = match self {
            Self::S3(bucket) => bucket.store(),
            Self::Directory(root) => return directory::list(root.clone(), prefix.to_owned(), is_own).await,
        };
        let listed = store.list(Some(&Path::from(prefix))).map_ok(|found| Listed {
            name: found.location.into(),
            bytes: found.size,
            modified: found.last_modified.into(),
            is_archived: found.e_tag.as_deref() == Some(ARCHIVED),
        });
        let mut listed: Vec<Listed> = listed.try_collect().await.map_err(|error| failure(&error))?;
        listed.retain(|found| is_own(&found.name));
        Ok(listed)
    }

    /// The failure of a request for one object, which is missing only if the store says so.
    async fn failure_of(&self, name: &str, error: object_store::Error) -> Error {
        let is_missing = match cause::<Rejection>(&error) {
            Some(rejection) if rejection.is_no_such_key() => true,
            // A proxy may have replaced the store's error document, or have no store behind it.
            Some(rejection) if rejection.status == StatusCode::NOT_FOUND => self.is_unlisted(name).await,
            Some(_) => false,
            None => matches!(error, object_store::Error::NotFound { .. }),
        };
        if is_missing { Error::Missing(name.to_owned()) } else { failure(&error) }
    }

    /// Whether the store lists the object's directory, and the object is not in it.
    async fn is_unlisted(&self, name: &str) -> bool {
        let Ok(store) = self.store().await else { return false };
        let directory = Path::from(name.rsplit_once('/').map_or("", |(directory, _)| directory));
        let (listed, path) = (store.list_with_delimiter(Some(&directory)).await, Path::from(name));
        listed.is_ok_and(|listed| listed.objects.iter().all(|found| found.location != path))
    }
}

/// A failure that says nothing about an object.
fn failure(error: &(dyn StdError + 'static)) -> Error {
    if let Some(rejection) = cause::<Rejection>(error) {
        let text = rejection.to_string();
        return if rejection.is_permanent() { Error::Refused(text) } else { Error::Unavailable(text) };
    }
    let mut text = error.to_string();
    // The HTTP client names the cause, such as a refused connection, only at the end of the chain.
    if let Some(last) = chain(error).last().map(ToString::to_string).filter(|last| !text.contains(last)) {
        text = format!("{text}: {last}");
    }
    if cause(error).is_some_and(directory::is_permanent) {
        Error::Refused(text)
    } else if cause(error).is_some_and(directory::is_full) {
        Error::Full(text)
    } else {
        Error::Unavailable(text)
    }
}

/// The first error of this type among an error and its sources.
fn cause<'a, T: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a T> {
    chain(error).find_map(|error| error.downcast_ref())
}

fn chain<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}
