//! A node's handle on the object store.
//!
//! Requests run on a small runtime of their own. Encryption, TLS, request signing and a hung mount therefore never occupy a
//! thread that serves clients, and synchronous code can start a fetch.

mod markers;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ::metrics::{Counter, counter};
use futures::{StreamExt, TryStreamExt};
use levee_protocol::record::{Block, BlockBuilder};
use levee_protocol::time::Timestamp;
use object_store::ObjectStore;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use self::markers::Witness;
use crate::backend::{Backend, Bucket};
use crate::cache::{Cache, Slot};
use crate::format::{Blocks, random};
use crate::metrics::{self, Operation};
use crate::progress::unless_stalled;
use crate::window::{Permit, Window};
use crate::{
    Error, Fetch, Hit, InvalidSettings, Listed, Location, Object, ObjectBuilder, ObjectLayout, Settings,
};

const WORKERS_MAX: usize = 4;
/// The most concurrent reads and uploads, on a fast link. Further ones wait, and further read-ahead is dropped.
const READS_MAX: usize = 64;
const UPLOADS_MAX: usize = 8;
/// Concurrent deletions and listings. Further ones wait.
const UPKEEP_MAX: usize = 8;
/// A request fails after this long without progress.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// A read gives up its place in the queue after this long. Readers that still want the frame ask again.
const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// Readers get the error of a failed fetch for this long, so that they do not flood a store that is recovering.
const FAILURE_LIFETIME: Duration = Duration::from_millis(500);

/// The object store, and the cache in front of it.
pub struct Tier {
    shared: Arc<Shared>,
    location: Location,
    handle: Handle,
    /// `None` if `handle` is that of the caller's runtime.
    runtime: Option<Runtime>,
    hits: Counter,
}

struct Shared {
    backend: Backend,
    cache: Cache,
    reads: Arc<Window>,
    uploads: Arc<Window>,
    upkeep: Semaphore,
    failed: Notify,
    witness: Witness,
}

impl Tier {
    /// Checks the settings and starts the threads. It sends no request, so it succeeds while the store is down.
    pub fn open(settings: &Settings) -> Result<Self, InvalidSettings> {
        let backend = Backend::new(settings)?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(std::thread::available_parallelism().map_or(1, usize::from).min(WORKERS_MAX))
            .max_blocking_threads(READS_MAX + UPLOADS_MAX + UPKEEP_MAX)
            .thread_name("levee-tier")
            .enable_all()
            .build()
            .map_err(|error| InvalidSettings(format!("can not start threads: {error}")))?;
        Ok(Self::new(settings, backend, Some(runtime)))
    }

    /// Uses `store` in place of the one that the settings name, and runs its requests on the caller's runtime.
    #[must_use]
    pub fn with_store(settings: &Settings, store: Arc<dyn ObjectStore>) -> Self {
        Self::new(settings, Backend::S3(Bucket::of(store)), None)
    }

    fn new(settings: &Settings, backend: Backend, runtime: Option<Runtime>) -> Self {
        let shared = Arc::new(Shared {
            backend,
            cache: Cache::new(settings.cache_bytes),
            reads: Window::new(8, 2..=READS_MAX),
            uploads: Window::new(1, 1..=UPLOADS_MAX),
            upkeep: Semaphore::new(UPKEEP_MAX),
            failed: Notify::new(),
            witness: Witness::default(),
        });
        metrics::register();
        Self {
            shared,
            location: settings.location.clone(),
            handle: runtime.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone()),
            runtime,
            hits: counter!("levee_tier_cache_hits_total"),
        }
    }

    /// The bucket or directory.
    #[must_use]
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Encrypts and uploads an object. It is durable when this returns. After an error, or if the future is dropped, the
    /// object may still appear. A name must never be used twice.
    pub async fn put(&self, name: &str, object: ObjectBuilder) -> Result<ObjectLayout, Error> {
        let (shared, name) = (Arc::clone(&self.shared), name.to_owned());
        self.run(async move {
            let sealed = tokio::task::spawn_blocking(|| object.seal()).await;
            let (layout, parts) = sealed.map_err(|error| Error::Unavailable(error.to_string()))?;
            let permit = shared.uploads.acquire().await;
            let (put, took) = shared.transfer(permit, layout.bytes(), shared.backend.put(&name, parts)).await;
            shared.conclude(Operation::Put, took, put)?;
            metrics::uploaded(layout.bytes());
            Ok(layout)
        })
        .await
    }

    /// Waits until a request finds the store unavailable, or a transfer is refused. For a single caller. Cancel safe.
    pub async fn request_failed(&self) {
        self.shared.failed.notified().await;
    }

    /// Deletes an object and its cached frames. A missing object is no error.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let (shared, name) = (Arc::clone(&self.shared), name.to_owned());
        self.run(async move {
            shared.cache.remove_object(&name);
            let _permit = shared.upkeep.acquire().await;
            shared.request(Operation::Delete, SILENCE_MAX, shared.backend.delete(&name)).await
        })
        .await
    }

    /// Deletes objects, several at a time. Stops at the first error.
    pub async fn delete_all(&self, names: impl IntoIterator<Item = String>) -> Result<(), Error> {
        let names = futures::stream::iter(Vec::from_iter(names)).map(Ok);
        names.try_for_each_concurrent(UPKEEP_MAX / 2, |name| async move { self.delete(&name).await }).await
    }

    /// Lists the last path segments of the directories right below one.
    pub async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let (shared, prefix) = (Arc::clone(&self.shared), prefix.to_owned());
        self.run(async move {
            let _permit = shared.upkeep.acquire().await;
            shared
                .request(
                    Operation::List,
                    shared.backend.list_silence_max(),
                    shared.backend.list_directories(&prefix),
                )
                .await
        })
        .await
    }

    /// Lists the objects below a directory, at any depth and in no order. The prefix `a/b` does not match `a/bc`.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let (shared, prefix) = (Arc::clone(&self.shared), prefix.to_owned());
        self.run(async move {
            let _permit = shared.upkeep.acquire().await;
            shared
                .request(
                    Operation::List,
                    shared.backend.list_silence_max(),
                    shared.backend.list(&prefix, |_| true),
                )
                .await
        })
        .await
    }

    /// Returns the first block with at least this id, if its frame is cached. Otherwise starts or joins the frame's fetch.
    /// Never blocks.
    pub fn lookup(&self, object: &Object, id: u64) -> Result<Hit, Fetch> {
        let fetch = self.fetch(object, id);
        let hit = fetch.0.hit(id).ok_or(fetch)?;
        self.hits.increment(1);
        Ok(hit)
    }

    /// Starts or joins the fetch of the frame that [`Self::lookup`] needs. It has ended if the frame is cached.
    #[must_use]
    pub fn fetch(&self, object: &Object, id: u64) -> Fetch {
        let frame = match object.frame_of(id) {
            Ok(frame) => frame,
            Err(error) => return Fetch::failed(error),
        };
        let (slot, is_new) = self.shared.cache.slot(object, frame);
        if is_new {
            counter!("levee_tier_cache_misses_total").increment(1);
            self.fill(Arc::clone(&slot), object.clone(), frame, None);
        }
        Fetch(slot)
    }

    /// Reads the first block with at least this id, through the cache. Returns it with its id.
    pub async fn block(&self, object: &Object, id: u64) -> Result<(u64, Block), Error> {
        match self.lookup(object, id) {
            Ok(hit) => Ok((hit.id, hit.block)),
            Err(fetch) => {
                fetch.wait().await?;
                fetch.0.hit(id).map(|hit| (hit.id, hit.block)).ok_or_else(|| object.no_block(id))
            }
        }
    }

    /// Fetches the frames after that of block `id` in the background, if they are being read in order. `previous` and
    /// `following` are the object's neighbors in its stream.
    pub fn read_ahead(
        &self,
        previous: Option<&Object>,
        object: &Object,
        id: u64,
        following: impl Iterator<Item = Object>,
    ) {
        let Ok(frame) = object.frame_of(id) else { return };
        for (object, frame) in
            crate::read_ahead::window(&self.shared.cache, previous, object, frame, following)
        {
            let Some(permit) = self.shared.reads.try_acquire_spare() else { return };
            if let (slot, true) = self.shared.cache.slot(&object, frame) {
                self.fill(slot, object, frame, Some(permit));
            }
        }
    }

    /// Reads all blocks of an object with their ids, past the cache.
    pub async fn read_all(&self, object: &Object) -> Result<Vec<(u64, Block)>, Error> {
        let (shared, object) = (Arc::clone(&self.shared), object.clone());
        self.run(async move {
            let mut blocks = Vec::new();
            for frame in 0..object.frame_count() {
                blocks.extend(shared.read(&object, frame, None).await?);
            }
            Ok(blocks)
        })
        .await
    }

    /// Reads the blocks of the frame that holds the first block with at least this id, past the cache.
    pub async fn read_frame(&self, object: &Object, id: u64) -> Result<Vec<(u64, Block)>, Error> {
        let (shared, object) = (Arc::clone(&self.shared), object.clone());
        self.run(async move { shared.read(&object, object.frame_of(id)?, None).await }).await
    }

    /// See [`Settings::examine`].
    pub(crate) async fn probe(&self) -> Result<Option<Error>, (&'static str, Error)> {
        let directory = format!("probe-{:016x}", u64::from_le_bytes(random()));
        let name = format!("{directory}/object");
        let (mut builder, mut block) = (ObjectBuilder::new(), BlockBuilder::default());
        block.push(b"probe", b"", b"");
        builder.push(0, block.finish(Timestamp(0)));
        let layout = self.put(&name, builder).await.map_err(|error| ("write", error))?;
        let read = self.read_all(&Object::new(name.as_str(), layout)).await;
        let listed = self.list(&directory).await;
        let deleted = self.delete(&name).await;
        read.map_err(|error| ("read", error))?;
        if !listed.map_err(|error| ("list", error))?.iter().any(|listed| listed.name == name) {
            return Err(("list", Error::Missing(name)));
        }
        match deleted {
            Ok(()) => Ok(None),
            Err(refusal @ Error::Refused(_)) => Ok(Some(refusal)),
            Err(error) => Err(("delete", error)),
        }
    }

    fn fill(&self, slot: Arc<Slot>, object: Object, frame: usize, permit: Option<Permit>) {
        let shared = Arc::clone(&self.shared);
        self.handle.spawn(async move {
            let fetched = shared.read(&object, frame, permit).await;
            let has_failed = fetched.is_err();
            // Only this task sets it.
            let _ = slot.fetched.set(fetched);
            if has_failed {
                tokio::time::sleep(FAILURE_LIFETIME).await;
                shared.cache.remove(&object, frame);
            } else if slot.decompressed_bytes() > 0 {
                shared.cache.count_decompressed(&object, frame);
            }
        });
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.handle.spawn(work).await.map_err(|error| Error::Unavailable(error.to_string()))?
    }
}

impl Drop for Tier {
    fn drop(&mut self) {
        // A plain drop would wait for requests, and panics inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Shared {
    async fn read(&self, object: &Object, frame: usize, permit: Option<Permit>) -> Result<Blocks, Error> {
        let permit = match permit {
            Some(permit) => permit,
            None => tokio::time::timeout(READ_QUEUE_TIMEOUT, self.reads.acquire())
                .await
                .map_err(|_| Error::Unavailable("too many reads are waiting for it".to_owned()))?,
        };
        let range = object.range(frame);
        let download = self.transfer(permit, range.end - range.start, async {
            let bytes = self.backend.read(object, range.clone()).await?;
            metrics::downloaded(bytes.len() as u64);
            object.open(frame, bytes)
        });
        let (mut read, took) = download.await;
        if read.as_ref().is_err_and(Error::is_damage) && self.witness.is_expected() {
            read = self.prove_working().await.and(read);
        }
        self.conclude(Operation::Get, took, read)
    }

    /// Runs an upload or a download, and adapts its window to the time that it took.
    async fn transfer<T>(
        &self,
        permit: Permit,
        bytes: u64,
        work: impl Future<Output = Result<T, Error>>,
    ) -> (Result<T, Error>, Duration) {
        let started = Instant::now();
        let result = unless_stalled(SILENCE_MAX + self.backend.unseen(bytes), work).await;
        let took = started.elapsed();
        permit.finish(bytes, took, result.is_ok());
        (result, took)
    }

    /// Runs a request until it ends or stalls, and counts it.
    async fn request<T>(
        &self,
        operation: Operation,
        silence_max: Duration,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let result = unless_stalled(silence_max, work).await;
        self.conclude(operation, started.elapsed(), result)
    }

    /// Counts a request, and wakes [`Tier::request_failed`].
    fn conclude<T>(
        &self,
        operation: Operation,
        took: Duration,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        metrics::request_ended(operation, took, result.as_ref().err());
        // Credentials that may not delete are refused all the time, and the store is usable nevertheless.
        let is_transfer = matches!(operation, Operation::Put | Operation::Get);
        if matches!(
            (&result, is_transfer),
            (Err(Error::Unavailable(_) | Error::Full(_)), _) | (Err(Error::Refused(_)), true)
        ) {
            self.failed.notify_one();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::format::tests::{block, builder};

    fn open(root: &Path) -> Tier {
        Tier::open(&Settings::new(Location::Directory(root.to_owned()))).unwrap()
    }

    #[tokio::test]
    async fn an_object_is_stored_read_listed_and_deleted() {
        let root = tempfile::tempdir().unwrap();
        let tier = open(root.path());

        let layout = tier.put("a/b/1", builder(0..5)).await.unwrap();
        let (bytes, object) = (layout.bytes(), Object::new("a/b/1", layout));

        assert!(tier.block(&object, 3).await.unwrap() == (3, block(3)));
        assert!(tier.lookup(&object, 2).is_ok_and(|hit| hit.block == block(2) && !hit.is_first_use));
        assert!(tier.read_all(&object).await.unwrap().into_iter().eq((0..5).map(|id| (id, block(id)))));
        let listed = tier.list("a").await.unwrap();
        assert_eq!(
            listed.iter().map(|found| (&*found.name, found.bytes)).collect::<Vec<_>>(),
            [("a/b/1", bytes)]
        );
        assert_eq!(tier.list_directories("a").await.unwrap(), ["b"]);
        assert_eq!(tier.probe().await, Ok(None));

        tier.delete_all(["a/b/1".to_owned()]).await.unwrap();
        tier.delete("a/b/1").await.unwrap();

        assert_eq!(tier.block(&object, 3).await.err(), Some(Error::Missing("a/b/1".into())));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn every_frame_after_the_cut_of_a_truncated_object_is_corrupt() {
        let root = tempfile::tempdir().unwrap();
        let tier = open(root.path());
        let object = Object::new("1", tier.put("1", builder(0..6)).await.unwrap());

        let file = fs::File::options().write(true).open(root.path().join("1")).unwrap();
        file.set_len(object.range(1).start + 10).unwrap();

        assert!(tier.block(&object, 0).await.is_ok());
        for id in [2, 4] {
            assert!(matches!(tier.block(&object, id).await, Err(Error::Corrupt { .. })));
        }
    }

    #[tokio::test]
    async fn an_object_is_missing_only_from_a_store_that_has_a_marker() {
        let root = tempfile::tempdir().unwrap();
        let tier = open(root.path());
        let object = Object::new("1", tier.put("1", builder(0..1)).await.unwrap());
        tier.expect_markers("markers");
        fs::remove_file(root.path().join("1")).unwrap();

        let without = tier.read_all(&object).await.err();
        tier.put_marker("markers/a").await.unwrap();
        let with = tier.read_all(&object).await.err();

        assert!(matches!(without, Some(Error::Unavailable(_))));
        assert_eq!(with, Some(Error::Missing("1".into())));
    }

    #[tokio::test]
    async fn an_absent_directory_is_unavailable_until_it_returns_and_is_not_created() {
        let parent = tempfile::tempdir().unwrap();
        let (root, away) = (parent.path().join("tier"), parent.path().join("away"));
        fs::create_dir(&root).unwrap();
        let tier = open(&root);
        let object = Object::new("1", tier.put("1", builder(0..1)).await.unwrap());

        fs::rename(&root, &away).unwrap();

        assert!(matches!(tier.block(&object, 0).await, Err(Error::Unavailable(_))));
        assert!(matches!(tier.put("2", builder(1..2)).await, Err(Error::Unavailable(_))));
        assert!(!root.exists());
        fs::rename(&away, &root).unwrap();
        let recovered = async {
            while tier.block(&object, 0).await.is_err() {
                tokio::time::sleep(FAILURE_LIFETIME / 10).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), recovered).await.unwrap();
    }
}
