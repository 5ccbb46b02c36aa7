//! Requests to the store through `object_store`, with its errors reduced to ours.

mod directory;
pub(crate) mod files;
mod s3;
mod transport;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use crate::progress::slowest;
use crate::{Error, InvalidSettings, Location, Object, Settings};

/// An object in a listing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Listed {
    /// Its path below the configured URL.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// When it was stored, by the store's clock.
    pub modified: SystemTime,
}

pub(crate) enum Backend {
    S3(Arc<dyn ObjectStore>),
    Directory(PathBuf),
}

impl Backend {
    /// Sends no request, so a server starts while its store is down.
    pub(crate) fn new(settings: &Settings) -> Result<Self, InvalidSettings> {
        Ok(match &settings.location {
            Location::S3 { bucket, prefix } => {
                Self::S3(s3::client(bucket, prefix, settings, &|name| std::env::var(name).ok())?)
            }
            Location::Directory(root) => Self::Directory(root.clone()),
        })
    }

    async fn store(&self) -> Result<Arc<dyn ObjectStore>, Error> {
        match self {
            Self::S3(store) => Ok(Arc::clone(store)),
            Self::Directory(root) => directory::open(root.clone()).await,
        }
    }

    pub(crate) async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<(), Error> {
        let put = self.store().await?.put(&Path::from(name), PutPayload::from_iter(parts)).await;
        put.map(drop).map_err(unavailable)
    }

    pub(crate) async fn read(&self, object: &Object, range: Range<u64>) -> Result<Bytes, Error> {
        let (store, path) = (self.store().await?, Path::from(object.name()));
        let error = match store.get_range(&path, range).await {
            Ok(bytes) => return Ok(bytes),
            Err(error) if is_missing(&error) => return Err(Error::Missing(object.name().to_owned())),
            Err(error) => error,
        };
        // A range beyond the end of a truncated object has no error of its own.
        let expected = object.layout.bytes();
        Err(match store.head(&path).await {
            Ok(found) if found.size != expected => Error::corrupt(
                object.name(),
                format_args!("it has {} bytes instead of {expected}", found.size),
            ),
            Ok(_) | Err(_) => unavailable(error),
        })
    }

    /// Reads a whole object. One of more than `bytes_max` is corrupt.
    pub(crate) async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let failed =
            |error| if is_missing(&error) { Error::Missing(name.to_owned()) } else { unavailable(error) };
        let found = self.store().await?.get(&Path::from(name)).await.map_err(failed)?;
        if found.meta.size > bytes_max {
            return Err(Error::corrupt(name, format_args!("it has more than {bytes_max} bytes")));
        }
        found.bytes().await.map_err(failed)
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
        match self.store().await?.delete(&Path::from(name)).await {
            Err(error) if !is_missing(&error) => Err(unavailable(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub(crate) async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let listed = self.store().await?.list_with_delimiter(Some(&Path::from(prefix))).await;
        let directories = listed.map_err(unavailable)?.common_prefixes;
        Ok(directories.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let store = self.store().await?;
        if let Self::Directory(root) = self {
            directory::remove_abandoned_uploads(root.join(prefix)).await;
        }
        let listed = store.list(Some(&Path::from(prefix))).map_ok(|found| Listed {
            name: found.location.into(),
            bytes: found.size,
            modified: found.last_modified.into(),
        });
        listed.try_collect().await.map_err(unavailable)
    }
}

/// S3 also responds with 404 if the whole bucket is missing, which is more likely a wrong setting than lost data.
fn is_missing(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && !error.to_string().contains("NoSuchBucket")
}

fn unavailable(error: object_store::Error) -> Error {
    let mut text = s3::without_response_body(&error.to_string());
    // The HTTP client names the cause, such as a refused connection, only at the end of the chain.
    let chain = std::iter::successors(std::error::Error::source(&error), |error| error.source());
    if let Some(cause) = chain.last().map(|cause| s3::without_response_body(&cause.to_string()))
        && !text.contains(&cause)
    {
        text = format!("{text}: {cause}");
    }
    Error::Unavailable(text)
}
