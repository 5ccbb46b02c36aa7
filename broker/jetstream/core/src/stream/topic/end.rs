//! The end of a log, which stays before a gap until a message follows that (broker/design/kafka.md).

use levee_protocol::ids::Seq;

use crate::stream::messages::Messages;
use crate::stream::{StreamMachine, gap};

impl StreamMachine {
    /// The last sequence without the skipped ones at the end. A reader that waits for the last message would never get to those.
    #[must_use]
    pub fn log_end(&self) -> Seq {
        Seq(self.messages.last_used).max(self.log_start().previous()).min(self.last_seq())
    }
}

impl Messages {
    /// Sets [`last_used`](Self::last_used) where it is not stored: below feature level 7, in an archive and in a copy. A gap
    /// is then known by its width, and a narrower run at the end counts as removed messages.
    pub(crate) fn derive_last_used(&mut self) {
        let before = self.last_live().unwrap_or_else(|| self.log_start.exact.saturating_sub(1));
        self.last_used = if gap::is_wide(before + 1, self.last) { before } else { self.last };
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{PurgeRequest, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::feed::gap::WIDTH_MIN;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::testing::Bench;

    const NOW: Timestamp = Timestamp(1);

    fn with_gap(level: FeatureLevel, messages: u64, width: u64) -> Bench {
        let (mut stream, now) = (Bench::default(), NOW);
        let config = Box::new(StreamConfig { subjects: vec!["s".into()], ..StreamConfig::default() });
        stream.apply(&StreamCommand::RaiseLevel { level });
        stream.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        (0..messages).for_each(|_| publish(&mut stream));
        gap::leave(&mut stream.machine.messages, messages + width).unwrap();
        stream
    }

    fn publish(stream: &mut Bench) {
        let mut block = BlockBuilder::default();
        block.push(b"s", b"", b"x");
        stream.apply(&StreamCommand::Publish(block.finish(NOW)));
    }

    fn restart(stream: &mut Bench) {
        stream.checkpoint();
        stream.machine = stream.loaded();
    }

    #[test]
    fn the_end_stays_before_a_gap_of_any_width_until_a_message_follows() {
        let levels = [(FeatureLevel(7), 1), (FeatureLevel(7), 4000), (FeatureLevel(6), WIDTH_MIN)];
        for ((level, width), messages) in levels.into_iter().flat_map(|case| [(case, 0), (case, 3)]) {
            let mut stream = with_gap(level, messages, width);
            assert_eq!(stream.machine.log_end(), Seq(messages));

            restart(&mut stream);
            assert_eq!(stream.machine.log_end(), Seq(messages));

            publish(&mut stream);
            assert_eq!(stream.machine.log_end(), Seq(messages + width + 1));
        }
    }

    #[test]
    fn below_level_7_a_restart_takes_a_narrow_gap_for_removed_messages() {
        let mut stream = with_gap(FeatureLevel(6), 3, 10);

        restart(&mut stream);

        assert_eq!(stream.machine.log_end(), Seq(13));
    }

    #[test]
    fn a_removal_never_moves_the_end_back_and_a_purge_moves_it_to_the_start() {
        let mut stream = with_gap(FeatureLevel(7), 3, 10);

        stream.apply(&StreamCommand::DeleteMessage { now: NOW, seq: Seq(3) });
        assert_eq!(stream.machine.log_end(), Seq(3));

        stream.apply(&StreamCommand::Purge { now: NOW, request: PurgeRequest::default() });
        assert_eq!((stream.machine.log_start(), stream.machine.log_end()), (Seq(14), Seq(13)));
    }

    #[test]
    fn replicas_agree_on_the_end_from_level_7_on_although_only_one_has_restarted() {
        let mut replicas = [(); 2].map(|()| with_gap(FeatureLevel(6), 3, 10));
        restart(&mut replicas[0]);

        for stream in &mut replicas {
            stream.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(7) });
        }

        assert_eq!(replicas[0].machine.all_rows(), replicas[1].machine.all_rows());
    }
}
