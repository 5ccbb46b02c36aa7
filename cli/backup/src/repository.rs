//! The backups at one URL: encrypted objects, and the requests for them.

mod parts;

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use levee_protocol::feed::Runs;
use levee_protocol::record::{Block, RecordRef};
use levee_tier::{Files, Listed, Retention, Settings};
use parking_lot::Mutex;
use prost::Message;

use self::parts::Known;
use crate::damage::Findings;
use crate::error::usable;
use crate::format::{
    self, BACKUPS, Erasures, FORMAT, MARKER, Manifest, Marker, PROGRESS, Part, Segment, SegmentData,
    StreamIndex,
};
use crate::key::{EMPTY_OBJECT_BYTES, MAGIC};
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
    /// The parts that are known to exist, by path.
    known: Mutex<HashMap<String, Known>>,
    uploaded: AtomicU64,
    has_marker: bool,
    /// That of the marker when it was opened.
    format: u32,
    /// Whether the store has refused a deletion.
    refuses_deletions: AtomicBool,
}

/// Listed objects, without those of other programs.
#[derive(Default)]
pub(crate) struct Authorship {
    pub(crate) own: Vec<Listed>,
    /// Those that the store does not return, so that their author is unknown.
    pub(crate) withheld: Vec<Listed>,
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
        let (ids, (erasures, _)) = (self.ids().await?, Erasures::read(self).await?);
        self.list_parts().await?;
        let findings = Findings::read(self).await?;
        // Only the indexes tell which backups need a part, and there are too many to read them without a cause.
        let mut has_damage = !findings.is_empty() || self.has_archived_parts();
        // A rule that expires objects takes those of the oldest backup first, and a restore takes the latest.
        for id in [ids.first(), ids.last()].into_iter().flatten() {
            if !has_damage && let Some(manifest) = usable(self.manifest(id).await)? {
                has_damage = findings.damage_of(self, &manifest).await?.is_some();
            }
        }
        let read = futures::stream::iter(ids).map(async |id| -> Result<Summary, Error> {
            let manifest = self.manifest(&id).await?;
            let damage = if has_damage { findings.damage_of(self, &manifest).await? } else { None };
            Ok(Summary {
                holds_erased: erasures.are_held_by(&manifest),
                unreadable: damage.map(|error| error.to_string()),
                ..manifest.summary()
            })
        });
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

    /// Whether the bucket keeps deleted objects as earlier versions.
    pub(crate) async fn is_versioned(&self) -> Result<bool, Error> {
        Ok(self.has_marker && retry(|| self.files.get_start(MARKER, 1)).await?.1.is_versioned)
    }

    /// Whether the bucket has asked for what only Object Lock is known to need.
    pub(crate) fn seems_locked(&self) -> bool {
        self.files.wants_checksums()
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

    /// Finds the objects that have a signed name or begin like an object of a backup. Another program may use such names too.
    pub(crate) async fn written_by_levee(&self, objects: Vec<Listed>) -> Result<Authorship, Error> {
        let examined = futures::stream::iter(objects).map(async |object| {
            let name = object.name.rsplit('/').next().unwrap_or_default();
            let probed = if self.key.sign(name) == name {
                Ok(())
            } else {
                self.probe(&object.name, object.bytes).await.map(drop)
            };
            (object, probed)
        });
        let (mut examined, mut sorted) = (examined.buffered(CONCURRENT_REQUESTS), Authorship::default());
        while let Some((object, probed)) = examined.next().await {
            match probed {
                Ok(()) => sorted.own.push(object),
                Err(Error::Withheld { .. }) => sorted.withheld.push(object),
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sorted)
    }

    /// Reads the first bytes of an object that has at least `bytes`, which shows that the store returns it.
    pub(crate) async fn probe(&self, path: &str, bytes: u64) -> Result<Retention, Error> {
        let probe = || async {
            let (start, retention) =
                retry(|| self.files.get_start(path, bytes.min(MAGIC.len() as u64))).await?;
            if start == MAGIC[..] {
                Ok(retention)
            } else {
                Err(Error::damaged(path, "is not an object of a backup"))
            }
        };
        self.confirmed(path, probe).await
    }

    /// Blames an object for a failed read only if the store returns the marker, and the read then fails again. An error page, an
    /// empty mount point or expired credentials affect every object (broker/design/tiering.md).
    async fn confirmed<T, F: Future<Output = Result<T, Error>>>(
        &self,
        path: &str,
        read: impl Fn() -> F,
    ) -> Result<T, Error> {
        match read().await {
            Err(Error::Damaged { .. } | Error::StoreRefused(_)) if self.has_marker => {}
            read => return read,
        }
        retry(|| self.prove_working()).await?;
        read().await.map_err(|error| match error {
            Error::StoreRefused(reason) => Error::Withheld { name: path.to_owned(), reason },
            other => other,
        })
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
            let own = self.written_by_levee(due).await?.own;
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
        let content = self.confirmed(path, || self.content(path)).await;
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
