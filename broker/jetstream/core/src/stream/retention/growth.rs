//! Hot path: by how much a block will enlarge a stream, after what it replaces and evicts. The leader charges that to the account
//! before it proposes the block. It reads no message, and no apply rule depends on it.

use levee_protocol::api::{PublishIntent, Rollup};
use levee_protocol::record::RecordRef;

use crate::stream::StreamMachine;
use crate::stream::state::Settings;

/// The effect of a block on the size of each replica.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Growth {
    /// The additional bytes. The oldest messages, which the stream's limits evict, count with the average size.
    pub bytes: u64,
    /// The size that evictions keep the stream within, whatever else is in flight.
    pub ceiling: Option<u64>,
}

impl StreamMachine {
    /// The growth by these publishes.
    #[must_use]
    pub fn growth_by_messages<'a>(&self, messages: impl Iterator<Item = RecordRef<'a>>) -> Growth {
        let (mut count, mut bytes) = (0, 0);
        for record in messages {
            let replaced = self.settings.as_ref().and_then(|settings| self.replaced_bytes(settings, &record));
            count += u64::from(replaced.is_none());
            bytes += record.stored_bytes(self.messages.storage).saturating_sub(replaced.map_or(0, u64::from));
        }
        self.growth(count, bytes)
    }

    /// The growth by a block of which only the size is known.
    #[must_use]
    pub fn growth_by_bytes(&self, bytes: u64) -> Growth {
        self.growth(0, bytes)
    }

    /// What a message frees on its own subject, if it replaces a message there.
    fn replaced_bytes(&self, settings: &Settings, record: &RecordRef<'_>) -> Option<u32> {
        let (config, limit) = (&settings.config, settings.limits.per_subject);
        let rolls_up = config.allow_rollup_hdrs
            && !record.header.is_empty()
            && PublishIntent::parse(record.header).is_ok_and(|intent| intent.rollup == Some(Rollup::Subject));
        if config.subject_transform.is_some() || !(rolls_up || limit.is_some()) {
            return None;
        }
        let entry = self.messages.present_subject(record.subject)?;
        if rolls_up {
            return Some(entry.last_bytes);
        }
        // While messages wait for triggers, a new one frees nothing, and the subject's list may be very long.
        let limit = limit.filter(|_| {
            self.messages.triggers.surplus_from.is_none() && self.messages.overdue.size().count == 0
        });
        // Not the oldest, which a message in flight may replace first.
        limit.filter(|limit| entry.count >= *limit).and_then(|_| entry.smallest_bytes())
    }

    fn growth(&self, count: u64, bytes: u64) -> Growth {
        let messages = &self.messages;
        let evicts = !messages.sweeps.suspend_size_limits()
            && messages.transactions.totals().open == 0
            && !messages.triggers.covers(messages.first);
        let settings = self.settings.as_ref().filter(|_| evicts);
        let (max_msgs, ceiling) = settings.map(|settings| settings.limits.evicting()).unwrap_or_default();
        let excess = |size: u64, max: Option<u64>| max.map_or(0, |max| size.saturating_sub(max));
        let average = (messages.bytes / messages.count.max(1)).max(1);
        let by_bytes = excess(messages.bytes.saturating_add(bytes), ceiling).div_ceil(average);
        let by_count = excess(messages.count + count, max_msgs);
        let added = bytes.saturating_sub(by_bytes.max(by_count).saturating_mul(average));
        // Nothing bounds the error of the average under `max_msgs`. One byte stops the stream once its account is over the limit.
        Growth { bytes: added.max(u64::from(by_count > by_bytes)), ceiling }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::{Block, BlockBuilder};
    use levee_protocol::time::Timestamp;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);

    fn stream(config: StreamConfig) -> Bench {
        let config =
            Box::new(StreamConfig { subjects: vec!["s.*".into()], allow_rollup_hdrs: true, ..config });
        let mut bench = Bench::default();
        bench.apply(&StreamCommand::Configure { now: NOW, created: NOW, revision: 1, config });
        bench
    }

    /// A block of messages, each with a subject, whether it is a rollup, and the size of its payload.
    fn block(messages: &[(u8, bool, usize)]) -> Block {
        let mut block = BlockBuilder::default();
        for (subject, rolls_up, bytes) in messages {
            let header = if *rolls_up { "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n" } else { "" };
            block.push(format!("s.{subject}").as_bytes(), header.as_bytes(), &vec![0; *bytes]);
        }
        block.finish(NOW)
    }

    /// Applies a block, and returns its predicted and its real growth.
    fn apply(bench: &mut Bench, block: Block) -> (u64, u64) {
        let predicted = bench.machine.growth_by_messages((0..block.count()).map(|at| block.record(at)));
        let before = bench.machine.bytes();
        bench.apply(&StreamCommand::Publish(block));
        (predicted.bytes, bench.machine.bytes().saturating_sub(before))
    }

    #[test]
    fn a_stream_that_discards_new_messages_evicts_nothing() {
        let limited = |discard| stream(StreamConfig { max_bytes: 100, discard, ..StreamConfig::default() });

        let growth = |discard| limited(discard).machine.growth_by_bytes(150);

        assert_eq!(growth(DiscardPolicy::Old), Growth { bytes: 100, ceiling: Some(100) });
        assert_eq!(growth(DiscardPolicy::New), Growth { bytes: 150, ceiling: None });
    }

    proptest! {
        #[test]
        fn the_prediction_is_exact_for_messages_of_one_size(
            (max_msgs, max_bytes, max_msgs_per_subject) in (0_i64..6, 100_i64..900, 0_i64..4),
            subjects in prop::collection::vec(0_u8..4, 1..40),
        ) {
            let mut bench =
                stream(StreamConfig { max_msgs, max_bytes, max_msgs_per_subject, ..StreamConfig::default() });

            for subject in subjects {
                let (predicted, real) = apply(&mut bench, block(&[(subject, false, 50)]));

                prop_assert!(predicted == real || (max_msgs > 0 && (predicted, real) == (1, 0)), "{predicted} for {real}");
            }
        }

        #[test]
        fn replacements_never_free_less_than_predicted(
            max_msgs_per_subject in 0_i64..4,
            blocks in prop::collection::vec(
                prop::collection::vec((0_u8..3, prop::bool::weighted(0.2), 0_usize..200), 1..6),
                1..20,
            ),
        ) {
            let mut bench = stream(StreamConfig { max_msgs_per_subject, ..StreamConfig::default() });

            for messages in blocks {
                let (predicted, real) = apply(&mut bench, block(&messages));

                prop_assert!(predicted >= real, "{predicted} < {real}");
            }
        }
    }
}
