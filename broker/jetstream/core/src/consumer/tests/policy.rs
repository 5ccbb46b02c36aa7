//! `levee.max_deliver`, `levee.nak_delays`, and a stream's defaults for its consumers.

use levee_protocol::feature_level::FeatureLevel;

use super::*;

const SECOND: Nanos = Nanos::from_secs(1);
const NAK: AckKind<'_> = AckKind::Nak(Nanos::ZERO);

fn worker() -> ConsumerConfig {
    ConsumerConfig { durable_name: "C".into(), max_ack_pending: 1, ..explicit() }
}

impl World {
    fn set_defaults(&mut self, defaults: &[(&str, &str)]) {
        let metadata = defaults
            .iter()
            .map(|(name, value)| (format!("levee.consumer.{name}"), (*value).to_owned()))
            .collect();
        let config = Box::new(StreamConfig { metadata, ..self.machine.config().unwrap().clone() });
        self.apply(StreamCommand::Configure {
            now: self.now,
            created: START,
            revision: self.log_index,
            config,
        });
    }

    /// How often a worker gets the first message if it always sends a nak. `None` if that does not end.
    fn attempts(&mut self) -> Option<u32> {
        (1..10).find(|_| {
            assert_eq!(self.next(1).len(), 1);
            self.ack(1, NAK)
                .advisories
                .iter()
                .any(|advisory| matches!(advisory, Advisory::MaxDeliveries { .. }))
        })
    }
}

#[test]
fn the_limit_is_the_option_or_else_the_field_or_else_the_default_and_the_info_shows_the_field() {
    for (option, field, expected) in [
        (None, -1, Some(3)),
        (None, 1, Some(1)),
        (Some("5"), 1, Some(5)),
        (Some("2"), -1, Some(2)),
        (Some("-1"), 2, None),
    ] {
        let option = option.map(|value| ("levee.max_deliver", value));
        let mut world =
            World::with_options(ConsumerConfig { max_deliver: field, ..worker() }, option.as_slice());
        let declared = world.info().config.unwrap();

        world.set_defaults(&[("max_deliver", "3")]);

        assert_eq!(world.attempts(), expected, "{option:?} {field}");
        assert_eq!((declared.max_deliver, world.info().config), (field, Some(declared)));
    }
}

#[test]
fn naks_wait_for_their_delays_also_at_the_next_leader_and_a_long_job_keeps_its_ack_wait() {
    let mut world =
        World::with_options(worker(), &[("levee.nak_delays", "2s, 50s"), ("levee.max_deliver", "5")]);
    world.next(1);

    for (named, expected) in [(0, 2), (0, 50), (7, 7), (0, 50)] {
        world.next(1);
        assert_eq!(world.pass(Nanos::from_secs(29)), [""; 0]);
        world.ack(1, AckKind::Nak(Nanos::from_secs(named)));
        world.commit();
        world.lead();
        assert_eq!(world.next(1), [""; 0]);
        assert_eq!(world.pass(Nanos::from_secs(expected - 1)), [""; 0]);
        assert_eq!(world.pass(SECOND).len(), 1);
    }

    world.ack(1, NAK);
    assert_eq!(world.info().num_ack_pending, 0);
}

#[test]
fn a_default_that_is_removed_or_invalid_has_no_effect() {
    for defaults in [&[][..], &[("max_deliver", "0")]] {
        let mut world = World::with_options(worker(), &[]);
        world.set_defaults(&[("max_deliver", "3")]);
        world.run();

        world.set_defaults(defaults);

        assert_eq!(world.attempts(), None);
    }
}

#[test]
fn a_default_takes_effect_at_level_6() {
    let mut world = World::with_six_messages();
    world.apply(StreamCommand::RaiseLevel { level: FeatureLevel(5) });
    world.set_defaults(&[("max_deliver", "12")]);
    world.consumer(worker());
    assert_eq!(world.machine.in_effect(&worker()).max_deliver, worker().max_deliver);
    assert_eq!(world.attempts(), None);

    world.apply(StreamCommand::RaiseLevel { level: FeatureLevel(6) });

    assert_eq!(world.attempts(), Some(3));
}

#[test]
fn only_durable_workers_take_defaults() {
    let mut world = World::with_options(worker(), &[]);
    world.set_defaults(&[("disconnect_grace", "1s")]);

    assert_eq!(world.machine.in_effect(&worker()).disconnect_grace(), Some(SECOND));
    for other in [
        ConsumerConfig { durable_name: String::new(), ..worker() },
        ConsumerConfig { durable_name: "trigger:shop:billing".into(), ..worker() },
        ConsumerConfig { ack_policy: AckPolicy::All, ..worker() },
        ConsumerConfig { sourcing: true, ..worker() },
        ConsumerConfig { deliver_subject: "pushed".into(), ..worker() },
    ] {
        assert_eq!(*world.machine.in_effect(&other), other);
    }
}

#[test]
fn an_application_starts_while_dead_letters_wait_for_the_default_subject() {
    let mut world = World::with_options(worker(), &[]);
    world.set_defaults(&[("max_deliver", "2"), ("dead_letter", "dead")]);
    world.attempts();
    world.commit();

    world.consumer(ConsumerConfig { description: "new".into(), ..worker() });
    world.lead();
    world.commit();

    assert_eq!(world.machine.consumer(&world.name).unwrap().ack_state().num_dead(), 1);
}
