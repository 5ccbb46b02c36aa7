//! Markers: tiny objects whose names say everything. Their requests wait for no transfer, and have metrics of their own.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::{SILENCE_MAX, Tier};
use crate::backend::Backend;
use crate::metrics::Operation;
use crate::{Error, Listed};

/// For an operator who finds one.
const TEXT: &[u8] =
    b"Levee uses the name of this object to tell which cluster may delete objects here. Do not remove it.\n";
const BYTES_MAX: u64 = 1 << 20;

impl Tier {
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
        self.check(directory, |backend, directory| backend.list(directory).boxed()).await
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

/// A server with a copy of the same store may have just replaced the marker.
fn unless_missing(read: Result<Bytes, Error>) -> Result<(), Error> {
    match read {
        Ok(_) | Err(Error::Missing(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
