//! Markers: tiny objects whose names say everything. Their requests wait for no transfer, and have metrics of their own.
//!
//! They also tell a loss from an outage. A wrong bucket, an empty mount point or a proxy's error page makes every object look
//! missing or corrupt, and the markers too (broker/design/tiering.md).

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{SILENCE_MAX, Shared, Tier};
use crate::backend::Backend;
use crate::metrics::Operation;
use crate::{Error, Listed, Object};

/// For an operator who finds one.
const TEXT: &[u8] =
    b"Levee uses the name of this object to tell which cluster may delete objects here. Do not remove it.\n";
const BYTES_MAX: u64 = 1 << 20;
/// A marker can be replaced while it is being listed or read.
const PROOF_ATTEMPTS: usize = 3;

/// The markers that show whether the store works.
#[derive(Default)]
pub(super) struct Witness {
    /// `None` in a program that writes none.
    directory: Mutex<Option<String>>,
    /// When the latest proof began, and its result. Held during a proof, so that those who wait share the next one.
    latest: tokio::sync::Mutex<Option<(Instant, Result<(), Error>)>>,
}

impl Witness {
    pub(super) fn is_expected(&self) -> bool {
        self.directory.lock().is_some()
    }
}

impl Tier {
    /// From now on, a read finds an object missing or corrupt only if a marker in this directory is readable afterwards.
    pub fn expect_markers(&self, directory: &str) {
        *self.shared.witness.directory.lock() = Some(directory.to_owned());
    }

    /// Fails unless the store lists and returns one of the expected markers, in requests that begin after this call.
    pub async fn prove_working(&self) -> Result<(), Error> {
        let shared = Arc::clone(&self.shared);
        self.run(async move { shared.prove_working().await }).await
    }

    /// Fails unless the store with the expected markers has this object. A wrong bucket or an empty mount point accepts
    /// uploads too.
    pub async fn confirm_upload(&self, object: Object) -> Result<(), Error> {
        let shared = Arc::clone(&self.shared);
        self.run(async move {
            // In this order, so that a wrong store which the right one replaces in between fails the read.
            shared.prove_working().await?;
            let read = shared.backend.read(&object, 0..1).map(|read| match read {
                Err(error) if error.is_damage() => Err(Error::Unavailable(format!(
                    "it does not return {}, which it has just accepted",
                    object.name()
                ))),
                read => read.map(drop),
            });
            shared.request(Operation::Check, SILENCE_MAX, read).await
        })
        .await
    }

    /// Writes a marker. After an error it may still appear.
    pub async fn put_marker(&self, name: &str) -> Result<(), Error> {
        self.check(name, |backend, name| backend.put(name, vec![Bytes::from_static(TEXT)]).boxed()).await
    }

    /// Reads a marker, which shows that the credentials allow reads.
    pub async fn read_marker(&self, name: &str) -> Result<(), Error> {
        self.check(name, |backend, name| backend.get(name, BYTES_MAX).map(unless_missing).boxed()).await
    }

    /// Lists a directory of markers.
    pub async fn list_markers(&self, directory: &str) -> Result<Vec<Listed>, Error> {
        self.check(directory, |backend, directory| backend.list(directory, |_| true).boxed()).await
    }

    /// Deletes a marker. A missing one is no error.
    pub async fn delete_marker(&self, name: &str) -> Result<(), Error> {
        self.check(name, |backend, name| backend.delete(name).boxed()).await
    }

    async fn check<T: Send + 'static>(
        &self,
        name: &str,
        request: for<'a> fn(&'a Backend, &'a str) -> BoxFuture<'a, Result<T, Error>>,
    ) -> Result<T, Error> {
        let (shared, name) = (Arc::clone(&self.shared), name.to_owned());
        self.run(async move {
            shared.request(Operation::Check, SILENCE_MAX, request(&shared.backend, &name)).await
        })
        .await
    }
}

impl Shared {
    pub(super) async fn prove_working(&self) -> Result<(), Error> {
        let asked = Instant::now();
        let mut latest = self.witness.latest.lock().await;
        if let Some((_, proof)) = latest.as_ref().filter(|(began, _)| *began > asked) {
            return proof.clone();
        }
        let began = Instant::now();
        let proof = self.request(Operation::Check, SILENCE_MAX, self.read_any_marker()).await;
        *latest = Some((began, proof.clone()));
        proof
    }

    async fn read_any_marker(&self) -> Result<(), Error> {
        let directory = self.witness.directory.lock().clone();
        let directory =
            directory.ok_or_else(|| Error::Unavailable("this server has not checked it yet".to_owned()))?;
        for _ in 0..PROOF_ATTEMPTS {
            let listed = self.backend.list(&directory, |_| true).await?;
            let markers = listed.into_iter().filter(|found| found.bytes == TEXT.len() as u64);
            let Some(newest) = markers.max_by_key(|marker| marker.modified) else { continue };
            match self.backend.get(&newest.name, BYTES_MAX).await {
                Ok(text) if text == TEXT => return Ok(()),
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Err(Error::Unavailable(format!(
            "it does not return the servers' claims in {directory} either, so it may be the wrong one"
        )))
    }
}

/// A server with a copy of the same store may have just replaced the marker.
fn unless_missing(read: Result<Bytes, Error>) -> Result<(), Error> {
    match read {
        Ok(_) | Err(Error::Missing(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
