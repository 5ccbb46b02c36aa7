//! Whole objects under names that the caller chooses, for backups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::ObjectStore;

use super::{Backend, Bucket, IsOwn, Listed, Retention};
use crate::progress::unless_stalled;
use crate::{Error, InvalidSettings, Settings};

/// A request fails after this long without progress.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A read from a directory gets the time for at most this many bytes, however many it may return.
const UNSEEN_BYTES_MAX: u64 = 16 << 20;

/// A bucket or directory, without the tier's object format, cache and threads. Requests run on the caller's runtime.
pub struct Files {
    backend: Backend,
    is_own: IsOwn,
}

impl Files {
    /// Checks the settings. It sends no request.
    pub fn open(settings: &Settings) -> Result<Self, InvalidSettings> {
        Backend::new(settings).map(|backend| Self { backend, is_own: |_| true })
    }

    /// Uses `store` in place of a bucket.
    #[must_use]
    pub fn with_store(store: Arc<dyn ObjectStore>) -> Self {
        Self { backend: Backend::S3(Bucket::of(store)), is_own: |_| true }
    }

    /// Makes listings ignore all paths but those that `is_own` accepts. That of a directory ends with a slash.
    #[must_use]
    pub fn restricted_to(self, is_own: fn(&str) -> bool) -> Self {
        Self { is_own, ..self }
    }

    /// Stores an object durably, in place of any other of its name. A reader sees one of them whole.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        unless_stalled(
            SILENCE_MAX + self.backend.unseen(bytes.len() as u64),
            self.backend.put(name, vec![bytes]),
        )
        .await
    }

    /// Reads an object. One of more than `bytes_max` is corrupt.
    pub async fn get(&self, name: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let unseen = self.backend.unseen(bytes_max.min(UNSEEN_BYTES_MAX));
        unless_stalled(SILENCE_MAX + unseen, self.backend.get(name, bytes_max)).await
    }

    /// Reads the first `bytes` of an object that has at least so many. Only a read shows that the store returns an object: it
    /// also lists those that are archived or denied, and answers a `HEAD` for archived ones.
    pub async fn get_start(&self, name: &str, bytes: u64) -> Result<(Bytes, Retention), Error> {
        unless_stalled(SILENCE_MAX, self.backend.read_start(name, bytes)).await
    }

    /// Whether the store has accepted an upload only with a checksum, as a bucket with Object Lock does.
    #[must_use]
    pub fn wants_checksums(&self) -> bool {
        matches!(&self.backend, Backend::S3(bucket) if bucket.wants_checksums())
    }

    /// Deletes an object. A missing one is no error.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        unless_stalled(SILENCE_MAX, self.backend.delete(name)).await
    }

    /// Lists the objects below a directory, at any depth and in no order.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        unless_stalled(self.backend.list_silence_max(), self.backend.list(prefix, self.is_own)).await
    }
}
