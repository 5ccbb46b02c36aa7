//! Tells from the round trips of a snapshot's chunks whether the link and the receiver's disk have capacity to spare. A queue in
//! front of either delays log entries as much as chunks. Pure: the times come in as arguments.

use std::time::Duration;

/// The bytes per second that the congested transfers of a node share, so that they end under any load.
pub(super) const CONGESTED_RATE: u64 = 64 << 20;
/// The time that a chunk may spend in queues. A quarter of the shortest round trip is added for the jitter of long links.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(5);
/// Smaller chunks would make full ones look delayed.
const MEASURED_BYTES_MIN: u64 = 384 << 10;

/// The recent history of one transfer.
#[derive(Default)]
pub(super) struct Congestion {
    shortest: Option<Duration>,
    last: Duration,
}

impl Congestion {
    pub(super) fn observe(&mut self, bytes: u64, round_trip: Duration) {
        if bytes >= MEASURED_BYTES_MIN {
            self.shortest = Some(self.shortest.unwrap_or(round_trip).min(round_trip));
            self.last = round_trip;
        }
    }

    pub(super) fn is_present(&self) -> bool {
        self.shortest.is_some_and(|shortest| self.last > shortest + shortest / 4 + QUEUE_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_congestion_while_it_lasts_and_distance_is_not() {
        let mut congestion = Congestion::default();
        congestion.observe(100, Duration::ZERO);

        let verdicts = [44, 40, 55, 56, 200, 41].map(|millis| {
            congestion.observe(512 << 10, Duration::from_millis(millis));
            congestion.is_present()
        });

        assert_eq!(verdicts, [false, false, false, true, true, false]);
    }
}
