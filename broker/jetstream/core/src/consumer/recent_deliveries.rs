//! Hot path: the timestamps of recently delivered messages, so that an ack can be matched to its message without a read.

use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

/// 1 MiB for one consumer.
const SLOTS_MAX: u64 = 1 << 16;

/// A direct-mapped cache that grows with the number of unacked messages.
#[derive(Debug, Default)]
pub(crate) struct RecentDeliveries(Vec<(Seq, Timestamp)>);

impl RecentDeliveries {
    pub(crate) fn record(&mut self, seq: Seq, stored_at: Timestamp, unacked: u64) {
        let slots = (2 * unacked).clamp(1, SLOTS_MAX).next_power_of_two() as usize;
        if self.0.len() < slots {
            let before = std::mem::replace(&mut self.0, vec![(Seq::NONE, Timestamp::ZERO); slots]);
            before.into_iter().filter(|(seq, _)| *seq != Seq::NONE).for_each(|entry| self.put(entry));
        }
        self.put((seq, stored_at));
    }

    /// False also for a delivery that was evicted.
    pub(crate) fn contains(&self, seq: Seq, stored_at: Timestamp) -> bool {
        self.0.get(self.slot(seq)) == Some(&(seq, stored_at))
    }

    fn put(&mut self, entry: (Seq, Timestamp)) {
        let slot = self.slot(entry.0);
        self.0[slot] = entry;
    }

    fn slot(&self, seq: Seq) -> usize {
        seq.0 as usize & self.0.len().saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unacked_deliveries_survive_growth_and_match_only_their_own_time() {
        let mut recent = RecentDeliveries::default();
        assert!(!recent.contains(Seq(1), Timestamp(7)));

        (1..=1000).for_each(|seq| recent.record(Seq(seq), Timestamp(7), seq));

        assert!((1..=1000).all(|seq| recent.contains(Seq(seq), Timestamp(7))));
        assert!(!recent.contains(Seq(1), Timestamp(8)));
        assert!(!recent.contains(Seq(2049), Timestamp(7)));
    }
}
