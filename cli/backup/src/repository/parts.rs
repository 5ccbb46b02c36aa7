//! Stores parts, and knows which of them exist and can be read.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message;

use super::{CONCURRENT_REQUESTS, Repository, retry};
use crate::error::usable;
use crate::format::{PARTS, Part};
use crate::key::random_name;
use crate::{Error, compute};

/// A part that was listed or stored.
#[derive(Clone, Copy)]
pub(super) struct Known {
    bytes: u64,
    /// By the store's clock. `None` if it was stored through this handle.
    modified: Option<SystemTime>,
    is_archived: bool,
}

impl Repository {
    /// Learns which parts exist. The other methods of this file depend on that.
    pub(crate) async fn list_parts(&self) -> Result<(), Error> {
        let listed = self.objects(PARTS).await?.into_iter().map(|found| {
            (
                found.name,
                Known { bytes: found.bytes, modified: Some(found.modified), is_archived: found.is_archived },
            )
        });
        *self.known.lock() = listed.collect();
        Ok(())
    }

    pub(crate) fn has_archived_parts(&self) -> bool {
        self.known.lock().values().any(|known| known.is_archived)
    }

    /// Fails unless the listing has this part with its size. Returns whether it is archived.
    fn find(&self, part: &Part) -> Result<bool, Error> {
        let path = part.path();
        let known = self.known.lock().get(&path).copied();
        match known {
            Some(known) if known.bytes == part.bytes => Ok(known.is_archived),
            Some(Known { bytes, .. }) => {
                Err(Error::damaged(&path, format_args!("has {bytes} bytes instead of {}", part.bytes)))
            }
            None => Err(Error::damaged(&path, "is missing")),
        }
    }

    /// Fails unless the listing has each of these parts with its size, and outside the archive. It sends no request.
    pub(crate) fn check_listed<'a>(&self, mut parts: impl Iterator<Item = &'a Part>) -> Result<(), Error> {
        parts.try_for_each(|part| {
            if self.find(part)? {
                return Err(Error::Withheld {
                    name: part.path(),
                    reason: "the bucket has archived it".to_owned(),
                });
            }
            Ok(())
        })
    }

    /// Like [`Self::check_listed`], but accepts an archived part of which the store has made a temporary copy.
    pub(crate) async fn check_readable<'a>(
        &self,
        parts: impl Iterator<Item = &'a Part>,
    ) -> Result<(), Error> {
        let mut archived = Vec::new();
        for part in parts {
            archived.extend(self.find(part)?.then_some(part));
        }
        self.probe_all(archived).await
    }

    /// Fails unless the store returns the first bytes of each part.
    pub(crate) async fn probe_all(&self, parts: Vec<&Part>) -> Result<(), Error> {
        let probes = futures::stream::iter(parts)
            .map(async |part| self.probe(&part.path(), part.bytes).await.map(drop));
        probes.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }

    /// When an earlier command stored a part. `None` for any other.
    pub(crate) fn stored_at(&self, part: &Part) -> Option<SystemTime> {
        self.known.lock().get(&part.path())?.modified
    }

    /// Whether a part was listed or stored, and is not distrusted since.
    pub(crate) fn is_known(&self, path: &str) -> bool {
        self.known.lock().contains_key(path)
    }

    /// Makes [`Self::put_shared`] store a part again, because it may be damaged.
    pub(crate) fn distrust(&self, path: &str) {
        self.known.lock().remove(path);
    }

    /// The same for all parts.
    pub(crate) fn distrust_all(&self) {
        self.known.lock().clear();
    }

    /// Stores a part under a new name.
    pub(crate) async fn put(&self, content: impl Message + 'static) -> Result<Part, Error> {
        self.put_as(self.key.sign(&random_name()), move || content.encode_to_vec()).await
    }

    /// Stores a part, unless one with the same content exists and can be read.
    pub(crate) async fn put_shared(&self, content: &impl Message) -> Result<Part, Error> {
        let content = content.encode_to_vec();
        let part = Part { name: self.key.sign(&self.key.name_of("part", &content)), bytes: 0 };
        let path = part.path();
        let known = self.known.lock().get(&path).copied();
        // A part that was cut short has another size.
        if let Some(Known { bytes, modified, is_archived: false }) = known
            && bytes == self.key.seal(&path, &content)?.len() as u64
            && (modified.is_none() || usable(self.probe(&path, bytes).await)?.is_some())
        {
            return Ok(Part { bytes, ..part });
        }
        self.put_as(part.name, move || content).await
    }

    async fn put_as(
        &self,
        name: String,
        content: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) -> Result<Part, Error> {
        let part = Part { name, bytes: 0 };
        let (key, path, sealed_path) = (self.key.clone(), part.path(), part.path());
        let object = compute(move || key.seal(&sealed_path, &content())).await?;
        let bytes = object.len() as u64;
        self.throttle.wait(bytes).await;
        retry(|| self.files.put(&path, object.clone())).await?;
        self.uploaded.fetch_add(bytes, Ordering::Relaxed);
        self.known.lock().insert(path, Known { bytes, modified: None, is_archived: false });
        Ok(Part { bytes, ..part })
    }
}
