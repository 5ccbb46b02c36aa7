//! Every acknowledged write is in its stream once, unchanged and in order, or a rule has removed it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Findings, Retention, Round, check_order};
use crate::history::{Cause, Removal, Stored};

pub(super) fn check(round: &Round<'_>, findings: &mut Findings) {
    responses_agree(round, findings);
    if round.rule.retention == Retention::Queue {
        let left = round.now.messages.iter();
        findings.outstanding.extend(left.map(|one| format!("{} is still queued at {}", one.id, one.seq)));
        return;
    }
    earlier_messages_stay(round, findings);
    messages_were_written(round, findings);
    writes_are_stored(round, findings);
    let kept =
        round.added().filter(|(one, write)| round.is_original(one, write) && round.allowed.must_keep(write));
    check_order(kept.map(|(one, write)| (one.id.as_str(), write)), findings);
    if round.rule.retention == Retention::Counter {
        totals_add_up(round, findings);
    }
}

fn responses_agree(round: &Round<'_>, findings: &mut Findings) {
    let Round { history, allowed, rule, since, .. } = round;
    for read in history.reads.iter().filter(|one| one.received.at >= *since && one.stream == rule.name) {
        let is_binding =
            allowed.must_keep(&history.writes[&read.written]) && allowed.loss_at(read.received).is_none();
        if is_binding && read.found.as_ref() != Some(&read.written) {
            findings
                .violations
                .push(format!("a get {:?} returned {:?} after {}", read.received, read.found, read.written));
        }
    }
    for one in history.conflicts.iter().filter(|one| one.later.at >= *since && one.stream == rule.name) {
        if allowed.loss_at(one.earlier).is_none() && allowed.loss_at(one.later).is_none() {
            findings
                .violations
                .push(format!("{} {:?}, against the response {:?}", one.what, one.later, one.earlier));
        }
    }
}

fn earlier_messages_stay(round: &Round<'_>, findings: &mut Findings) {
    let has = |all: &[Stored], one: &Stored| {
        all.binary_search_by_key(&one.seq, |other| other.seq).is_ok_and(|at| all[at] == *one)
    };
    for one in &round.before.messages {
        if !has(&round.now.messages, one) && !is_removed_by_rule(round, &one.id, &one.subject, one.seq) {
            findings.violations.push(format!("{} has vanished from sequence {}", one.id, one.seq));
        }
    }
    for one in round.now.messages.iter().filter(|one| one.seq <= round.before.last_seq) {
        if !has(&round.before.messages, one) {
            findings.violations.push(format!("{} has appeared at the old sequence {}", one.id, one.seq));
        }
    }
}

fn messages_were_written(round: &Round<'_>, findings: &mut Findings) {
    let mut originals = BTreeSet::new();
    for message @ Stored { id, seq, .. } in &round.now.messages {
        let Some(write) = round.history.writes.get(id) else {
            findings.violations.push(format!("no client wrote {id:?} at {seq}"));
            continue;
        };
        if message.payload != write.payload && round.rule.retention != Retention::Counter {
            findings.violations.push(format!("{id} has a wrong payload at {seq}"));
        }
        if !round.is_original(message, write) {
            continue;
        }
        if !originals.insert(id) {
            findings.violations.push(format!("{id} is stored twice, again at {seq} ({write})"));
        }
        if let Some(Removal::Confirmed(removed)) = write.removal
            && removed.at >= round.since
            && !round.allowed.may_undo(removed)
        {
            findings.violations.push(format!("{id} is at {seq} after its removal {removed:?}"));
        }
    }
}

fn writes_are_stored(round: &Round<'_>, findings: &mut Findings) {
    let Round { history, allowed, rule, .. } = round;
    for (id, write) in round.writes_to(rule.name) {
        let found = round.original(id, write);
        if rule.retention == Retention::Schedules {
            findings.outstanding.extend(found.map(|_| format!("the schedule {id} has not ended ({write})")));
        } else if let Some(found) = found {
            if allowed.must_keep(write) && write.seq.is_some_and(|seq| seq != found.seq) {
                findings.violations.push(format!("{id} has moved to {} ({write})", found.seq));
            }
            for (other, part) in write.batch.iter().map(|other| (other, &history.writes[other])) {
                if part.removal.is_none() && round.original(other, part).is_none() {
                    findings.violations.push(format!("{id} is stored without {other} of its batch"));
                }
            }
        } else if !write.acks.is_empty()
            && !write.seq.is_some_and(|seq| is_removed_by_rule(round, id, &write.subject, seq))
        {
            // The old origin may have overwritten the messages of other streams.
            let is_kept_aside = matches!(rule.retention, Retention::Limits | Retention::Counter);
            match allowed.loss_of(write) {
                None => findings.violations.push(format!("{id} is lost ({write})")),
                Some(Cause::Promotion)
                    if is_kept_aside && !history.diverged.contains(&(rule.name, id.to_owned())) =>
                {
                    findings.violations.push(format!("{id} is not among the diverged messages ({write})"));
                }
                Some(_) => findings.lost += 1,
            }
        }
    }
}

fn is_removed_by_rule(round: &Round<'_>, id: &str, subject: &str, seq: u64) -> bool {
    let Round { now, rule, .. } = round;
    let write = round.history.writes.get(id);
    let is_requested = write.is_some_and(|write| write.stream == rule.name && write.removal.is_some());
    let is_oldest = now.messages.first().is_some_and(|first| seq < first.seq);
    let newer = || now.messages.iter().filter(|one| one.seq > seq && one.subject == subject).count();
    is_requested
        || match rule.retention {
            Retention::PerSubject(kept) => newer() >= if round.allowed.may_skip_values() { 1 } else { kept },
            Retention::Objects => subject.contains(".M.") && newer() > 0,
            _ => is_oldest && rule.max_msgs.is_some_and(|max| seq + max <= now.last_seq),
        }
}

/// Each message adds one, so its total is its sequence.
fn totals_add_up(round: &Round<'_>, findings: &mut Findings) {
    for (message, _) in round.added() {
        let body: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
        if body["val"].as_str().and_then(|total| total.parse().ok()) != Some(message.seq) {
            findings.violations.push(format!("the counter is {body} after {} increments", message.seq));
        }
    }
}
