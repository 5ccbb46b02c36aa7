//! The start position of each deliver policy.

use levee_protocol::api::{ConsumerConfig, DeliverPolicy};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::Filter;

use crate::consumer::ledger::parse_filters;
use crate::consumer::settle::{AckState, InitialSelection};
use crate::stream::{MessageView, ReadFailed, StreamMachine, WantedTally};

/// The ack state of a new consumer; earlier messages are never delivered. A start before the stream moves to
/// its first message. A start sequence after its last message is kept, and messages before it are skipped.
pub(crate) fn initial_ack_state(
    config: &ConsumerConfig,
    filters: &[Filter],
    stream: &StreamMachine,
    view: &dyn MessageView,
) -> Result<AckState, ReadFailed> {
    let last = stream.stable_seq();
    let after_last = last.next();
    let mut chosen = None;
    let first_wanted = match config.deliver_policy {
        DeliverPolicy::All => Seq::NONE,
        DeliverPolicy::New => after_last,
        DeliverPolicy::Last => stream.last_stable_matching(filters, view)?.unwrap_or(after_last),
        DeliverPolicy::ByStartSequence => Seq(config.opt_start_seq),
        DeliverPolicy::ByStartTime => match config.opt_start_time {
            Some(at) => stream.first_since(at, view)?,
            None => Seq::NONE,
        },
        // Only if all subjects match: a few messages among many are cheaper to list than to search for.
        DeliverPolicy::LastPerSubject if stream.wants_all(filters) && stream.has_only_newest() => Seq::NONE,
        DeliverPolicy::LastPerSubject => {
            let seqs = stream.select_lasts(filters, view)?;
            let first = seqs.first().unwrap_or(after_last);
            if !seqs.is_empty() {
                chosen = Some(InitialSelection { seqs, resume: last });
            }
            first
        }
    };
    let lowest = stream.visible_with_expired().first_seq().max(Seq(1));
    Ok(AckState::starting_after(first_wanted.max(lowest).previous(), chosen))
}

impl StreamMachine {
    /// The tally without which creating this consumer would examine very many subjects in one piece.
    #[must_use]
    pub fn tally_for_start(&self, name: &ConsumerName, config: &ConsumerConfig) -> Option<WantedTally> {
        let filters = parse_filters(config);
        let examines_subjects = match config.deliver_policy {
            DeliverPolicy::Last => !self.wants_all(&filters),
            DeliverPolicy::LastPerSubject => !(self.wants_all(&filters) && self.has_only_newest()),
            DeliverPolicy::All
            | DeliverPolicy::New
            | DeliverPolicy::ByStartSequence
            | DeliverPolicy::ByStartTime => false,
        };
        if examines_subjects && self.consumer(name).is_none() {
            self.wanted_tally(&filters, None)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;

    use super::*;
    use crate::consumer::tests::{World, no_acks};

    fn keep(world: &mut World, max_msgs_per_subject: i64, revision: u64) {
        let config = StreamConfig { max_msgs_per_subject, ..world.machine.config().unwrap().clone() };
        let (now, created) = (world.now, world.now);
        world.apply(StreamCommand::Configure { now, created, revision, config: Box::new(config) });
    }

    #[test]
    fn nothing_is_selected_if_the_stream_keeps_one_message_per_subject() {
        let mut world = World::with_six_messages();
        keep(&mut world, 1, 2);
        let deliver_policy = DeliverPolicy::LastPerSubject;
        world.consumer(ConsumerConfig { deliver_policy, filter_subject: "c1.>".into(), ..no_acks() });

        let marks = world.machine.consumer(&world.name).unwrap().ack_state();
        assert_eq!((marks.selection.as_ref(), marks.delivered().stream), (None, Seq(3)));
        assert_eq!(world.next(1), ["mine c1.0 1.4.1.2 3"]);

        keep(&mut world, 5, 3);
        world.publish("c1.1", "6");
        let rest = ["mine c1.1 1.5.2.2 4", "mine c1.2 1.6.3.1 5", "mine c1.1 1.7.4.0 6"];
        assert_eq!(world.next(9), rest, "as it would be if they had been chosen");
    }

    #[test]
    fn a_few_keys_are_selected_instead_of_scanned_for() {
        let mut world = World::with_six_messages();
        keep(&mut world, 1, 2);
        let deliver_policy = DeliverPolicy::LastPerSubject;
        world.consumer(ConsumerConfig { deliver_policy, filter_subject: "c1.1".into(), ..no_acks() });

        let marks = world.machine.consumer(&world.name).unwrap().ack_state();
        assert_eq!(marks.selection, Some(InitialSelection { seqs: [Seq(5)].into(), resume: Seq(6) }));
        assert_eq!(world.next(9), ["mine c1.1 1.5.1.0 4"]);
    }

    #[test]
    fn no_subject_is_compared_with_each_of_thousands_of_wildcard_filters() {
        let subjects: Vec<String> = (0..50_000).map(|number| format!("c1.{number}.k{number}")).collect();
        let mut world = World::empty(StreamConfig::default());
        world.publish_all(&subjects.iter().map(|subject| (subject.as_str(), "x")).collect::<Vec<_>>());
        let filters: Vec<Filter> =
            (100..40_100).map(|number| Filter::parse(&format!("c1.*.k{number}")).unwrap()).collect();
        let start = |deliver_policy| {
            let config = ConsumerConfig { deliver_policy, ..no_acks() };
            initial_ack_state(&config, &filters, &world.machine, &world.view).unwrap()
        };

        // Comparing every subject with every filter would take two billion comparisons per consumer.
        let (last, per_subject) = (start(DeliverPolicy::Last), start(DeliverPolicy::LastPerSubject));

        assert_eq!(last.delivered().stream, Seq(40_099));
        let seqs = (101..=40_100).map(Seq).collect();
        assert_eq!(per_subject.selection, Some(InitialSelection { seqs, resume: Seq(50_000) }));
    }
}
