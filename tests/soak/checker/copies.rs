//! Every derived message exists once, and no other does.

use super::{Feed, Findings, Mechanism, Retention, Round, check_order};
use crate::history::{Stored, Write, is_poison};

pub(super) fn check(round: &Round<'_>, findings: &mut Findings) {
    if round.rule.retention == Retention::Queue {
        return;
    }
    for (message, write) in round.added().filter(|(message, write)| !round.is_original(message, write)) {
        if !round.rule.feeds.iter().any(|feed| feed.explains(message, write)) {
            findings.violations.push(format!("{} does not belong on {}", message.id, message.subject));
        }
    }
    for feed in &round.rule.feeds {
        copies_exist(round, feed, findings);
        copies_are_single(round, feed, findings);
    }
}

fn copies_exist(round: &Round<'_>, feed: &Feed, findings: &mut Findings) {
    for (id, write) in round.writes_to(feed.from).filter(|(id, _)| feed.selects(id)) {
        // A schedule fires in its own stream, and a source reads again whatever its origin still has.
        let is_due = round.allowed.must_keep(write)
            && (feed.by == Mechanism::Schedule || !round.allowed.may_lose_copy(write))
            || feed.by == Mechanism::Source && round.original(id, write).is_some();
        if is_due && !round.now.messages.iter().rev().any(|one| one.id == id && feed.explains(one, write)) {
            findings
                .outstanding
                .push(format!("{id} has no copy on {} by {:?} ({write})", feed.subject, feed.by));
        }
    }
}

fn copies_are_single(round: &Round<'_>, feed: &Feed, findings: &mut Findings) {
    // A republished copy has the message id of its original, so even a rollback does not repeat it.
    let is_single = |write: &Write| feed.by == Mechanism::Republish || !round.allowed.may_undo(write.sent);
    let copies = || round.added().filter(|(copy, write)| feed.explains(copy, write) && is_single(write));
    for (copy, write) in copies() {
        let is_earlier = |one: &Stored| one.seq < copy.seq && one.id == copy.id && feed.explains(one, write);
        if round.now.messages.iter().any(is_earlier) {
            findings
                .violations
                .push(format!("{} was copied twice, again to {} ({write})", copy.id, copy.seq));
        }
    }
    if feed.by == Mechanism::Source {
        check_order(copies().map(|(copy, write)| (copy.id.as_str(), write)), findings);
    }
}

impl Feed {
    fn selects(&self, id: &str) -> bool {
        self.by != Mechanism::DeadLetter || is_poison(id)
    }

    fn explains(&self, message: &Stored, write: &Write) -> bool {
        write.stream == self.from && message.subject.starts_with(self.subject) && self.selects(&message.id)
    }
}
