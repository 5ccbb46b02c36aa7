//! Hot path: reads of a log. None holds the stream's lock while it waits for the disk or the object store.

use std::ops::{ControlFlow, RangeInclusive};

use levee_broker_core::stream::topic::{SteppedStart, TimeSearch};
use levee_broker_core::stream::{MessageView, ReadFailed, Shown, StreamMachine, Visible};
use levee_protocol::api::ApiError;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use tokio::sync::futures::OwnedNotified;

use crate::log::Log;
use crate::stream::Replica;

/// How far a read has come.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// Every message up to this sequence was visited, or is removed.
    pub through: Seq,
    /// The log's [last](super::Position::last) sequence at the time.
    pub last: Seq,
    /// Its last stable sequence.
    pub stable: Seq,
    /// Whether it has passed a message that is expired or purged, but not removed yet.
    pub has_hidden: bool,
}

impl Log {
    /// Completes when the log has changed since this call, or leadership ends.
    pub fn changed(&self) -> OwnedNotified {
        self.leader.moved_owned()
    }

    /// Where readers start, and how far back they are in range.
    #[must_use]
    pub fn start(&self) -> SteppedStart {
        let now = self.replica.now(self.host.server.clock());
        self.replica.read(|machine, _| machine.stepped_start(now))
    }

    /// True only if a read of committed messages would now visit exactly these.
    #[must_use]
    pub fn still_shows(&self, shown: Shown) -> bool {
        let now = self.replica.now(self.host.server.clock());
        self.replica.read(|machine, _| machine.visible(now).still_shows(shown))
    }

    /// Visits the unexpired messages in a range of sequences: at least one if there is any, and then as many as fit into
    /// `bytes_max`. `visit` runs under the stream's lock. Fails only if it has visited none. Stops at the last stable sequence.
    pub async fn read(
        &self,
        seqs: RangeInclusive<Seq>,
        bytes_max: usize,
        visit: impl FnMut(Seq, RecordRef<'_>),
    ) -> Result<Page, ApiError> {
        self.read_visible(StreamMachine::visible, seqs, bytes_max, visit).await
    }

    /// Like [`read`](Self::read), but also visits the records of open transactions and the messages behind them.
    pub async fn read_uncommitted(
        &self,
        seqs: RangeInclusive<Seq>,
        bytes_max: usize,
        visit: impl FnMut(Seq, RecordRef<'_>),
    ) -> Result<Page, ApiError> {
        self.read_visible(|machine, now| machine.visible(now).with_uncommitted(), seqs, bytes_max, visit)
            .await
    }

    async fn read_visible(
        &self,
        visible: fn(&StreamMachine, Timestamp) -> Visible<'_>,
        seqs: RangeInclusive<Seq>,
        bytes_max: usize,
        mut visit: impl FnMut(Seq, RecordRef<'_>),
    ) -> Result<Page, ApiError> {
        let now = self.replica.now(self.host.server.clock());
        let (from, until) = seqs.into_inner();
        let (mut next, mut bytes, mut has_hidden) = (from, 0, false);
        let page = |machine: &StreamMachine, view: &dyn MessageView| {
            let last = machine.log_end();
            let visible = visible(machine, now);
            let end = visible.last_seq().min(last).min(until);
            let scanned = visible.scan(next, end, view, |scanned| {
                bytes += scanned.bytes;
                if bytes > bytes_max && next > from {
                    return ControlFlow::Break(());
                }
                match scanned.record {
                    Some(record) => visit(scanned.seq, record),
                    None => has_hidden = true,
                }
                next = scanned.seq.next();
                ControlFlow::Continue(())
            });
            // The next read meets the same error.
            scanned.or_else(|error| if next > from && !error.is_uncached() { Ok(()) } else { Err(error) })?;
            let through = visible.next_candidate(next).map_or(end, |unread| end.min(unread.previous()));
            Ok(Page { through, last, stable: machine.stable_seq().min(last), has_hidden })
        };
        with_tier(&self.replica, page).await
    }

    /// The sequence and time of the first record with at least this time in milliseconds, or without one, of a record with the
    /// highest time.
    pub async fn find_time(&self, at_least: Option<i64>) -> Result<Option<(Seq, i64)>, ApiError> {
        let mut search =
            with_tier(&self.replica, |machine, view| TimeSearch::new(machine, view, at_least)).await?;
        loop {
            if let ControlFlow::Break(found) =
                with_tier(&self.replica, |machine, view| search.step(machine, view)).await?
            {
                return Ok(found);
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Repeats a read until the messages that it needs, local or tiered, are in memory.
pub(crate) async fn with_tier<T>(
    replica: &Replica,
    mut read: impl FnMut(&StreamMachine, &dyn MessageView) -> Result<T, ReadFailed>,
) -> Result<T, ApiError> {
    // Keeps a fetched message cached until it is read.
    let mut _fetch;
    loop {
        match replica.try_read_messages(&mut read) {
            Err(ReadFailed::Tiered(seq)) => {
                _fetch = replica.fetch_tiered(seq).await.map_err(ApiError::stream_general)?
            }
            result => return result.map_err(ApiError::stream_general),
        }
    }
}
