//! The digests by which two sites compare their copies of a stream.

use std::hash::Hasher as _;

use levee_protocol::api::site::inventory::{Inventory, RANGES_MAX, RangeDigest};
use levee_protocol::ids::Seq;
use siphasher::sip::SipHasher13;

use super::{MessageView, StreamMachine, gap};
use crate::feed::standby::time_of;

impl StreamMachine {
    /// An inventory whose ranges have only their ends: `ends`, or else those that divide the stream evenly. The caller fills in
    /// each with [`Self::range_digest`], and can let commands be applied in between.
    #[must_use]
    pub fn blank_inventory(&self, mut ends: Vec<u64>, after_seq: u64) -> Inventory {
        let last_seq = self.messages.last;
        if ends.is_empty() {
            let before = self.messages.first.saturating_sub(1).min(last_seq);
            let width = (last_seq - before - gap::wide_seqs(&self.messages)).div_ceil(RANGES_MAX as u64);
            let beyond_gaps = |seq| {
                gap::wide_runs(&self.messages).fold(seq, |seq: u64, (first, last)| {
                    if seq + 1 >= first { seq + last - first + 1 } else { seq }
                })
            };
            ends.extend(
                (1..=RANGES_MAX as u64).map(|index| last_seq.min(beyond_gaps(before + index * width))),
            );
            ends.dedup();
        }
        Inventory {
            last_seq,
            messages: self.messages.count,
            messages_after: self.messages.count_from(after_seq.saturating_add(1)),
            promotion_seq: Some(self.site().promotion_point()),
            ranges: ends.into_iter().map(|last| RangeDigest { last, ..RangeDigest::default() }).collect(),
            reached_limit: None,
        }
    }

    /// Describes the live messages within `first..=last`. It takes one step for each run of them, and one read.
    #[must_use]
    pub fn range_digest(&self, first: u64, last: u64, view: &dyn MessageView) -> RangeDigest {
        let (mut hasher, mut messages, mut newest) = (SipHasher13::new(), 0, None);
        for (from, to) in self.stored().runs(first.min(self.messages.last + 1), last) {
            hasher.write(&from.to_le_bytes());
            hasher.write(&to.to_le_bytes());
            (messages, newest) = (messages + to - from + 1, Some(to));
        }
        let newest = newest.and_then(|seq| time_of(Seq(seq), view)).map(|time| time.0);
        RangeDigest { last, messages, digest: hasher.finish(), newest }
    }
}
