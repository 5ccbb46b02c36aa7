//! The backups at one URL: encrypted objects, and the requests for them.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use levee_protocol::feed::Runs;
use levee_protocol::record::{Block, RecordRef};
use levee_tier::{Files, Listed, Settings};
use parking_lot::Mutex;
use prost::Message;

use crate::format::{
    self, BACKUPS, Erasures, FORMAT, MARKER, Manifest, Marker, PARTS, PROGRESS, Part, Segment, SegmentData,
    StreamIndex,
};
use crate::key::{EMPTY_OBJECT_BYTES, MAGIC, random_name};
use crate::throttle::Throttle;
use crate::{Error, Key, Summary, compute};

/// Small objects that are requested at a time.
pub(crate) const CONCURRENT_REQUESTS: usize = 16;
/// No object is larger. It bounds the memory for one that is not ours.
const OBJECT_BYTES_MAX: u64 = 1 << 30;
const MARKER_BYTES_MAX: u64 = 4096;
/// The pauses before the retries of a request that the store did not answer.
const RETRY_SECONDS: [u64; 5] = [1, 2, 4, 8, 15];
/// A segment's live sequences get a part of their own from this size on, so that an index stays small.
const INLINE_RUNS_BYTES_MAX: usize = 128;

/// The backups at one URL.
pub struct Repository {
    files: Files,
    url: String,
    pub(crate) key: Key,
    pub(crate) throttle: Throttle,
    /// The parts that are known to exist, with their sizes, by path.
    known: Mutex<HashMap<String, u64>>,
    uploaded: AtomicU64,
    has_marker: bool,
    /// That of the marker when it was opened.
    format: u32,
    /// Whether the store has refused a deletion.
    refuses_deletions: AtomicBool,
}

/// Messages with their sequences.
pub(crate) struct Batch {
    pub(crate) seqs: Runs,
    pub(crate) block: Block,
}

impl Repository {
    /// Checks the key and the format. The repository may be empty. `bytes_per_second` limits the transfers of parts.
    pub async fn open(
        settings: &Settings,
        key: Key,
        bytes_per_second: Option<NonZeroU64>,
    ) -> Result<Self, Error> {
        let files = Files::open(settings).map_err(|error| Error::Invalid(error.to_string()))?;
        Self::with_files(files, settings.location.to_string(), key, bytes_per_second).await
    }

    /// Like [`Self::open`], for a store that is open already. Messages call it `url`.
    pub async fn with_files(
        files: Files,
        url: String,
        key: Key,
        bytes_per_second: Option<NonZeroU64>,
    ) -> Result<Self, Error> {
        let files = files.restricted_to(format::is_own);
        let (marker, is_taken) = match files.get(MARKER, MARKER_BYTES_MAX).await {
            Ok(marker) => (serde_json::from_slice::<Marker>(&marker).ok(), true),
            Err(levee_tier::Error::Corrupt { .. }) => (None, true),
            Err(levee_tier::Error::Missing(_)) => (None, false),
            Err(error) => return Err(error.into()),
        };
        if let Some(marker) = marker.as_ref().filter(|marker| marker.format > FORMAT) {
            return Err(Error::NewerFormat(marker.format));
        }
        let repository = Self {
            has_marker: marker.as_ref().is_some_and(|marker| marker.key_id == key.name_of("id", b"")),
            format: marker.as_ref().map_or(format::PLAIN, |marker| marker.format),
            files,
            url,
            key,
            throttle: Throttle::new(bytes_per_second),
            known: Mutex::default(),
            uploaded: AtomicU64::new(0),
            refuses_deletions: AtomicBool::new(false),
        };
        if repository.has_marker {
            return Ok(repository);
        }
        // The backups must not be lost with the marker.
        let ids = repository.ids().await?;
        for id in ids.iter().rev().take(3) {
            match repository.manifest(id).await {
                Err(Error::Damaged { .. }) => {}
                read => return read.map(|_| repository),
            }
        }
        if marker.is_some() || !ids.is_empty() {
            return Err(Error::WrongKey(repository.url));
        }
        if is_taken {
            let url = repository.url;
            return Err(Error::Refused(format!(
                "{url} has a {MARKER} that Levee has not written; use another URL"
            )));
        }
        Ok(repository)
    }

    /// Each backup, oldest first, or why it can not be read.
    pub async fn list(&self) -> Result<Vec<Result<Summary, Error>>, Error> {
        let (ids, (erasures, _)) = (futures::stream::iter(self.ids().await?), Erasures::read(self).await?);
        let summary = |manifest: Manifest| Summary {
            holds_erased: erasures.are_held_by(&manifest),
            ..manifest.summary()
        };
        let read = ids.map(async |id| self.manifest(&id).await.map(summary));
        Ok(read.buffered(CONCURRENT_REQUESTS).collect().await)
    }

    /// The name under which the servers know this repository's cuts. A new run thus ends those of a killed one.
    pub(crate) fn reader(&self) -> String {
        self.key.name_of("reader", self.url.as_bytes())
    }

    /// Whether the marker said that the repository has erasures.
    pub(crate) const fn may_have_erasures(&self) -> bool {
        self.format > format::PLAIN
    }

    pub(crate) async fn write_marker(&self) -> Result<(), Error> {
        if self.has_marker { Ok(()) } else { self.set_format(self.format).await }
    }

    pub(crate) async fn set_format(&self, format: u32) -> Result<(), Error> {
        let marker = Marker { format, key_id: self.key.name_of("id", b"") };
        let marker = Bytes::from(serde_json::to_vec(&marker).expect("a marker is plain JSON"));
        retry(|| self.files.put(MARKER, marker.clone())).await
    }

    /// The ids of the backups, oldest first.
    pub(crate) async fn ids(&self) -> Result<Vec<String>, Error> {
        let listed = self.objects(BACKUPS).await?;
        let mut ids: Vec<String> =
            listed.iter().filter_map(|found| Some(found.name.split_once('/')?.1.to_owned())).collect();
        ids.sort();
        Ok(ids)
    }

    /// `id` if that backup exists, or else the latest.
    pub(crate) async fn choose(&self, id: Option<&str>) -> Result<String, Error> {
        let chosen = self.ids().await?.into_iter().rfind(|known| id.is_none_or(|id| id == known));
        let name = id.map(|id| format!(" {id}")).unwrap_or_default();
        chosen.ok_or_else(|| Error::Refused(format!("there is no backup{name} at {}", self.url)))
    }

    pub(crate) async fn manifest(&self, id: &str) -> Result<Manifest, Error> {
        self.read(&format!("{BACKUPS}/{id}")).await
    }

    /// The objects in a directory that have names of the format.
    pub(crate) async fn objects(&self, directory: &str) -> Result<Vec<Listed>, Error> {
        retry(|| self.files.list(directory)).await
    }

    /// Those of the objects that also begin like an object of a backup. Another program may use the same names.
    pub(crate) async fn written_by_levee(&self, objects: Vec<Listed>) -> Result<Vec<Listed>, Error> {
        let examined = futures::stream::iter(objects).map(async |object| {
            let start = retry(|| self.files.get_start(&object)).await;
            match start {
                Ok(start) => Ok(start.starts_with(MAGIC).then_some(object)),
                Err(Error::Damaged { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let own: Vec<Option<Listed>> = examined.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(own.into_iter().flatten().collect())
    }

    /// The paths of the checkpoints that are in force.
    pub(crate) async fn checkpoints(&self) -> Result<BTreeSet<String>, Error> {
        let listed = self.objects(PROGRESS).await?;
        Ok(listed.into_iter().filter(|found| !is_revoked(found)).map(|found| found.name).collect())
    }

    /// Deletes a lock or a checkpoint, or empties it if the credentials may not delete.
    pub(crate) async fn revoke(&self, path: &str) -> Result<(), Error> {
        if self.delete_if_permitted(path).await? { Ok(()) } else { self.write(path, &()).await }
    }

    /// Revokes the locks, checkpoints or findings among listed objects.
    pub(crate) async fn revoke_all(&self, objects: Vec<Listed>) -> Result<(), Error> {
        // Without the permission to delete, the revoked ones pile up, and must cost no requests.
        for step in objects.chunks(CONCURRENT_REQUESTS) {
            let may_delete = !self.refuses_deletions.load(Ordering::Relaxed);
            let due = step.iter().filter(|object| may_delete || !is_revoked(object)).cloned().collect();
            let own = self.written_by_levee(due).await?;
            try_join_all(own.iter().map(async |object| {
                if is_revoked(object) {
                    self.delete_if_permitted(&object.name).await.map(drop)
                } else {
                    self.revoke(&object.name).await
                }
            }))
            .await?;
        }
        Ok(())
    }

    async fn delete_if_permitted(&self, path: &str) -> Result<bool, Error> {
        match self.delete(path).await {
            Err(Error::StoreRefused(_)) => {
                self.refuses_deletions.store(true, Ordering::Relaxed);
                Ok(false)
            }
            deleted => deleted.map(|()| true),
        }
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        retry(|| self.files.delete(path)).await
    }

    pub(crate) async fn read<T: Message + Default>(&self, path: &str) -> Result<T, Error> {
        let mut content = self.content(path).await;
        // An error page or an empty mount point makes every object look damaged, and the marker too
        // (broker/design/tiering.md).
        if self.has_marker && matches!(content, Err(Error::Damaged { .. })) {
            retry(|| self.prove_working()).await?;
            content = self.content(path).await;
        }
        T::decode(content?).map_err(|error| Error::damaged(path, format_args!("does not decode: {error}")))
    }

    /// Like [`Self::read`], for an object that a repository need not have.
    pub(crate) async fn read_if_exists<T: Message + Default>(&self, path: &str) -> Result<Option<T>, Error> {
        let exists = retry(|| async {
            match self.files.get(path, OBJECT_BYTES_MAX).await {
                Err(levee_tier::Error::Missing(_)) => Ok(false),
                found => found.map(|_| true),
            }
        });
        if exists.await? { self.read(path).await.map(Some) } else { Ok(None) }
    }

    async fn content(&self, path: &str) -> Result<Bytes, Error> {
        let object = retry(|| self.files.get(path, OBJECT_BYTES_MAX)).await?;
        let (key, name) = (self.key.clone(), path.to_owned());
        compute(move || key.open(&name, object)).await
    }

    async fn prove_working(&self) -> Result<(), levee_tier::Error> {
        match self.files.get(MARKER, MARKER_BYTES_MAX).await {
            Ok(marker) if serde_json::from_slice::<Marker>(&marker).is_ok() => Ok(()),
            Err(error) if !error.is_damage() => Err(error),
            Ok(_) | Err(_) => Err(levee_tier::Error::Unavailable(format!("it no longer returns {MARKER}"))),
        }
    }

    /// Stores an object that is not a part. The bandwidth limit does not delay it.
    pub(crate) async fn write(&self, path: &str, content: &impl Message) -> Result<(), Error> {
        let object = self.key.seal(path, &content.encode_to_vec())?;
        retry(|| self.files.put(path, object.clone())).await
    }

    /// Learns which parts exist, for [`Self::check_present`] and [`Self::put_shared`].
    pub(crate) async fn list_parts(&self) -> Result<(), Error> {
        let listed = self.objects(PARTS).await?;
        *self.known.lock() = listed.into_iter().map(|found| (found.name, found.bytes)).collect();
        Ok(())
    }

    /// Fails unless the listing has each of these parts with its size.
    pub(crate) fn check_present<'a>(&self, mut parts: impl Iterator<Item = &'a Part>) -> Result<(), Error> {
        let known = self.known.lock();
        parts.try_for_each(|part| match known.get(&part.path()) {
            Some(bytes) if *bytes == part.bytes => Ok(()),
            Some(bytes) => {
                Err(Error::damaged(&part.path(), format_args!("has {bytes} bytes instead of {}", part.bytes)))
            }
            None => Err(Error::damaged(&part.path(), "is missing")),
        })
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

    pub(crate) async fn get<T: Message + Default>(&self, part: &Part) -> Result<T, Error> {
        self.throttle.wait(part.bytes).await;
        self.read(&part.path()).await
    }

    /// Reads an index, with its real head in place of a placeholder.
    pub(crate) async fn index(&self, part: &Part) -> Result<StreamIndex, Error> {
        let mut index: StreamIndex = self.get(part).await?;
        if let Some(head) = index.guarded_head.take() {
            index.head = *head;
        }
        Ok(index)
    }

    /// Stores a part under a new name.
    pub(crate) async fn put(&self, content: impl Message + 'static) -> Result<Part, Error> {
        self.put_as(random_name(), move || content.encode_to_vec()).await
    }

    /// Stores a part, unless one with the same content exists.
    pub(crate) async fn put_shared(&self, content: &impl Message) -> Result<Part, Error> {
        let content = content.encode_to_vec();
        let part = Part { name: self.key.name_of("part", &content), bytes: 0 };
        let bytes = self.known.lock().get(&part.path()).copied();
        // A part that was cut short has another size.
        match bytes {
            Some(bytes) if bytes == self.key.seal(&part.path(), &content)?.len() as u64 => {
                Ok(Part { bytes, ..part })
            }
            _ => self.put_as(part.name, move || content).await,
        }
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
        self.known.lock().insert(path, bytes);
        Ok(Part { bytes, ..part })
    }

    /// The bytes of the parts that were stored through this handle.
    pub(crate) fn uploaded(&self) -> u64 {
        self.uploaded.load(Ordering::Relaxed)
    }

    /// The sequences of a segment's live messages.
    pub(crate) async fn live(&self, segment: &Segment) -> Result<Runs, Error> {
        match &segment.live_part {
            Some(part) => self.get(part).await,
            None => Ok(segment.live.clone()),
        }
    }

    pub(crate) async fn set_live(&self, segment: &mut Segment, live: Runs) -> Result<(), Error> {
        let is_large = live.encoded_len() > INLINE_RUNS_BYTES_MAX;
        segment.live_part = if is_large { Some(self.put_shared(&live).await?) } else { None };
        segment.messages = live.count();
        segment.live = if is_large { Runs::default() } else { live };
        Ok(())
    }

    /// A segment's messages, and which of them are live. Fails unless it has all of those.
    pub(crate) async fn segment(&self, segment: &Segment) -> Result<(Vec<Batch>, Runs), Error> {
        let (live, data) = (self.live(segment).await?, self.get::<SegmentData>(&segment.data).await?);
        let (path, messages) = (segment.data.path(), segment.messages);
        compute(move || {
            let parsed = data.batches.into_iter().map(|batch| {
                let block = Block::parse(batch.block).ok().filter(Block::is_timed)?;
                (u64::from(block.count()) == batch.seqs.count()).then_some(Batch { seqs: batch.seqs, block })
            });
            let batches: Vec<Batch> = parsed
                .collect::<Option<_>>()
                .ok_or_else(|| Error::damaged(&path, "has a malformed block"))?;
            let is_whole = {
                let mut stored = batches.iter().flat_map(|batch| format::sequences(&batch.seqs));
                live.count() == messages && format::sequences(&live).all(|seq| stored.any(|has| has == seq))
            };
            if is_whole { Ok((batches, live)) } else { Err(Error::damaged(&path, "lacks messages")) }
        })
        .await
    }
}

/// The messages with the `wanted` sequences, all of which are in `batches`.
pub(crate) fn records<'a>(
    batches: &'a [Batch],
    wanted: &'a Runs,
) -> impl Iterator<Item = (u64, RecordRef<'a>)> {
    let mut wanted = format::sequences(wanted).peekable();
    let all = batches
        .iter()
        .flat_map(|batch| format::sequences(&batch.seqs).zip(0..).map(move |(seq, at)| (seq, batch, at)));
    all.filter(move |(seq, ..)| wanted.next_if_eq(seq).is_some())
        .map(|(seq, batch, at)| (seq, batch.block.record(at)))
}

/// Whether a lock or a checkpoint was emptied in place of a deletion.
pub(crate) const fn is_revoked(object: &Listed) -> bool {
    object.bytes == EMPTY_OBJECT_BYTES
}

/// Repeats a request while it fails in a way that may pass.
async fn retry<T, F: Future<Output = Result<T, levee_tier::Error>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    for seconds in RETRY_SECONDS {
        match request().await.map_err(Error::from) {
            Err(Error::Store(_)) => tokio::time::sleep(Duration::from_secs(seconds)).await,
            done => return done,
        }
    }
    Ok(request().await?)
}
