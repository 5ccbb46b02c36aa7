//! What a stream does when it may have lost messages that it acknowledged before their sync (broker/design/early-acks.md).
//! Feature level 7.
//!
//! It skips every sequence that those can have had, and remembers that. This begins no history: no sequence gets a second
//! message, so the position of a reader that has some of the lost ones stays valid.

use levee_protocol::api::fsync;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use prost::Message;

use super::state::Settings;
use super::{Outcome, Reply, StreamMachine, gap};
use crate::old_rules::{Rules, with_connector_mark};

/// Nothing can repair a loss, so it is reported until an operator has had the time to see it. This is an apply rule.
const REPORTED_FOR: Nanos = Nanos::from_secs(24 * 3600);
/// With more losses before the last one, the oldest two become one that covers both. This is an apply rule.
const EARLIER_MAX: usize = 4;

/// A recovery from a power cut that may have taken acknowledged messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PossibleLoss {
    /// When the stream came back.
    pub at: Timestamp,
    /// Nothing up to this sequence was lost.
    pub last_certain: Seq,
    /// When that sequence was assigned. A lost message was acknowledged later, but may have been sent earlier.
    pub last_certain_at: Timestamp,
    /// The last sequence that was skipped.
    pub skipped_to: Seq,
}

/// A field of the state row. Fields are pinned: never renumber, add at the end.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct StoredLoss {
    #[prost(sint64, tag = "1")]
    at: i64,
    #[prost(uint64, tag = "2")]
    last_certain: u64,
    #[prost(sint64, tag = "3")]
    last_certain_at: i64,
    #[prost(uint64, tag = "4")]
    skipped_to: u64,
}

impl StoredLoss {
    fn is_recent(&self, now: Timestamp) -> bool {
        now.since(Timestamp(self.at)) < REPORTED_FOR
    }

    fn decode(&self) -> PossibleLoss {
        PossibleLoss {
            at: Timestamp(self.at),
            last_certain: Seq(self.last_certain),
            last_certain_at: Timestamp(self.last_certain_at),
            skipped_to: Seq(self.skipped_to),
        }
    }
}

impl StreamMachine {
    /// Whether the stream's configuration lets it acknowledge publishes before their sync.
    #[must_use]
    pub fn acks_early(&self) -> bool {
        self.config().is_some_and(|config| fsync::is_background(&with_connector_mark(config, self.level)))
    }

    /// The last time that the stream may have lost acknowledged messages.
    #[must_use]
    pub fn possible_loss(&self) -> Option<PossibleLoss> {
        self.possible_loss.as_ref().map(StoredLoss::decode)
    }

    /// The possible losses of the last day, oldest first.
    #[must_use]
    pub fn recent_losses(&self, now: Timestamp) -> Vec<PossibleLoss> {
        let all = self.earlier_losses.iter().chain(&self.possible_loss);
        all.filter(|loss| loss.is_recent(now)).map(StoredLoss::decode).collect()
    }

    pub(super) fn skip_unsynced(&mut self, settings: &Settings, messages_max: u64) -> Outcome {
        let mut outcome = Outcome::reply(Reply::None);
        // Such a stream stores no publish. The entry that made it so was synced, and so were all before it.
        if settings.is_frozen || settings.config.sealed || settings.config.mirror.is_some() {
            return outcome;
        }
        let last = self.messages.last;
        outcome.events.extend(gap::leave(&mut self.messages, last.saturating_add(messages_max)));
        self.producers.note_possible_loss();
        // A second gap directly behind the first makes no skipped sequence certain.
        let earlier = self.possible_loss.filter(|earlier| earlier.skipped_to == last);
        if earlier.is_none() && self.level.keeps_earlier_losses() {
            self.keep_last_loss();
        }
        self.possible_loss = Some(StoredLoss {
            at: self.clock.0,
            last_certain: earlier.map_or(last, |earlier| earlier.last_certain),
            last_certain_at: self.messages.last_time.0,
            skipped_to: self.messages.last,
        });
        outcome
    }

    fn keep_last_loss(&mut self) {
        let (losses, now) = (&mut self.earlier_losses, self.clock);
        losses.extend(self.possible_loss);
        losses.retain(|loss| loss.is_recent(now));
        if losses.len() > EARLIER_MAX {
            let StoredLoss { last_certain, last_certain_at, .. } = losses.remove(0);
            losses[0] = StoredLoss { last_certain, last_certain_at, ..losses[0] };
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::bucket::CONNECTORS_DESCRIPTION;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;

    use super::*;
    use crate::testing::Bench;

    /// The reported ranges after power cuts at these hours, each of which follows one message and skips nine sequences.
    fn reported(level: u32, hours: &[i64]) -> Vec<(u64, u64)> {
        let (mut bench, mut now) = (Bench::default(), Timestamp(1));
        let config = Box::new(StreamConfig { name: "S".into(), ..StreamConfig::default() });
        bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(level) });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        for hour in hours {
            now = Timestamp(Nanos::from_secs(3600).0 * hour);
            bench.machine.messages.skip_to(bench.machine.messages.last + 1);
            bench.apply(&StreamCommand::SkipUnsynced { now, messages_max: 9 });
        }
        bench.machine.recent_losses(now).iter().map(|loss| (loss.last_certain.0, loss.skipped_to.0)).collect()
    }

    #[test]
    fn every_loss_is_reported_for_a_day_whatever_follows_it() {
        assert_eq!(reported(8, &[1, 2]), [(1, 10), (11, 20)]);
        assert_eq!(reported(8, &[1, 20, 26]), [(11, 20), (21, 30)]);
        assert_eq!(
            reported(8, &[1, 30, 31, 32, 33, 34, 35, 36]),
            [(11, 40), (41, 50), (51, 60), (61, 70), (71, 80)]
        );
        assert_eq!(reported(7, &[1, 2]), [(11, 20)]);
    }

    #[test]
    fn the_bucket_of_connectors_is_known_by_its_description_at_level_7_and_then_by_its_mark() {
        let acks_early = |level, description: &str, is_marked| {
            let (mut bench, now) = (Bench::default(), Timestamp(1));
            let mut config = Box::new(StreamConfig {
                name: "KV_b".into(),
                description: description.into(),
                metadata: [(fsync::KEY.into(), fsync::BACKGROUND.into())].into(),
                ..StreamConfig::default()
            });
            config.set_connector_bucket(is_marked);
            bench.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(level) });
            bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
            assert_eq!(bench.machine.check_transactional().is_err(), bench.machine.acks_early());
            bench.machine.acks_early()
        };

        assert_eq!([7, 8].map(|level| acks_early(level, CONNECTORS_DESCRIPTION, false)), [false, true]);
        assert_eq!([7, 8].map(|level| acks_early(level, "", true)), [true, false]);
    }
}
