//! The checker: compares what clients read from the streams with the history, and with what they read after the round before.
//! It does no I/O, and knows no more of the servers than a client does.

mod allowances;
mod consumers;
mod copies;
mod messages;
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use self::allowances::Allowances;
use crate::history::{Contents, History, Name, Snapshot, Stored, Write};

/// How many findings are printed.
const SHOWN_MAX: usize = 20;

/// What the configuration of a stream promises.
#[derive(Clone)]
pub(crate) struct Rule {
    pub(crate) name: Name,
    pub(crate) retention: Retention,
    pub(crate) max_msgs: Option<u64>,
    pub(crate) is_in_memory: bool,
    /// Whether a client receives all its messages.
    pub(crate) is_consumed: bool,
    /// The durable consumers that exist for the whole run, and settle every message.
    pub(crate) consumers: Vec<&'static str>,
    pub(crate) feeds: Vec<Feed>,
}

impl Rule {
    pub(crate) fn new(name: Name, retention: Retention) -> Self {
        let (consumers, feeds) = (Vec::new(), Vec::new());
        Self { name, retention, max_msgs: None, is_in_memory: false, is_consumed: false, consumers, feeds }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Retention {
    Limits,
    /// Like `Limits`, and each message adds one to a counter.
    Counter,
    /// This many messages of each subject stay.
    PerSubject(usize),
    /// A rollup replaces the description of an object, and its writer purges the chunks.
    Objects,
    /// A write is a schedule, which is removed when it fires.
    Schedules,
    /// A work queue or an interest stream.
    Queue,
    /// The server's own records, which clients see only through their effects.
    Internal,
}

/// The server stores a copy of the writes to the stream `from`, on a subject that begins with `subject`.
#[derive(Clone, Copy)]
pub(crate) struct Feed {
    pub(crate) by: Mechanism,
    pub(crate) from: Name,
    pub(crate) subject: &'static str,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Mechanism {
    Republish,
    Source,
    DeadLetter,
    Schedule,
    Trigger,
}

#[derive(Default)]
pub(crate) struct Checker {
    previous: Contents,
    /// When the current round began.
    since: Duration,
}

impl Checker {
    /// Checks a round whose writers have all finished.
    pub(crate) fn check(&self, rules: &[Rule], history: &History, contents: &Contents) -> Findings {
        let mut recent: BTreeMap<Name, Vec<(&str, &Write)>> = BTreeMap::new();
        for (id, write) in history.writes.iter().filter(|(_, write)| write.sent.at >= self.since) {
            recent.entry(write.stream).or_default().push((id, write));
        }
        let (mut findings, empty) = (Findings::default(), Snapshot::default());
        for rule in rules.iter().filter(|rule| rule.retention != Retention::Internal) {
            let round = Round {
                rule,
                history,
                contents,
                recent: &recent,
                since: self.since,
                before: self.previous.get(&rule.name).unwrap_or(&empty),
                now: &contents[&rule.name],
                allowed: Allowances::new(rule, &history.rollbacks, self.since),
            };
            let mut found = Findings::default();
            messages::check(&round, &mut found);
            copies::check(&round, &mut found);
            consumers::check(&round, &mut found);
            let named = |finding| format!("{}: {finding}", rule.name);
            findings.violations.extend(found.violations.into_iter().map(named));
            findings.outstanding.extend(found.outstanding.into_iter().map(named));
            findings.lost += found.lost;
        }
        findings
    }

    /// Ends a round that has passed. No later operation may lose its contents.
    pub(crate) fn advance(&mut self, contents: Contents, now: Duration) {
        *self = Self { previous: contents, since: now };
    }

    /// Compares the standbys, or other replicas, with the contents of the last round.
    pub(crate) fn compare(&self, copies: &Contents) -> Findings {
        let mut findings = Findings::default();
        for (name, copy) in copies {
            let (ours, theirs) = (&self.previous[name].messages, &copy.messages);
            if let Some(at) = (0..ours.len().max(theirs.len())).find(|at| ours.get(*at) != theirs.get(*at)) {
                let [ours, theirs] = [ours, theirs].map(|all| all.get(at).map(|one| (one.seq, &one.id)));
                findings.outstanding.push(format!("{name}: the copy has {theirs:?} in place of {ours:?}"));
            }
        }
        findings
    }
}

#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) violations: Vec<String>,
    /// Work that the servers may still do. It is a violation if they do not.
    pub(crate) outstanding: Vec<String>,
    /// The acknowledged writes that are missing, as the manual allows.
    pub(crate) lost: usize,
}

impl Findings {
    pub(crate) fn is_empty(&self) -> bool {
        self.violations.is_empty() && self.outstanding.is_empty()
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = if self.violations.is_empty() { &self.outstanding } else { &self.violations };
        write!(out, "the checker has {} findings:", all.len())?;
        all.iter().take(SHOWN_MAX).try_for_each(|finding| write!(out, "\n  {finding}"))
    }
}

/// One stream in one round.
struct Round<'a> {
    rule: &'a Rule,
    history: &'a History,
    contents: &'a Contents,
    recent: &'a BTreeMap<Name, Vec<(&'a str, &'a Write)>>,
    since: Duration,
    before: &'a Snapshot,
    now: &'a Snapshot,
    allowed: Allowances,
}

impl Round<'_> {
    fn writes_to(&self, stream: Name) -> impl Iterator<Item = (&str, &Write)> {
        self.recent.get(&stream).into_iter().flatten().copied()
    }

    /// The messages that this round has added, and their writes.
    fn added(&self) -> impl Iterator<Item = (&Stored, &Write)> {
        let added = self.now.messages.iter().filter(|message| message.seq > self.before.last_seq);
        added.filter_map(|message| Some((message, self.history.writes.get(&message.id)?)))
    }

    fn is_original(&self, message: &Stored, write: &Write) -> bool {
        write.stream == self.rule.name && write.subject == message.subject
    }

    /// The message that a write has become, if its stream has it.
    fn original(&self, id: &str, write: &Write) -> Option<&Stored> {
        self.contents[&write.stream].messages.iter().rfind(|one| one.id == id && one.subject == write.subject)
    }
}

/// A message must not follow one that was first sent after its acknowledgement.
fn check_order<'a>(messages: impl Iterator<Item = (&'a str, &'a Write)>, findings: &mut Findings) {
    let mut latest = Duration::ZERO;
    for (id, write) in messages {
        if write.acks.last().is_some_and(|ack| ack.at < latest) {
            findings.violations.push(format!("{id} is out of order ({write})"));
        }
        latest = latest.max(write.sent.at);
    }
}
