//! The tiered messages that a replica has found missing or corrupt, by a read, a sweep or a scrub, and a read that has
//! failed for another reason.
//!
//! It is not persisted: the next leader's sweep finds the missing objects again, and a read or a scrub the corrupt ones.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use levee_broker_core::stream::StreamMachine;
use levee_protocol::command::tier::{ObjectId, TierObject};
use levee_protocol::ids::Seq;
use levee_tier::{Error, ObjectLayout};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::stream::Replica;
use crate::stream::tier_reads::Objects;

/// The missing objects that one `levee skip` confirms. A corrupt frame counts as several, because it is downloaded.
const CONFIRMED_MAX: usize = 256;
const CORRUPT_WEIGHT: usize = 64;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// What a replica's reads of tiered messages have found.
#[derive(Default)]
pub struct Damage {
    /// Unreadable ranges of sequences, by their last one. They do not overlap.
    known: Mutex<BTreeMap<Seq, Unreadable>>,
    /// A message that the store has not returned, although it may have it.
    failed_read: Mutex<Option<Seq>>,
    read_failed: Notify,
}

/// A missing object, or a corrupt frame of one.
#[derive(Clone)]
pub struct Unreadable {
    object: ObjectId,
    /// The first and last sequence. Messages between them may have been removed.
    pub range: (Seq, Seq),
    /// Why the object cannot be read.
    pub cause: Error,
}

impl Damage {
    /// Records the result of a read of the frame that holds `seq`. An outage or a refusal says nothing about the object.
    pub fn record(&self, object: &TierObject, seq: Seq, result: Result<(), &Error>) {
        let range = match result {
            Err(Error::Unavailable(_) | Error::Full(_) | Error::Refused(_)) => {
                return self.note_failed_read(seq);
            }
            Err(Error::Missing(_)) => Some((object.first, object.last)),
            Err(Error::Corrupt { .. }) => frames(object).into_iter().find(|(_, last)| seq <= *last),
            Ok(()) => Some((seq, seq)),
        };
        let Some((first, last)) = range else { return };
        let mut known = self.known.lock();
        while let Some((&key, _)) = known.range(first..).next().filter(|(_, known)| known.range.0 <= last) {
            known.remove(&key);
        }
        if let Err(cause) = result {
            known.insert(last, Unreadable { object: object.id, range: (first, last), cause: cause.clone() });
        }
    }

    pub(crate) fn note_failed_read(&self, seq: Seq) {
        self.failed_read.lock().get_or_insert(seq);
        self.read_failed.notify_one();
    }

    /// What still concerns the stream, narrowed to its live messages.
    pub(crate) fn current(&self, machine: &StreamMachine) -> Vec<Unreadable> {
        let mut current = Vec::new();
        self.known.lock().retain(|_, known| {
            let live = machine.live_within(known.range);
            let holder = live.and_then(|(first, _)| Objects::of(machine).holding(first));
            let live = live.filter(|_| holder.is_some_and(|object| object.id == known.object));
            current.extend(live.map(|range| Unreadable { range, ..known.clone() }));
            live.is_some()
        });
        current
    }
}

/// The range of sequences of each frame of an object. None if it is of a newer format.
fn frames(object: &TierObject) -> Vec<(Seq, Seq)> {
    let mut next = object.first;
    let frames = ObjectLayout::decode(&object.layout).map(|layout| layout.frames).unwrap_or_default();
    let range = |last: Seq| (std::mem::replace(&mut next, last.next()), last);
    frames.iter().map(|frame| Seq(frame.last_id)).map(range).collect()
}

/// The first live sequence of each frame of an object that has one.
pub fn live_frames(machine: &StreamMachine, object: &TierObject) -> Vec<Seq> {
    frames(object).into_iter().filter_map(|range| Some(machine.live_within(range)?.0)).collect()
}

impl Replica {
    /// The tiered messages that are known to be unreadable.
    pub fn tier_damage(&self) -> Vec<Unreadable> {
        self.read(|machine, _| self.tier_reader.damage.current(machine))
    }

    /// Downloads and verifies the frame that holds `seq`, past the cache, and records the result. Returns the bytes read.
    pub async fn verify_tiered(&self, seq: Seq) -> Result<u64, Error> {
        let found = self.read(|machine, _| {
            let objects = Objects::of(machine);
            objects.holding(seq).map(|entry| (entry.clone(), objects.open(entry)))
        });
        let Some((entry, object)) = found else { return Ok(0) };
        let unavailable = |why: &str| Error::Unavailable(why.to_owned());
        let tier = self.tier_reader.tier().ok_or_else(|| unavailable("this server has no levee.tiering"))?;
        let object = object.ok_or_else(|| unavailable("the object is of a newer format"))?;
        let read = tier.read_frame(&object, seq.0).await;
        self.tier_reader.damage.record(&entry, seq, read.as_ref().map(drop));
        Ok(read?.iter().map(|(_, block)| block.as_bytes().len() as u64).sum())
    }

    /// Waits until a read has failed without finding damage, and repeats it. Fails if it does so again. For a single caller.
    pub async fn repeat_failed_read(&self) -> Result<(), Error> {
        let damage = &self.tier_reader.damage;
        let seq = loop {
            let failed = *damage.failed_read.lock();
            match failed {
                Some(seq) => break seq,
                None => damage.read_failed.notified().await,
            }
        };
        // Through the cache, so that a fetch that is only slow is not started twice.
        let begun = self.read(|machine, _| self.tier_reader.begin_fetch(Objects::of(machine), seq));
        if let Ok(Some(fetch)) = begun
            && let Err(error) = fetch.wait().await
            && !error.is_damage()
        {
            return Err(error);
        }
        *damage.failed_read.lock() = None;
        Ok(())
    }

    /// Reads the first of the unreadable ranges again, and returns those that still are. Fails unless the store works both
    /// before and after each read.
    pub async fn confirm_tier_damage(&self) -> Result<Vec<(Seq, Seq)>, Error> {
        let mut weight = 0;
        let reports = self.tier_damage().into_iter().take_while(|report| {
            weight += if matches!(report.cause, Error::Missing(_)) { 1 } else { CORRUPT_WEIGHT };
            weight <= CONFIRMED_MAX
        });
        let firsts: Vec<Seq> = reports.map(|report| report.range.0).collect();
        let Some(tier) = self.tier_reader.tier().filter(|_| !firsts.is_empty()) else {
            return Ok(Vec::new());
        };
        let confirm = |seq: Seq| async move {
            match self.verify_tiered(seq).await {
                Err(error) if !error.is_damage() => Err(error),
                Ok(_) | Err(_) => Ok(()),
            }
        };
        let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, async {
            tier.prove_working().await?;
            try_join_all(firsts.iter().copied().map(confirm)).await
        });
        confirmed.await.map_err(|_| Error::Unavailable("no response in time".to_owned()))??;
        let ranges = self.tier_damage().into_iter().map(|unreadable| unreadable.range);
        Ok(ranges.filter(|(first, last)| firsts.iter().any(|seq| (first..=last).contains(&seq))).collect())
    }
}
