//! What triggers have lost. An idle trigger reads ahead of its ledger, so its dispatcher on the leader shares its position.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::Timestamp;

use crate::consumer::Ledger;
use crate::stream::StreamMachine;

type Positions = BTreeMap<ConsumerName, Weak<AtomicU64>>;

/// The positions of the dispatchers on this server. Each ends with its dispatcher.
#[derive(Debug, Default)]
pub(super) struct Dispatchers(Mutex<Positions>);

impl Dispatchers {
    pub(super) fn is_empty(&mut self) -> bool {
        self.positions().is_empty()
    }

    pub(super) fn remove(&mut self, name: &ConsumerName) {
        self.positions().remove(name);
    }

    /// The sequence from which a trigger's ledger shows what it has not read. Without its dispatcher, that is known only if it is
    /// not idle.
    pub(super) fn unread_from(&mut self, ledger: &Ledger, now: Timestamp) -> Option<u64> {
        let is_busy = !ledger.ack_state.unacked.is_empty() || ledger.paused_until(now).is_some();
        self.position(ledger).or_else(|| is_busy.then_some(0))
    }

    /// Whether a trigger has read an event, and neither works on it nor has a dispatcher here that would count its removal.
    pub(super) fn has_left(&mut self, ledger: &Ledger, seq: Seq, now: Timestamp) -> bool {
        let Some(unacked) = ledger.ack_state.unacked.get(&seq) else { return false };
        (unacked.at > now || now.since(unacked.at) > ledger.config.ack_wait)
            && self.position(ledger).is_none()
    }

    fn position(&mut self, ledger: &Ledger) -> Option<u64> {
        Some(self.positions().get(&ledger.name)?.upgrade()?.load(Ordering::Relaxed))
    }

    fn positions(&mut self) -> &mut Positions {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn is_trigger(ledger: &Ledger) -> bool {
    ledger.name.as_str().starts_with(TRIGGER_PREFIX)
}

impl StreamMachine {
    /// Takes the position of a trigger's dispatcher, which has skipped all messages before it. That dispatcher counts the events
    /// that a limit removes after it has read them.
    pub fn note_dispatcher(&self, consumer: &ConsumerName, position: &Arc<AtomicU64>) {
        if self.consumers.get(consumer).is_some() {
            let mut positions = self.losses.dispatchers.0.lock().unwrap_or_else(PoisonError::into_inner);
            positions.insert(consumer.clone(), Arc::downgrade(position));
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerCreateRequest, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Nanos;

    use super::*;
    use crate::testing::Bench;

    #[test]
    fn an_idle_trigger_loses_what_any_limit_removes_ahead_of_its_dispatcher() {
        let all = StreamConfig { subjects: vec!["e.*".into()], ..StreamConfig::default() };
        let (start, end) = (Timestamp(1), Timestamp(Nanos::from_secs(2).0));
        for (config, header, lost) in [
            (StreamConfig { max_msgs: 2, ..all.clone() }, "", 6),
            (StreamConfig { max_msgs_per_subject: 1, ..all.clone() }, "", 7),
            (StreamConfig { allow_msg_ttl: true, ..all }, "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", 8),
        ] {
            let (mut bench, mut block) = (Bench::default(), BlockBuilder::default());
            let (name, position) = (ConsumerName::parse("trigger:b:t").unwrap(), Arc::new(AtomicU64::new(3)));
            let consumer = ConsumerConfig {
                durable_name: name.to_string(),
                name: name.to_string(),
                filter_subject: "e.*".into(),
                ack_policy: AckPolicy::Explicit,
                ..ConsumerConfig::default()
            };
            let config = Box::new(config);
            bench.apply(&StreamCommand::Configure { now: start, created: start, revision: 1, config });
            bench.apply(&StreamCommand::CreateConsumer {
                now: start,
                name: name.clone(),
                config: Box::new(consumer),
                action: ConsumerCreateRequest::default().action,
                default_max: 0,
            });
            bench.machine.note_dispatcher(&name, &position);

            (0..10).for_each(|_| block.push(b"e.a", header.as_bytes(), b""));
            bench.apply(&StreamCommand::Publish(block.finish(start)));
            bench.apply(&StreamCommand::Tick { now: end });

            let losses = bench.machine.losses(end.plus(Nanos::from_secs(10)));
            assert_eq!(losses.iter().map(|loss| loss.unread.count).collect::<Vec<_>>(), [lost]);
        }
    }
}
