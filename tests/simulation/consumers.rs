//! The consumers of a run: one kind per ack policy, plus kinds with Levee's own options, with limits drawn
//! from the seed.

use std::collections::BTreeMap;

use levee_protocol::api::{
    AckPolicy, Call, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, ConsumerInfo, call,
};
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Nanos;

use crate::rng::Rng;
use crate::streams::StreamKind;

/// The subject of dead letters.
pub(crate) const DEAD_LETTER_SUBJECT: &str = "dead.letters";
/// A push consumer whose application subscribes only after the faults. Until then a wildcard covers its subject.
pub(crate) const ABSENT: &str = "absent";

/// Draws the consumers of a run.
pub(crate) fn draw(rng: &mut Rng) -> Vec<ConsumerConfig> {
    let kinds = [explicit, all, none, pushed, dying, keyed, freeing, everything, absent, fair, prioritized];
    // A few at a time, so that each gets its share of a run.
    let first = rng.below(kinds.len() as u64);
    let step = rng.pick(&[1, 2, 4, 5]);
    (0..rng.between(1, 3))
        .map(|at| {
            let at = usize::try_from((first + at * step) % kinds.len() as u64).unwrap_or(0);
            kinds[at](rng)
        })
        .collect()
}

/// The request that creates a consumer.
pub(crate) fn creation(stream: &str, config: &ConsumerConfig) -> Call<ConsumerInfo> {
    request(stream, config.clone(), ConsumerCreateAction::Create)
}

/// The request that changes a consumer's ack wait, its `max_ack_pending` and its lanes.
pub(crate) fn update(config: &ConsumerConfig, (wait_ms, places): (i64, i64)) -> Call<ConsumerInfo> {
    let mut config = config.clone();
    if config.ack_policy != AckPolicy::None {
        config.max_ack_pending = places;
        if config.backoff.is_empty() {
            config.ack_wait = Nanos::from_millis(wait_ms);
        }
    }
    if config.metadata.contains_key("levee.priority") {
        let fair = if (places + wait_ms / 100) % 2 == 0 { "token:2" } else { "none" };
        let priority = if places % 3 == 0 { "sim.3" } else { "none" };
        config.metadata.insert("levee.fair".to_owned(), fair.to_owned());
        config.metadata.insert("levee.priority".to_owned(), priority.to_owned());
    }
    request(StreamKind::Origin.name(), config, ConsumerCreateAction::Update)
}

fn request(stream: &str, config: ConsumerConfig, action: ConsumerCreateAction) -> Call<ConsumerInfo> {
    call::consumer_create(&ConsumerCreateRequest {
        stream_name: stream.to_owned(),
        config,
        action,
        pedantic: false,
    })
}

/// A consumer that delivers to a mirror or a sourcing stream.
pub(crate) fn for_copy(copy: StreamKind, rng: &mut Rng) -> ConsumerConfig {
    let name = format!("to-{}", copy.name());
    ConsumerConfig {
        deliver_subject: format!("deliver.{name}"),
        durable_name: name.clone(),
        name,
        ack_policy: AckPolicy::FlowControl,
        flow_control: true,
        idle_heartbeat: Nanos::from_secs(1),
        max_deliver: -1,
        max_ack_pending: rng.pick(&[1, 5, 20, 50]),
        ..ConsumerConfig::default()
    }
}

/// The consumer's name.
pub(crate) fn name(config: &ConsumerConfig) -> ConsumerName {
    ConsumerName::parse(&config.durable_name).expect("the names of a run are valid")
}

fn base(name: &str, rng: &mut Rng) -> ConsumerConfig {
    let mut config = ConsumerConfig {
        durable_name: name.to_owned(),
        name: name.to_owned(),
        ack_wait: Nanos::from_millis(rng.pick(&[300, 1000, 4000])),
        max_deliver: rng.pick(&[-1, -1, 1, 2, 5]),
        max_ack_pending: rng.pick(&[3, 10, 100, 1000]),
        ..ConsumerConfig::default()
    };
    if config.max_deliver > 2 && rng.percent(40) {
        config.backoff = [100, 400, 1500].map(Nanos::from_millis).to_vec();
        config.ack_wait = Nanos::ZERO;
    }
    if rng.percent(60) {
        config.filter_subjects = ["sim.1", "sim.2", "sim.3"].map(str::to_owned).to_vec();
    }
    config
}

fn with(mut config: ConsumerConfig, options: &[(&str, &str)]) -> ConsumerConfig {
    let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    config.metadata = options.collect::<BTreeMap<_, _>>();
    config
}

fn explicit(rng: &mut Rng) -> ConsumerConfig {
    ConsumerConfig { ack_policy: AckPolicy::Explicit, ..base("explicit", rng) }
}

fn all(rng: &mut Rng) -> ConsumerConfig {
    ConsumerConfig { ack_policy: AckPolicy::All, ..base("all", rng) }
}

fn none(rng: &mut Rng) -> ConsumerConfig {
    let filter_subjects = base("none", rng).filter_subjects;
    ConsumerConfig {
        durable_name: "none".to_owned(),
        name: "none".to_owned(),
        ack_policy: AckPolicy::None,
        filter_subjects,
        ..ConsumerConfig::default()
    }
}

fn pushed(rng: &mut Rng) -> ConsumerConfig {
    let flow_control = rng.percent(50);
    ConsumerConfig {
        ack_policy: rng.pick(&[AckPolicy::Explicit, AckPolicy::All]),
        deliver_subject: "deliver.pushed".to_owned(),
        flow_control,
        idle_heartbeat: if flow_control { Nanos::from_millis(500) } else { Nanos::ZERO },
        ..base("pushed", rng)
    }
}

fn absent(rng: &mut Rng) -> ConsumerConfig {
    ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        deliver_subject: format!("{ABSENT}.inbox"),
        ..base(ABSENT, rng)
    }
}

fn dying(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        max_deliver: rng.pick(&[1, 2, 3]),
        backoff: Vec::new(),
        ack_wait: Nanos::from_millis(rng.pick(&[300, 1000])),
        ..base("dying", rng)
    };
    with(config, &[("levee.dead_letter", DEAD_LETTER_SUBJECT)])
}

fn keyed(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig { ack_policy: AckPolicy::Explicit, ..base("keyed", rng) };
    with(config, &[("levee.key", "token:2")])
}

fn fair(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig { ack_policy: AckPolicy::Explicit, ..base("fair", rng) };
    with(config, &[("levee.fair", "token:2")])
}

fn prioritized(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig { ack_policy: AckPolicy::Explicit, ..base("prioritized", rng) };
    with(config, &[("levee.fair", rng.pick(&["token:2", "none"])), ("levee.priority", "sim.2,sim.1")])
}

fn freeing(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        max_ack_pending: rng.pick(&[2, 5, 20]),
        ..base("freeing", rng)
    };
    with(config, &[("levee.nak_delay_frees_slot", "true")])
}

fn everything(rng: &mut Rng) -> ConsumerConfig {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        max_deliver: rng.pick(&[2, 3]),
        backoff: Vec::new(),
        ack_wait: Nanos::from_millis(rng.pick(&[300, 1000])),
        max_ack_pending: rng.pick(&[3, 10, 100]),
        ..base("everything", rng)
    };
    let options = [
        ("levee.dead_letter", DEAD_LETTER_SUBJECT),
        ("levee.key", "token:2"),
        ("levee.nak_delay_frees_slot", "true"),
    ];
    with(config, &options)
}
