//! *Late arrivals*: the messages beyond a standby's promotion point (broker/design/sites.md). Feature level 4.
//!
//! A promotion takes them out of the stream at once, but not out of the store. The leader then imports them into a stream of
//! their own, and releases them. So a promotion waits for no copy, and fails for none.

use std::ops::ControlFlow;

use levee_protocol::api::site::{DIVERGED_FROM_KEY, IMPORT_SITE, SetAside, diverged_config, diverged_name};
use levee_protocol::api::{PublishIntent, StreamConfig};
use levee_protocol::ids::Seq;
use levee_protocol::mirror::FetchAnswer;
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Nanos;
use serde::{Deserialize, Serialize};

use super::effects::{Effect, Effects};
use super::role::UnreachedCut;
use super::{Site, SiteMut};
use crate::feed::seed::{finished, is_full, push};
use crate::old_rules::Rules;
use crate::rows::RowKind;
use crate::stream::index::deleted::DeletedSet;
use crate::stream::messages::Removals;
use crate::stream::reads::Reads;
use crate::stream::{Change, Event, MessageView, Outcome, ReadFailed, Reply};

/// The late arrivals of one promotion. Field names are persisted.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct LateArrivals {
    /// The name of the stream at the promotion.
    promoted: String,
    /// The epoch that the promotion ended.
    epoch: u64,
    /// The promotion point.
    after_seq: u64,
    /// The standby's last sequence.
    pub last_seq: u64,
    messages: u64,
    bytes: u64,
    is_released: bool,
}

impl LateArrivals {
    /// The configuration of the stream that gets them. Its description tells it from others that had its name.
    #[must_use]
    pub fn target_config(&self, current: &StreamConfig) -> StreamConfig {
        let Self { promoted, after_seq, last_seq, .. } = self;
        let former = StreamConfig { name: promoted.clone(), ..current.clone() };
        StreamConfig {
            description: format!(
                "Messages of {promoted} after sequence {after_seq} and up to {last_seq}, which its promotion set aside"
            ),
            // The account may require a limit.
            max_bytes: if current.max_bytes > 0 { i64::try_from(self.bytes).unwrap_or(i64::MAX) } else { -1 },
            max_msg_size: -1,
            duplicate_window: Nanos::ZERO,
            ..diverged_config(&former, &self.target())
        }
    }

    fn target(&self) -> String {
        diverged_name(&self.promoted, self.epoch)
    }
}

/// The sequences of the late arrivals that the store still has.
#[derive(Debug)]
pub(super) struct LateSeqs(pub(super) DeletedSet);

impl Default for LateSeqs {
    fn default() -> Self {
        Self(DeletedSet::of_kind(RowKind::LateArrival))
    }
}

impl<'a> Site<'a> {
    /// Empty if the message is removed or tiered, so that a publish that expects its id is refused.
    fn msg_id_of(self, seq: Seq, view: &dyn MessageView) -> Result<String, ReadFailed> {
        if !self.messages.is_live(seq.0) || seq <= self.messages.tier.last() {
            return Ok(String::new());
        }
        let record = view.record(seq)?.ok_or_else(|| ReadFailed::missing(seq))?;
        let id = PublishIntent::parse(&record.header).ok().and_then(|intent| intent.msg_id);
        Ok(id.unwrap_or_default().to_owned())
    }

    /// The oldest late arrivals that no other stream has yet.
    #[must_use]
    pub fn late_arrivals(self) -> Option<&'a LateArrivals> {
        self.state.common.late.iter().find(|late| !late.is_released)
    }

    /// Those, or else the ones of the last promotion.
    pub(super) fn set_aside_report(self) -> Option<SetAside> {
        let late = self.late_arrivals().or_else(|| self.state.common.late.last())?;
        let (stream, messages, is_stored) = (late.target(), late.messages, late.is_released);
        Some(SetAside { stream, messages, is_stored, error: String::new() })
    }

    /// Whether the store holds a late arrival in an inclusive range.
    pub(in crate::stream) fn has_late_within(self, first: Seq, last: Seq) -> bool {
        self.state.late.0.runs(first.0, last.0).next().is_some()
    }

    /// The first live message or late arrival from a sequence on.
    #[must_use]
    pub fn next_stored(self, from: Seq) -> Option<Seq> {
        let live = self.messages.next_live(from.0).map(Seq);
        if self.state.late.0.is_empty() {
            return live;
        }
        let late = self.state.late.0.runs(from.0, self.messages.last).next().map(|(first, _)| Seq(first));
        live.into_iter().chain(late).min()
    }

    /// The next part of `late`, for a stream that has imported the sequences up to `after`.
    pub fn read_late(
        self,
        late: &LateArrivals,
        after: u64,
        view: &dyn MessageView,
    ) -> Result<FetchAnswer, ReadFailed> {
        let mut answer = FetchAnswer { from: after + 1, through: late.last_seq, ..FetchAnswer::default() };
        let mut block = BlockBuilder::timed(0);
        let runs = self.state.late.0.runs(after.max(late.after_seq) + 1, late.last_seq);
        let mut wanted = runs.flat_map(|(first, last)| first..=last).peekable();
        let Some(first) = wanted.peek().copied() else { return Ok(answer) };
        let scanned = view.scan(Seq(first), &mut |seq, record| {
            if wanted.next_if_eq(&seq.0).is_some() {
                push(&mut answer, &mut block, seq.0, &record);
            }
            let goes_on = wanted.peek().is_some_and(|next| *next > seq.0) && !is_full(&answer, &block);
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let Some(last) = answer.seqs.last().copied() else {
            return Err(scanned.err().unwrap_or_else(|| ReadFailed::missing(Seq(first))));
        };
        // If the scan failed, the next part begins with that failure.
        if wanted.peek().is_some() {
            answer.through = last;
        }
        Ok(finished(answer, block, self.clock))
    }

    /// Whether this standby was created for another stream's late arrivals. It has no origin to take over from.
    pub(super) fn takes_late_arrivals(self, standby: &StreamConfig) -> bool {
        self.level.has_promotion_points()
            && standby.standby_of() == Some(IMPORT_SITE)
            && standby.restoring_from().is_none()
            && standby.metadata.contains_key(DIVERGED_FROM_KEY)
    }
}

impl SiteMut<'_> {
    /// Returns a stream that has just been promoted to its promotion point. The events report the late arrivals as removed.
    pub(in crate::stream) fn return_to_point(
        &mut self,
        unreached: Option<&UnreachedCut>,
        view: &dyn MessageView,
        removals: &mut Removals,
    ) -> Result<(Effects, Vec<Event>), ReadFailed> {
        let mut effects = Effects::default();
        let reads = &Reads::stored_only(view);
        if !self.state.common.late.is_empty() {
            self.state.edit().late.retain(|late| !late.is_released);
        }
        let Some(UnreachedCut { cut, .. }) = unreached else { return Ok((effects, Vec::new())) };
        let last = self.messages.last;
        let Some(point) = cut.point.filter(|point| *point != last) else { return Ok((effects, Vec::new())) };
        // What the origin has securely deleted is not copied anywhere.
        let erased = self.read().pending_erasures();
        self.remove_all(0, erased.into_iter().map(|seq| (seq, seq)), reads, removals)?;
        // Nor is what it may yet abort.
        let uncommitted = cut.late_uncommitted(last);
        self.remove_all(0, uncommitted.iter(), reads, removals)?;
        let mut late = Removals::default();
        self.messages.remove_run((point + 1, last), &mut |_, _| true, reads, &mut late)?;
        self.messages.resolve_bounds(reads)?;
        // In the new history, their sequences were skipped.
        self.messages.last_used = self.messages.last_live().unwrap_or(0);
        // Their retries must be stored.
        effects.push(Effect::ForgetWrites { after: point });
        effects.push(Effect::SetLastMsgId(self.read().msg_id_of(Seq(point), view)?));
        if late.count > 0 {
            late.runs.iter().for_each(|(first, last)| self.state.late.0.insert_run(*first, *last));
            let arrivals = LateArrivals {
                promoted: self.read().config().map(|config| config.name.clone()).unwrap_or_default(),
                epoch: self.read().lineage().epoch().saturating_sub(1),
                after_seq: point,
                last_seq: last,
                messages: late.count,
                bytes: late.bytes,
                is_released: false,
            };
            self.state.edit().late.push(arrivals);
        }
        let removed = |(first, last)| Event::Removed { first: Seq(first), last: Seq(last) };
        Ok((effects, late.runs.into_iter().map(removed).collect()))
    }

    pub(in crate::stream) fn release_late(&mut self, through: u64) -> Outcome {
        let mut outcome = Outcome::reply(Reply::None);
        let removed = |(first, last)| Change::Removed { first: Seq(first), last: Seq(last) };
        outcome.changes.extend(self.state.late.0.runs(0, through).map(removed));
        self.state.late.0.remove_range(0, through.saturating_add(1));
        self.state.edit().late.iter_mut().for_each(|late| late.is_released |= late.last_seq <= through);
        outcome
    }
}
