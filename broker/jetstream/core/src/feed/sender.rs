//! The origin's end of a feed.

use std::sync::Arc;

use levee_protocol::api::ApiError;
use levee_protocol::command::site::{Registration, RemoteStream};
use levee_protocol::feed::{Progress, Subscribe, Update};
use levee_protocol::ids::Seq;
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::{Nanos, Timestamp};
use prost::Message;

use super::changes::ChangeTracker;
use super::lease::LeaseTracker;
use super::retained::CopyBudget;
use super::seed::Seeded;
use crate::mirror::server::{BYTES_MAX, empty_response, respond_at};
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// An idle feed sends an empty update this often, and a busy one counts what is pending this often.
const HEARTBEAT: Nanos = Nanos::from_secs(1);
/// The largest window that a reader is granted.
const WINDOW_BYTES_MAX: u64 = 64 << 20;
/// A window is not divided into smaller updates, because each costs the reader a commit.
const PART_BYTES_MIN: u64 = 16 << 10;
/// Entries of the duplicate window that one update covers: 256 KiB, if all their messages are removed.
const IDS_MAX: Threshold<usize> = Threshold::new("feed.ids", if cfg!(test) { 16 } else { 8192 }, 4);

/// Decides what an origin sends to one reader. It is valid for one leader of the origin.
#[derive(Debug)]
pub struct FeedSender {
    /// `from` is the next sequence to look at.
    request: FetchRequest,
    /// The reader, as its first request describes it.
    copy: Reader,
    /// Where the next update begins, if sequences were passed over since the last one.
    passed_from: Option<u64>,
    number: u64,
    sent_bytes: u64,
    consumed_bytes: u64,
    window_bytes: u64,
    sent_at: Timestamp,
    counted_at: Timestamp,
    standby: Option<(ChangeTracker, Seeded)>,
    /// Only a standby has one.
    lease: Option<LeaseTracker>,
}

/// What the origin does next.
#[derive(Debug)]
pub enum Next {
    /// Send this, and poll again.
    Send(Box<Update>),
    /// Poll again, after other tasks had their turn.
    Continue,
    /// Poll again when the stream has changed, the reader has reported progress, or this time has passed.
    Wait(Nanos),
    /// Poll again when this message has been fetched from the object store.
    Fetch(Seq),
}

impl FeedSender {
    /// Starts a feed. A standby must be [registered](crate::stream::Site::standbys) and be a copy of this stream.
    pub fn new(machine: &StreamMachine, subscribe: Subscribe) -> Result<Self, ApiError> {
        let Subscribe { mut request, window_bytes, standby, .. } = subscribe;
        let copy = request.reader.take().unwrap_or_default();
        let reader = RemoteStream { site: copy.site.clone(), stream: copy.stream.clone() };
        let lease = standby.is_some().then(|| LeaseTracker::new(reader.clone()));
        request.until = 0;
        let standby = match standby {
            Some(position) => {
                let tracker = ChangeTracker::new(machine, reader, &position)?;
                request = FetchRequest {
                    from: position.last_seq + 1,
                    accepts_compression: request.accepts_compression,
                    ..FetchRequest::default()
                };
                Some((tracker, Seeded::new(&position.seeded)))
            }
            None => None,
        };
        Ok(Self {
            request,
            copy,
            passed_from: None,
            number: 0,
            sent_bytes: 0,
            consumed_bytes: 0,
            window_bytes: window_bytes.min(WINDOW_BYTES_MAX),
            sent_at: Timestamp::ZERO,
            counted_at: Timestamp::ZERO,
            standby,
            lease,
        })
    }

    /// Takes the memory for copies of removed messages from a budget that other feeds share.
    #[must_use]
    pub fn sharing(mut self, budget: &Arc<CopyBudget>) -> Self {
        if let Some((tracker, _)) = &mut self.standby {
            tracker.cuts.budget = Arc::clone(budget);
        }
        self
    }

    /// Whether the caller may compress the block of an update.
    #[must_use]
    pub fn accepts_compression(&self) -> bool {
        self.request.accepts_compression
    }

    /// Takes the reader's credit.
    pub fn on_progress(&mut self, progress: &Progress) {
        self.consumed_bytes = progress.consumed_bytes.clamp(self.consumed_bytes, self.sent_bytes);
        self.window_bytes = progress.window_bytes.min(WINDOW_BYTES_MAX);
        if let Some(lease) = &mut self.lease {
            lease.on_progress(self.consumed_bytes, progress.stored_seq.min(self.request.from - 1));
        }
    }

    /// What to propose after a standby's report, if its lease is due.
    #[must_use]
    pub fn renewal(&self, machine: &StreamMachine) -> Option<Registration> {
        self.lease.as_ref()?.renewal(machine)
    }

    /// Goes on as if the [`renewal`](Self::renewal) had been stored. Until one is, the origin may be unable to verify the standby.
    pub fn waive_renewal(&mut self) {
        self.lease.iter_mut().for_each(LeaseTracker::waive);
    }

    /// Whether the reader's window has room for another update.
    #[must_use]
    pub fn has_credit(&self) -> bool {
        self.sent_bytes - self.consumed_bytes < self.window_bytes.max(1)
    }

    /// The next step. An error ends the feed.
    pub fn poll(
        &mut self,
        machine: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Next, ApiError> {
        if !self.has_credit() {
            return Ok(Next::Wait(HEARTBEAT));
        }
        if let Some((tracker, _)) = &mut self.standby
            && !tracker.cuts.may_advance(machine)
        {
            return Ok(Next::Wait(ChangeTracker::INTERVAL));
        }
        let limit = self.lease.as_ref().and_then(|lease| lease.limit(machine));
        if let Some(limit) = limit.filter(|limit| *limit < self.request.from) {
            return Ok(self.pause(machine, limit, now));
        }
        self.request.count = self.counted_at.plus(HEARTBEAT) <= now;
        // With several updates in a window, the link stays busy while a report returns.
        let part = (self.window_bytes / 4).clamp(PART_BYTES_MIN, BYTES_MAX);
        self.request.bytes_max = self.window_bytes.clamp(1, part);
        let mut update = Update { number: self.number, ..Update::default() };
        // Before the tracker advances, so that a poll that ends here can be repeated.
        match self.read(&mut update, machine, view, limit, now) {
            Err(ReadFailed::Tiered(seq)) => return Ok(Next::Fetch(seq)),
            read => read.map_err(ApiError::stream_general)?,
        }
        if let Some((tracker, _)) = &mut self.standby {
            tracker.complete(machine, &mut update, now)?;
        }
        let answer = &mut update.answer;
        self.request.from = (answer.through + 1).max(answer.from);
        self.request.identity.clone_from(&answer.identity);
        // A standby follows gaps too: zero-loss mode waits for the sequence of a message that a consumer has removed.
        let has_news = if self.standby.is_some() {
            answer.through >= answer.from || update.changes.is_some() || update.cut.is_some()
        } else {
            !answer.seqs.is_empty()
        };
        answer.from = *self.passed_from.get_or_insert(answer.from);
        let heartbeat = self.sent_at.plus(HEARTBEAT);
        if !has_news && now < heartbeat {
            let is_at_end = answer.through >= answer.last_seq;
            let changes = self.standby.as_ref().map_or(HEARTBEAT, |_| ChangeTracker::INTERVAL);
            return Ok(if is_at_end {
                Next::Wait(heartbeat.since(now).min(changes))
            } else {
                Next::Continue
            });
        }
        if self.request.count {
            self.counted_at = now;
        }
        Ok(self.send(update, machine, limit, now))
    }

    /// Sends only empty updates. At the `limit` of a lease, their reports lead to the renewal, or to another attempt at it.
    fn pause(&mut self, machine: &StreamMachine, limit: u64, now: Timestamp) -> Next {
        let needs_probe = self.lease.as_ref().is_some_and(|lease| lease.needs_probe(limit));
        if !needs_probe && now < self.sent_at.plus(HEARTBEAT) {
            return Next::Wait(ChangeTracker::INTERVAL);
        }
        let answer = withheld(machine, self.request.from);
        self.send(Update { number: self.number, answer, ..Update::default() }, machine, Some(limit), now)
    }

    fn send(
        &mut self,
        mut update: Update,
        machine: &StreamMachine,
        limit: Option<u64>,
        now: Timestamp,
    ) -> Next {
        describe_origin(&mut update, machine);
        self.number += 1;
        self.sent_bytes += update.encoded_len() as u64;
        (self.passed_from, self.sent_at) = (None, now);
        if let Some(lease) = &mut self.lease
            && limit.is_some_and(|limit| lease.needs_probe(limit))
        {
            lease.on_probe(self.sent_bytes, machine.last_seq().0);
        }
        Next::Send(Box::new(update))
    }

    fn read(
        &mut self,
        update: &mut Update,
        machine: &StreamMachine,
        view: &dyn MessageView,
        limit: Option<u64>,
        now: Timestamp,
    ) -> Result<(), ReadFailed> {
        let Some((tracker, seeded)) = &mut self.standby else {
            update.answer = respond_at(machine, view, &self.request, now)?;
            machine.note_fetch(&self.copy, &self.request, &update.answer, now);
            return Ok(());
        };
        let from = self.request.from;
        if tracker.cuts.hold_messages(machine, from) && from <= machine.last_seq().0 {
            update.answer = withheld(machine, from);
            return Ok(());
        }
        let ahead = tracker.cuts.ahead();
        let ends = machine.ids_from(from).nth(IDS_MAX.get() - 1).map(|id| id.seq).into_iter().chain(limit);
        self.request.until = ends.chain(ahead.as_ref().map(|(_, last)| *last)).min().unwrap_or(0);
        seeded.read(update, machine, view, &self.request)?;
        ahead.iter().for_each(|(retained, _)| retained.complete(update, machine.clock()));
        let FetchAnswer { seqs, through, .. } = &update.answer;
        let is_sent = |seq: u64| {
            seqs.binary_search(&seq).is_ok() || (seeded.contains(seq) && machine.stored().contains(Seq(seq)))
        };
        // Finding the batches takes a pass over all producers, so it is skipped unless a message is missing.
        let with_batches = (seqs.len() as u64) < (through + 1).saturating_sub(from);
        update.removed_ids = machine.carried().removed_ids(from..=*through, is_sent, with_batches);
        Ok(())
    }
}

/// The response while the messages from a sequence on have to wait.
fn withheld(machine: &StreamMachine, from: u64) -> FetchAnswer {
    // The standby lags even if all those messages have been removed.
    let pending = Some(machine.messages_from(Seq(from)).max(1));
    FetchAnswer { through: from - 1, pending, ..empty_response(machine, from) }
}

fn describe_origin(update: &mut Update, machine: &StreamMachine) {
    update.average_bytes = machine.average_bytes();
    update.last_time = machine.last_time().0;
    update.has_origins =
        machine.config().is_some_and(|config| config.mirror.is_some() || !config.sources.is_empty());
}
