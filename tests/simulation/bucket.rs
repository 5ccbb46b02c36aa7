//! An in-memory object store whose requests lag, fail, and lose their responses.

use std::fmt;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::rng::Rng;
use crate::trace::Trace;

/// The store of a run. Clones share their objects.
#[derive(Clone)]
pub(crate) struct Bucket {
    objects: Arc<InMemory>,
    faults: Arc<Mutex<(BucketFaults, Rng)>>,
    trace: Arc<Trace>,
    /// Requests run here, so that they take effect even if their server has died or given up.
    runtime: Handle,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BucketFaults {
    /// The percentage of requests that fail without effect.
    pub(crate) refused: u64,
    /// The percentage that take effect, and then fail or hang.
    pub(crate) unanswered: u64,
    /// The longest additional delay in each direction.
    pub(crate) lag_ms: u64,
}

impl Bucket {
    pub(crate) fn new(seed: u64, trace: Arc<Trace>, runtime: Handle) -> Self {
        let faults = Arc::new(Mutex::new((BucketFaults::default(), Rng::new(seed, "bucket"))));
        Self { objects: Arc::default(), faults, trace, runtime }
    }

    pub(crate) fn set_faults(&self, faults: BucketFaults) {
        self.faults.lock().0 = faults;
    }

    /// Loses all objects. Only for an injected bug.
    pub(crate) async fn clear(&self) {
        let objects: Vec<ObjectMeta> = self.objects.list(None).try_collect().await.expect("it is in memory");
        for object in objects {
            self.objects.delete(&object.location).await.expect("it is in memory");
        }
    }

    async fn request<T, F>(self, work: impl FnOnce(Self) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (faults, mut rng) = {
            let mut state = self.faults.lock();
            (state.0, Rng::new(state.1.draw(), "request"))
        };
        let (work, trace) = (work(self.clone()), self.trace);
        let response = self.runtime.spawn(async move {
            tokio::time::sleep(rng.millis(1, 10 + faults.lag_ms)).await;
            if rng.percent(faults.refused) {
                return Err(failure("service unavailable"));
            }
            let result = work.await;
            tokio::time::sleep(rng.millis(1, 10 + faults.lag_ms)).await;
            if !rng.percent(faults.unanswered) {
                return result;
            }
            trace.count("lost responses of the object store");
            if rng.percent(10) {
                tokio::time::sleep(rng.millis(5000, 15_000)).await;
            }
            Err(failure("connection reset"))
        });
        response.await.expect("the store outlives its clients")
    }

    fn note(&self, counter: &'static str, path: &Path) {
        if !path.as_ref().contains("/claims/") {
            // A backup draws these names with ring, which bypasses the seeded random bytes.
            let name: &str = path.as_ref();
            let shown = ["locks/", "parts/"].into_iter().find(|directory| name.starts_with(*directory));
            self.trace.note(format_args!("{counter}: {}", shown.unwrap_or(name)));
            self.trace.count(counter);
        }
    }
}

fn failure(reason: &'static str) -> Error {
    Error::Generic { store: "simulated", source: reason.into() }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let path = path.clone();
        let put = |bucket: Self| async move {
            bucket.note("objects stored", &path);
            bucket.objects.put_opts(&path, payload, options).await
        };
        self.clone().request(put).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let path = path.clone();
        self.clone().request(|bucket| async move { bucket.objects.get_opts(&path, options).await }).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let delete = move |path: Path| {
            bucket.clone().request(|bucket| async move {
                bucket.note("objects deleted", &path);
                bucket.objects.delete(&path).await.map(|()| path)
            })
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let prefix = prefix.cloned();
        let listing = self.clone().request(|bucket| async move { Ok(bucket.objects.list(prefix.as_ref())) });
        stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = prefix.cloned();
        self.clone()
            .request(|bucket| async move { bucket.objects.list_with_delimiter(prefix.as_ref()).await })
            .await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(failure("a server may only write, read, list and delete"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failure("a server may only write, read, list and delete"))
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the simulated bucket")
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
