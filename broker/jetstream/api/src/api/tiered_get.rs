//! Gets of tiered messages. A get that misses the cache waits for the fetch without any lock, and then runs again. It has passed
//! the read barrier already, and later state is as valid for it as that of the first attempt.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{MessageView, ReadFailed, StreamMachine, SubjectSpans, WantedTally};
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_replica::stream::Replica;
use levee_replica::stream::tier_reads::FetchFailed;
use levee_runtime::clock;
use levee_tier::Fetch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The time for all fetches of one get.
const TOTAL_WAIT_MAX: Duration = Duration::from_secs(30);
/// The latest fetches of a get stay cached, because its next attempt may need several of them.
const HELD_MAX: usize = 4;
/// The fetches that a multi-last get runs at a time.
const PREFETCH_MAX: usize = 16;
/// More than a batch may send.
const COLLECTED_BYTES_MAX: usize = 80 << 20;

/// Why a get gives up on tiered messages.
#[derive(Debug, thiserror::Error)]
pub(super) enum WaitFailed {
    #[error(transparent)]
    Fetch(#[from] FetchFailed),
    #[error("too many gets are waiting for the object store")]
    TooMany,
    #[error("reading the messages from the object store took too long")]
    TooSlow,
}

/// One get's wait for the object store.
pub(super) struct TierWait {
    begun: Instant,
    held: VecDeque<Fetch>,
    _permit: OwnedSemaphorePermit,
}

impl TierWait {
    pub(super) fn begin(permits: &Arc<Semaphore>) -> Result<Self, WaitFailed> {
        let permit = Arc::clone(permits).try_acquire_owned().map_err(|_| WaitFailed::TooMany)?;
        Ok(Self { begun: clock::monotonic(), held: VecDeque::new(), _permit: permit })
    }

    /// Returns when the get, which missed this message, should run again.
    pub(super) async fn fetch(&mut self, replica: &Replica, seq: Seq) -> Result<(), WaitFailed> {
        if self.begun.elapsed() >= TOTAL_WAIT_MAX {
            return Err(WaitFailed::TooSlow);
        }
        self.held.truncate(HELD_MAX - 1);
        if let Some(fetch) = replica.fetch_tiered(seq).await? {
            self.held.push_front(fetch);
        }
        Ok(())
    }
}

/// Copies of the tiered messages that earlier attempts of a multi-last get have read. Its messages may be spread over more
/// frames than the cache holds.
#[derive(Default)]
pub(super) struct Collected {
    records: RefCell<BTreeMap<Seq, Record>>,
    bytes: Cell<usize>,
}

impl Collected {
    /// Like [`Replica::try_read_messages`], with a view that uses and extends the copies.
    pub(super) fn read<T, E>(
        &self,
        replica: &Replica,
        mut look: impl FnMut(&StreamMachine, &dyn MessageView) -> Result<T, E>,
    ) -> Result<T, E> {
        replica.try_read_messages(|machine, view| {
            look(machine, &CollectingView { collected: self, view, last_tiered: machine.tier().last() })
        })
    }

    /// Starts the fetches of the first of these messages that are not cached.
    pub(super) fn prefetch(&self, replica: &Replica, mut seqs: impl Iterator<Item = Seq>) {
        let Ok(()) = self.read(replica, |machine, view| -> Result<(), std::convert::Infallible> {
            let tiered = seqs.by_ref().take_while(|seq| *seq <= machine.tier().last());
            tiered.filter(|seq| view.record(*seq).is_err()).take(PREFETCH_MAX).for_each(drop);
            Ok(())
        });
    }
}

struct CollectingView<'a> {
    collected: &'a Collected,
    view: &'a dyn MessageView,
    last_tiered: Seq,
}

impl MessageView for CollectingView<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        let Collected { records, bytes } = self.collected;
        if let Some(record) = records.borrow().get(&seq) {
            return Ok(Some(record.clone()));
        }
        let found = self.view.record(seq)?;
        let Some(record) =
            found.as_ref().filter(|_| seq <= self.last_tiered && bytes.get() < COLLECTED_BYTES_MAX)
        else {
            return Ok(found);
        };
        // The record itself would keep its whole frame in memory.
        let [subject, header, payload] =
            [&record.subject, &record.header, &record.payload].map(|part| Bytes::copy_from_slice(part));
        let copy = Record { seq, timestamp: record.timestamp, subject, header, payload };
        bytes.update(|bytes| bytes + copy.borrowed().framed_bytes());
        records.borrow_mut().insert(seq, copy.clone());
        Ok(Some(copy))
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.view.scan(from, visit)
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        self.view.miss_tally(wanted)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.view.subject_spans()
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.view.outlines(from, visit)
    }
}
