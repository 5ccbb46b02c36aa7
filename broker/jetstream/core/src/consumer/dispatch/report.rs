//! Reports the largest lanes of a consumer, and why it waits.

use levee_protocol::api::lanes::{self, ConsumerLanes, KEY_BYTES_MAX, LANES_LISTED_MAX, Wait};
use levee_protocol::time::Timestamp;

use super::Dispatch;
use crate::consumer::lanes::{Lane, Outlines, Rule};
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// How many removed messages at the front of a lane a report steps over.
const REMOVED_MAX: usize = 4096;
/// Stands for a key that is in a message in the object store.
const UNKNOWN_KEY: &str = "?";

impl Dispatch {
    /// Makes the next polls complete the lanes, even if no client waits.
    pub fn prepare_lanes(&mut self) {
        if let Some(sorter) = &mut self.sorter {
            sorter.prepare_report();
        }
    }

    /// Whether further polls would add to the lanes.
    #[must_use]
    pub fn is_sorting(&self) -> bool {
        self.sorter.as_ref().is_some_and(|sorter| sorter.is_due)
    }

    /// The lanes as of the last poll.
    pub fn lanes(
        &self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<ConsumerLanes, ReadFailed> {
        let pending = self.count_undelivered(stream);
        let waits_for = self.waits_for(pending, now);
        let mut report = ConsumerLanes { waits_for, num_unsorted: pending, ..ConsumerLanes::default() };
        let lanes = self.sorter.as_ref().map(|sorter| &sorter.lanes);
        let Some(lanes) = lanes.filter(|lanes| !lanes.rule.is_plain()) else { return Ok(report) };
        report.num_lanes = lanes.num_backlogged();
        report.num_unsorted = pending.saturating_sub(lanes.num_queued());
        for lane in lanes.largest(LANES_LISTED_MAX) {
            report.lanes.extend(describe(lane, &lanes.rule, stream, view)?);
        }
        report.keep_largest();
        Ok(report)
    }

    fn waits_for(&self, pending: u64, now: Timestamp) -> Option<Wait> {
        let is_first = self.ready.is_empty() && self.slots.due().is_empty();
        let is_blocked = self
            .sorter
            .as_ref()
            .is_some_and(|sorter| sorter.lanes.num_backlogged() > 0 && sorter.lanes.head().is_none());
        let reasons = [
            (self.paused_until(now).is_some(), Wait::Resume),
            (is_first && pending == 0, Wait::Messages),
            (self.ready.is_empty() && self.room() == 0, Wait::Acks),
            (self.is_sorting(), Wait::Sorting),
            (is_first && self.has_lane_its_share(), Wait::Acks),
            (is_first && is_blocked, if self.extensions.key.is_some() { Wait::Keys } else { Wait::Acks }),
            (!self.has_taker() || self.has_backpressure, Wait::Workers),
        ];
        reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }
}

/// Lanes store only the hashes of their keys, so the key comes from the oldest message.
fn describe(
    lane: &Lane,
    rule: &Rule,
    stream: &StreamMachine,
    view: &dyn MessageView,
) -> Result<Option<lanes::Lane>, ReadFailed> {
    let oldest = (0..).zip(lane.messages().take(REMOVED_MAX)).find(|(_, seq)| stream.stored().contains(*seq));
    let Some((removed, seq)) = oldest else { return Ok(None) };
    let Some(outline) = Outlines(view).record(seq)? else { return Ok(None) };
    let text = |key: &[u8]| String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_MAX)]).into_owned();
    let whole = if rule.needs_contents() { view.record(seq) } else { Ok(None) };
    let key = match whole {
        Err(ReadFailed::Tiered(_)) => Some(UNKNOWN_KEY.to_owned()),
        whole => rule.key(whole?.as_ref().unwrap_or(&outline).borrowed()).map(|key| text(&key)),
    };
    Ok(Some(lanes::Lane {
        key,
        level: rule.filter_of(lane.id).map(|filter| filter.as_str().to_owned()),
        backlog: lane.backlog() - removed,
        in_flight: lane.in_flight.into(),
        oldest: outline.timestamp,
    }))
}
