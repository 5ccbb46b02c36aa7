//! No durable consumer vanishes, skips a message, or delivers one again after it has confirmed the ack.

use std::collections::{BTreeMap, BTreeSet};

use super::allowances::may_be_stale;
use super::{Findings, Round, check_order};
use crate::history::Delivery;

pub(super) fn check(round: &Round<'_>, findings: &mut Findings) {
    consumers_exist(round, findings);
    if !round.rule.is_consumed {
        return;
    }
    let recent = round.history.deliveries.iter().rev().take_while(|one| one.received.at >= round.since);
    let mut delivered = BTreeSet::new();
    for delivery in recent.filter(|one| one.stream == round.rule.name) {
        delivered.insert(delivery.id.as_str());
        let violation = fault_of(round, delivery);
        findings.violations.extend(
            violation.map(|what| format!("{} was delivered {:?} {what}", delivery.id, delivery.received)),
        );
    }
    // A queue keeps no messages, so its PubAcks are the record of their sequences.
    let mut by_seq = BTreeMap::new();
    for (id, write) in round.writes_to(round.rule.name) {
        let is_kept = round.allowed.must_keep(write);
        if !delivered.contains(id) && (is_kept || round.original(id, write).is_some()) {
            findings.outstanding.push(format!("{id} was not delivered ({write})"));
        }
        if let Some(seq) = write.seq.filter(|_| is_kept)
            && (by_seq.insert(seq, (id, write)).is_some() || seq <= round.before.last_seq)
        {
            findings.violations.push(format!("{id} got a used sequence ({write})"));
        }
    }
    check_order(by_seq.into_values(), findings);
}

fn consumers_exist(round: &Round<'_>, findings: &mut Findings) {
    for name in &round.rule.consumers {
        match round.now.consumers.get(*name) {
            None => findings.violations.push(format!("the consumer {name} is gone")),
            Some(0) => {}
            Some(left) => {
                findings.outstanding.push(format!("the consumer {name} has not settled {left} messages"))
            }
        }
    }
    for (name, durable) in round.history.durables.iter().filter(|(_, one)| one.stream == round.rule.name) {
        if !round.now.consumers.contains_key(name) && !round.allowed.may_lose_consumer(durable) {
            findings.violations.push(format!("the consumer {name} is gone (created {:?})", durable.created));
        }
    }
}

fn fault_of(round: &Round<'_>, delivery: &Delivery) -> Option<String> {
    let Round { history, allowed, .. } = round;
    let Some(write) = history.writes.get(&delivery.id).filter(|write| write.stream == delivery.stream) else {
        return Some("and never written to this stream".to_owned());
    };
    if delivery.payload != write.payload {
        return Some("with a wrong payload".to_owned());
    }
    if delivery.seq.zip(write.seq).is_some_and(|(one, other)| one != other) && !allowed.may_undo(write.sent) {
        return Some(format!("under the sequence {:?} ({write})", delivery.seq));
    }
    let confirmed = *history.confirmed.get(&delivery.id)?;
    (confirmed.at < delivery.received.at
        && !allowed.may_undo(confirmed)
        && !may_be_stale(history, delivery.received))
    .then(|| format!("again, after its ack was confirmed {confirmed:?}"))
}
