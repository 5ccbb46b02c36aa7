//! Reads of tiered messages.
//!
//! Readers hold the stream's lock, so they never wait for the object store. [`TieredMessages`] serves what is cached. On a
//! miss it starts the fetch and fails with [`ReadFailed::Tiered`]. The reader then releases the lock, awaits
//! [`Replica::fetch_tiered`], and reads again.
//!
//! Hot path: one cache lookup per block, none per message. A stream without tiered messages does not get here.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_broker_core::stream::tier::object_path;
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine, SubjectSpans, WantedTally};
use levee_protocol::command::tier::TierObject;
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Block, Record, RecordRef};
use levee_runtime::clock;
use levee_tier::{Error, Fetch, Object, ObjectLayout, Tier};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::stream::Replica;
use crate::stream::tier_damage::Damage;

/// Below the time that a client waits for a response. The fetch itself continues, so that a retry may find it done.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// A stream logs one failed read per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A replica's access to the object store.
#[derive(Default)]
pub struct TierReader {
    tier: OnceLock<Arc<Tier>>,
    logged_at: Mutex<Option<Instant>>,
    /// The objects that were found missing or corrupt.
    pub damage: Damage,
}

/// Why a tiered message can't be read. The text is for clients, so it names no address or path.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the texts describe the variants")]
pub enum FetchFailed {
    #[error("message {0} is in the object store, which is unavailable")]
    Unavailable(Seq),
    #[error("the object that holds message {0} is missing from the object store")]
    Missing(Seq),
    #[error("the object that holds message {0} in the object store is corrupt")]
    Corrupt(Seq),
    #[error("message {0} is in the object store, and the stream's leader has no `levee.tiering`")]
    NotConfigured(Seq),
}

/// The objects of a stream: those of its manifest, or those that a backup has retained.
#[derive(Clone, Copy)]
pub struct Objects<'a> {
    /// The stream's directory in the object store.
    pub directory: &'a str,
    /// By their last sequence.
    pub by_last: &'a BTreeMap<u64, TierObject>,
    /// Later messages are local.
    pub last: Seq,
}

impl<'a> Objects<'a> {
    /// The objects in the stream's manifest.
    pub fn of(machine: &'a StreamMachine) -> Self {
        let manifest = machine.tier();
        Self { directory: manifest.directory(), by_last: manifest.objects(), last: manifest.last() }
    }

    /// The object whose range has this sequence.
    pub(crate) fn holding(self, seq: Seq) -> Option<&'a TierObject> {
        self.by_last.range(seq.0..).next().map(|(_, object)| object).filter(|object| object.first <= seq)
    }

    /// `None` if the object is of a newer format.
    pub(crate) fn open(self, object: &TierObject) -> Option<Object> {
        Some(Object::new(object_path(self.directory, object.id), ObjectLayout::decode(&object.layout)?))
    }
}

/// A stream's messages, with the tiered ones taken from the cache. It lives for one hold of the stream's lock.
pub struct TieredMessages<'a> {
    tier: Option<&'a Tier>,
    objects: Objects<'a>,
    local: &'a dyn MessageView,
    /// The first sequence from a given one on that the reader may want. No object is fetched for the others.
    next_wanted: &'a dyn Fn(Seq) -> Option<Seq>,
    /// The block that was read last.
    current: RefCell<Option<PlacedBlock>>,
}

/// Messages with consecutive sequences.
#[derive(Clone)]
struct PlacedBlock {
    last: Seq,
    block: Block,
}

impl PlacedBlock {
    fn position(&self, seq: Seq) -> Option<u32> {
        let from_end = u32::try_from(self.last.0.checked_sub(seq.0)?).ok()?;
        self.block.count().checked_sub(from_end)?.checked_sub(1)
    }
}

impl TierReader {
    pub(crate) fn attach(&self, tier: &Arc<Tier>) {
        self.tier.get_or_init(|| Arc::clone(tier));
    }

    /// The object store, if this server has one.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.get()
    }

    /// A view of the tiered messages, followed by the `local` ones.
    pub fn messages<'a>(
        &'a self,
        objects: Objects<'a>,
        local: &'a dyn MessageView,
        next_wanted: &'a dyn Fn(Seq) -> Option<Seq>,
    ) -> TieredMessages<'a> {
        TieredMessages {
            tier: self.tier.get().map(|tier| &**tier),
            objects,
            local,
            next_wanted,
            current: RefCell::default(),
        }
    }

    fn may_log(&self) -> bool {
        let (now, mut logged_at) = (clock::monotonic(), self.logged_at.lock());
        let is_due = logged_at.is_none_or(|at| now - at >= LOG_INTERVAL);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }

    /// Starts or joins the fetch of a message. `None` if no object holds it any more.
    pub fn begin_fetch(&self, objects: Objects<'_>, seq: Seq) -> Result<Option<Fetch>, FetchFailed> {
        let Some(object) = objects.holding(seq) else { return Ok(None) };
        let tier = self.tier.get().ok_or(FetchFailed::NotConfigured(seq))?;
        Ok(Some(tier.fetch(&objects.open(object).ok_or(FetchFailed::Corrupt(seq))?, seq.0)))
    }
}

impl TieredMessages<'_> {
    /// The block of a wanted message, and the message's position in it.
    fn block(&self, seq: Seq) -> Result<(PlacedBlock, u32), ReadFailed> {
        let mut current = self.current.borrow_mut();
        let placed = match current.take().filter(|placed| placed.position(seq).is_some()) {
            Some(placed) => placed,
            None => self.cached_block(seq)?,
        };
        let position = placed.position(seq).ok_or_else(|| ReadFailed::missing(seq))?;
        Ok((current.insert(placed).clone(), position))
    }

    fn cached_block(&self, seq: Seq) -> Result<PlacedBlock, ReadFailed> {
        let objects = self.objects;
        let entry = objects.holding(seq).ok_or_else(|| ReadFailed::missing(seq))?;
        // The fetch reports why these are absent.
        let (tier, object) = self.tier.zip(objects.open(entry)).ok_or(ReadFailed::Tiered(seq))?;
        let hit = tier.lookup(&object, seq.0).map_err(|_| ReadFailed::Tiered(seq))?;
        if hit.is_first_use {
            let previous = objects.by_last.range(..entry.last.0).next_back();
            let previous = previous.and_then(|(_, previous)| objects.open(previous));
            let following =
                objects.by_last.range(entry.last.0 + 1..).map_while(|(_, next)| objects.open(next));
            tier.read_ahead(previous.as_ref(), &object, seq.0, following);
        }
        Ok(PlacedBlock { last: Seq(hit.id), block: hit.block })
    }
}

impl MessageView for TieredMessages<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        if seq > self.objects.last {
            return self.local.record(seq);
        }
        if (self.next_wanted)(seq) != Some(seq) {
            return Ok(None);
        }
        let (placed, position) = self.block(seq)?;
        Ok(Some(placed.block.record_owned(position, seq)))
    }

    fn scan(
        &self,
        mut from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let last = self.objects.last;
        while from <= last
            && let Some(first) = (self.next_wanted)(from).filter(|first| *first <= last)
        {
            let (placed, position) = self.block(first)?;
            for (position, seq) in (position..placed.block.count()).zip(first.0..) {
                if visit(Seq(seq), placed.block.record(position)).is_break() {
                    return Ok(());
                }
            }
            from = placed.last.next();
        }
        self.local.scan(from.max(last.next()), visit)
    }

    fn first_bounds(&self) -> Option<(Seq, Seq)> {
        self.local.first_bounds()
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        self.local.miss_tally(wanted)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.local.subject_spans()
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.local.outlines(from, visit)
    }
}

impl Replica {
    /// Whether some of the stream's messages are in the object store.
    pub fn has_tiered_messages(&self) -> bool {
        // The two counters change one after the other, so only the state machine can confirm a difference.
        self.total_bytes.load(Ordering::Acquire) != self.bytes()
            && self.read(|machine, _| !machine.tier().objects().is_empty())
    }

    /// Waits until a read that failed with [`ReadFailed::Tiered`] is worth repeating. The message stays cached while the
    /// result is held. Cancel safe.
    pub async fn fetch_tiered(&self, seq: Seq) -> Result<Option<Fetch>, FetchFailed> {
        let object_id = |machine: &StreamMachine| Objects::of(machine).holding(seq).map(|object| object.id);
        let (object, begun) = self.read(|machine, _| {
            let objects = Objects::of(machine);
            (objects.holding(seq).cloned(), self.tier_reader.begin_fetch(objects, seq))
        });
        let (id, fetched) = (object.as_ref().map(|object| object.id), wait(seq, begun).await);
        match (&object, &fetched) {
            (Some(object), Ok(_)) => self.tier_reader.damage.record(object, seq, Ok(())),
            (Some(object), Err((_, Some(cause)))) => self.tier_reader.damage.record(object, seq, Err(cause)),
            _ => {}
        }
        match fetched {
            // The object was rewritten or dropped meanwhile, and then deleted.
            Err(_) if self.read(|machine, _| object_id(machine)) != id => Ok(None),
            fetched => fetched.map_err(|failure| self.report(seq, failure)),
        }
    }

    /// Like [`Self::fetch_tiered`], for a fetch from objects that are not deleted meanwhile.
    pub async fn finish_fetch(
        &self,
        seq: Seq,
        begun: Result<Option<Fetch>, FetchFailed>,
    ) -> Result<Option<Fetch>, FetchFailed> {
        wait(seq, begun).await.map_err(|failure| self.report(seq, failure))
    }

    fn report(&self, seq: Seq, (failed, cause): Failure) -> FetchFailed {
        if matches!(failed, FetchFailed::Unavailable(_)) {
            self.tier_reader.damage.note_failed_read(seq);
        }
        if self.tier_reader.may_log() {
            let range =
                self.read(|machine, _| Objects::of(machine).holding(seq).map(|it| (it.first, it.last)));
            let (first, last) = range.unwrap_or((seq, seq));
            let cause = cause.map_or_else(|| failed.to_string(), |cause| cause.to_string());
            let stream = &self.assignment().config.name;
            tracing::error!("stream '{stream}' can not read its tiered messages {first} to {last}: {cause}");
        }
        failed
    }
}

/// An error for the client, and its cause for the log.
type Failure = (FetchFailed, Option<Error>);

async fn wait(seq: Seq, begun: Result<Option<Fetch>, FetchFailed>) -> Result<Option<Fetch>, Failure> {
    let Some(fetch) = begun.map_err(|failed| (failed, None))? else { return Ok(None) };
    let timed_out = |_| Error::Unavailable(format!("no response within {} s", WAIT_MAX.as_secs()));
    let Err(error) = tokio::time::timeout(WAIT_MAX, fetch.wait()).await.map_err(timed_out).flatten() else {
        return Ok(Some(fetch));
    };
    let failed = match error {
        Error::Unavailable(_) | Error::Full(_) | Error::Refused(_) => FetchFailed::Unavailable(seq),
        Error::Missing(_) => FetchFailed::Missing(seq),
        Error::Corrupt { .. } => FetchFailed::Corrupt(seq),
    };
    Err((failed, Some(error)))
}
