//! Consumer guarantees, checked against leaders' deliveries, clients' acks, and the log's record of both.
//!
//! | guarantee | checked |
//! |---|---|
//! | every message is delivered at least once, unless it has expired | when the delivered mark passes it, and at the end |
//! | no delivery after expiry | on every delivery that does not wait for a commit |
//! | no delivery after a confirmed ack | on every delivery by a leader of that term or a later one |
//! | at most `max_deliver` attempts | on every delivery: attempts continue from the logged count |
//! | the last attempt is made once, by whichever leader | on every delivery |
//! | the delivered mark and the ack floor never decrease | on every entry |
//! | nothing is settled without an ack | on every entry |
//! | at most `max_ack_pending` messages are outstanding | on every delivery |
//! | no delivery while paused, or from before a reset | on every delivery by a leader that has seen the change |
//! | no pull request waits while a message is deliverable | whenever a driver goes to sleep |
//! | messages of one key are delivered one at a time, in order | on every delivery |
//! | a lane's first deliveries keep the stream's order, also while the options change | on every delivery |
//! | the ack floor stays below the messages that wait in lanes, and retention keeps them | on every entry |
//! | a delete or reset clears that consumer's state only, and it starts as requested | on every entry |
//! | a dead letter is stored once, before its message is settled | on every entry, and at the end |
//! | flow-control replies ack exactly the messages that the copy has stored | on every entry, and at the end |
//!
//! A partitioned leader that has not noticed may redeliver messages that its successor has settled. The
//! checks therefore compare terms, and count only the attempts recorded in the log (broker/design/consumers.md).
//!
//! A consumer starts a new incarnation when it is reset, or deleted and recreated. Each incarnation has its
//! own `IncarnationRecord`. Acks do not identify an incarnation, so an ack counts for the one that receives it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use levee_broker_core::consumer::{Delivery, Ledger};
use levee_broker_core::stream::StreamMachine;
use levee_protocol::api::duration_text::parse_duration;
use levee_protocol::api::{AckKind, AckPolicy, ConsumerConfig};
use levee_protocol::command::progress::{DeathCause, Settlement};
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::Filter;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;
use parking_lot::Mutex;

use crate::model::{Message, Model};

/// How often each dead letter was stored, by consumer, incarnation and sequence.
pub(crate) type Letters = Arc<Mutex<BTreeMap<(String, u64, u64), u64>>>;

/// The origin sequence up to which each copy has committed, keyed by the consumer that delivers to it.
pub(crate) type Copied = Arc<Mutex<BTreeMap<String, u64>>>;

/// The oracle's state for all consumers.
#[derive(Default)]
pub(crate) struct Deliveries {
    books: BTreeMap<Incarnation, IncarnationRecord>,
    /// Existing consumers and their current incarnations.
    living: BTreeMap<ConsumerName, u64>,
    said: BTreeMap<ConsumerName, ClientAcks>,
    /// Leader-side consumer state, by driver number.
    working: BTreeMap<u64, DriverState>,
    letters: Letters,
    copied: Copied,
    /// As of the latest time that any leader's clock has shown.
    expiry: Expiry,
}

/// Decides which messages have expired at a time, whether or not a tick has removed them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Expiry {
    /// The time.
    pub(crate) now: Timestamp,
    /// The stream's `max_age`; zero means no limit.
    pub(crate) max_age: Nanos,
}

impl Expiry {
    /// Whether the message has expired.
    pub(crate) fn covers(self, message: &Message) -> bool {
        let ttl = HeaderBlock(&message.header).get_str("Nats-TTL").and_then(parse_duration);
        let max_age = Some(self.max_age).filter(|age| *age > Nanos::ZERO);
        ttl.into_iter().chain(max_age).any(|span| message.at.plus(span) <= self.now)
    }

    /// The message, if it is live and has not expired.
    fn deliverable(self, model: &Model, seq: Seq) -> Option<&Message> {
        model.live().get(&seq.0).filter(|message| !self.covers(message))
    }
}

/// A consumer and one of its incarnations.
type Incarnation = (ConsumerName, u64);

/// Acks and terminations sent by a consumer's clients.
#[derive(Default)]
struct ClientAcks {
    acked: BTreeSet<Seq>,
    terminated: BTreeSet<Seq>,
}

/// The record of one incarnation of one consumer.
#[derive(Default)]
struct IncarnationRecord {
    config: ConsumerConfig,
    filters: Vec<Filter>,
    /// Its start sequence.
    start: Seq,
    /// Messages that leaders delivered.
    sent: BTreeSet<Seq>,
    /// Those of them that have had their last attempt.
    sent_last: BTreeSet<Seq>,
    /// Acks confirmed to a client, with the term of the confirming leader.
    confirmed: BTreeMap<Seq, u64>,
    log: Logged,
}

/// A consumer's state according to the log.
#[derive(Default)]
struct Logged {
    /// The last attempt.
    attempts: BTreeMap<Seq, u32>,
    unacked: BTreeSet<Seq>,
    passed: BTreeSet<Seq>,
    dead: BTreeSet<Seq>,
    given_up: BTreeSet<Seq>,
    settled: BTreeSet<Seq>,
    settled_upto: Seq,
    /// Messages that were live when a flow-control reply settled them.
    acked_by_flow: BTreeSet<Seq>,
    delivered: (u64, Seq),
    floor: (u64, Seq),
}

/// One leader's state for one consumer.
struct DriverState {
    life: Incarnation,
    raft_term: u64,
    /// It started after its successor, for example by applying a reset late. The log then has entries that it lacks.
    is_deposed: bool,
    /// Attempts in the log at takeover, plus this leader's deliveries since.
    attempts: BTreeMap<Seq, u32>,
    /// The `max_ack_pending` limit, as known to this leader.
    places: Option<usize>,
    /// The limit that deliveries are checked against. Those that wait for a commit may have got their slots earlier.
    places_max: Option<usize>,
    /// Messages that count against that limit.
    hands: BTreeSet<Seq>,
    delayed: BTreeSet<Seq>,
}

impl Logged {
    fn is_settled(&self, seq: Seq) -> bool {
        seq <= self.settled_upto || self.settled.contains(&seq)
    }

    fn is_done(&self, seq: Seq) -> bool {
        self.is_settled(seq) || self.given_up.contains(&seq) || self.dead.contains(&seq)
    }
}

impl IncarnationRecord {
    fn of(config: ConsumerConfig) -> Self {
        let filters = config.filters().filter_map(|filter| Filter::parse(filter).ok()).collect();
        Self { config, filters, ..Self::default() }
    }

    fn wants(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| filter.matches(subject))
    }

    fn has_option(&self, option: &str) -> bool {
        self.config.metadata.contains_key(option)
    }

    fn is_keyed(&self) -> bool {
        self.has_option("levee.key")
    }

    /// Whether keys or levels take turns, or did when it was created.
    fn takes_turns(&self) -> bool {
        self.has_option("levee.fair") || self.has_option("levee.priority")
    }

    /// Whether the log may have a delivery before it is sent.
    fn may_commit_first(&self) -> bool {
        self.is_keyed() || self.max_deliver().is_some()
    }

    fn max_deliver(&self) -> Option<u32> {
        u32::try_from(self.config.max_deliver).ok().filter(|max| *max > 0)
    }
}

fn places(config: &ConsumerConfig) -> Option<usize> {
    let bounded = config.ack_policy != AckPolicy::None;
    usize::try_from(config.max_ack_pending).ok().filter(|max| bounded && *max > 0)
}

impl Deliveries {
    /// Takes the shared records of stored dead letters and of the copies' progress.
    pub(crate) fn new(letters: Letters, copied: Copied) -> Self {
        Self { letters, copied, ..Self::default() }
    }

    /// Every message settled by this consumer's flow-control replies.
    pub(crate) fn acked_by_flow(&self, name: &str) -> BTreeSet<u64> {
        let lives = self.books.iter().filter(|((consumer, _), _)| consumer.as_str() == name);
        lives.flat_map(|(_, book)| &book.log.acked_by_flow).map(|seq| seq.0).collect()
    }

    /// Records that a leader starts a driver. Returns the driver's number.
    pub(crate) fn takes_over(
        &mut self,
        name: &ConsumerName,
        incarnation: u64,
        config: ConsumerConfig,
        raft_term: u64,
    ) -> u64 {
        let life = (name.clone(), incarnation);
        let places = places(&config);
        let book = self.books.entry(life.clone()).or_insert_with(|| IncarnationRecord::of(config));
        let is_deposed = self.working.values().any(|other| other.life == life && other.raft_term > raft_term);
        let unacked = book.log.unacked.difference(&book.log.dead);
        let working = DriverState {
            life,
            raft_term,
            is_deposed,
            places,
            places_max: places,
            attempts: book.log.attempts.clone(),
            hands: unacked.copied().filter(|_| !is_deposed).collect(),
            delayed: BTreeSet::new(),
        };
        let number = self.working.len() as u64 + 1;
        self.working.insert(number, working);
        number
    }

    /// Records the time at which a leader is about to deliver.
    pub(crate) fn polls(&mut self, expiry: Expiry) {
        self.expiry = Expiry { now: self.expiry.now.max(expiry.now), ..expiry };
    }

    /// The expiry cutoff for messages that a leader may have skipped.
    pub(crate) fn expiry(&self) -> Expiry {
        self.expiry
    }

    /// Records that a leader has seen a new configuration.
    pub(crate) fn configured(&mut self, number: u64, config: &ConsumerConfig) {
        let Some(working) = self.working.get_mut(&number) else { return };
        let may_hold = self.books.get(&working.life).is_some_and(IncarnationRecord::may_commit_first);
        // Deliveries that wait for a commit already hold their slots.
        let before = working.places_max.filter(|_| may_hold);
        working.places = places(config);
        working.places_max = working.places.map(|now| before.map_or(now, |before| before.max(now)));
    }

    /// Checks a delivery. `has` reports whether a message is in the leader's replica, which may lag behind
    /// others.
    pub(crate) fn sends(
        &mut self,
        number: u64,
        delivery: &Delivery,
        has: impl Fn(Seq) -> bool,
        model: &Model,
    ) -> Result<(), String> {
        let Some(working) = self.working.get_mut(&number) else { return Err(format!("nobody is {number}")) };
        let Some(book) = self.books.get_mut(&working.life) else { return Err("no such consumer".into()) };
        let (seq, attempt) = (delivery.record.seq, u32::try_from(delivery.attempt).unwrap_or(u32::MAX));
        let wrong = |what: String| Err(format!("{} sends {seq} (attempt {attempt}): {what}", working.life.0));
        book.sent.insert(seq);
        if book.max_deliver().is_some_and(|max| attempt > max) {
            return wrong(format!("more often than {:?}", book.max_deliver()));
        }
        if book.max_deliver() == Some(attempt) && !book.sent_last.insert(seq) {
            return wrong("its last attempt is made more often than once".to_owned());
        }
        if book.config.ack_policy != AckPolicy::None && !working.is_deposed {
            let before = working.attempts.insert(seq, attempt).unwrap_or(0);
            if attempt != before + 1 {
                return wrong(format!("attempt {before} was the last that the log or this leader had"));
            }
        }
        if let Some(term) = book.confirmed.get(&seq)
            && working.raft_term >= *term
        {
            return wrong(format!("its ack was confirmed in term {term}, this is {}", working.raft_term));
        }
        if let Some(max) = working.places_max {
            working.delayed.remove(&seq);
            let takes_a_place = working.hands.insert(seq);
            if takes_a_place && working.hands.len() > max {
                working.hands.retain(|seq| has(*seq));
                // An expired message releases its slot when it is due for redelivery, or when a tick removes
                // it.
                let is_expired =
                    |seq: &&Seq| model.live().get(&seq.0).is_some_and(|it| self.expiry.covers(it));
                let unexpired =
                    working.hands.difference(&working.delayed).filter(|seq| !is_expired(seq)).count();
                if unexpired > max {
                    return wrong(format!("{unexpired} are in clients' hands, {max} may be"));
                }
            }
        }
        if book.takes_turns() && attempt == 1 {
            let is_overtaken = |(earlier, message): &(&u64, &Message)| {
                let earlier = Seq(**earlier);
                message.subject == delivery.record.subject
                    && !self.expiry.covers(message)
                    && !book.sent.contains(&earlier)
                    && !book.log.attempts.contains_key(&earlier)
            };
            if let Some((earlier, _)) = model.live().range(book.start.0.min(seq.0)..seq.0).find(is_overtaken)
            {
                return wrong(format!("{earlier} of the same lane was never sent"));
            }
        }
        if book.is_keyed() {
            let subject = &delivery.record.subject;
            let earlier = model.live().range(book.start.0.min(seq.0)..seq.0);
            let earlier =
                earlier.filter(|(_, message)| message.subject == *subject && !self.expiry.covers(message));
            if let Some((open, _)) =
                earlier.map(|(seq, it)| (Seq(*seq), it)).find(|(seq, _)| !book.log.is_done(*seq))
            {
                return wrong(format!("{open} of the same key is not done"));
            }
            if book.log.attempts.get(&seq).is_none_or(|logged| *logged < attempt) {
                return wrong("the log has not heard of it".to_owned());
            }
        }
        Ok(())
    }

    /// Records that a leader received an ack.
    pub(crate) fn receives_ack(&mut self, number: u64, seq: Seq, kind: AckKind<'_>) {
        let Some(working) = self.working.get_mut(&number) else { return };
        let Some(book) = self.books.get(&working.life) else { return };
        match kind {
            AckKind::Ack | AckKind::Next(_)
                if matches!(book.config.ack_policy, AckPolicy::All | AckPolicy::FlowControl) =>
            {
                working.hands = working.hands.split_off(&seq.next());
            }
            AckKind::Ack | AckKind::Next(_) => {
                working.hands.remove(&seq);
                working.delayed.remove(&seq);
            }
            AckKind::Terminate(_) if book.config.ack_policy == AckPolicy::All => {
                working.hands = working.hands.split_off(&seq.next());
            }
            AckKind::Terminate(_) => {
                working.hands.remove(&seq);
                working.delayed.remove(&seq);
            }
            AckKind::Nak(delay) if delay.0 > 0 && book.has_option("levee.nak_delay_frees_slot") => {
                if working.hands.remove(&seq) {
                    working.delayed.insert(seq);
                }
            }
            // The message still counts for its own lane, so it stays in `hands`.
            AckKind::Nak(delay) if delay.0 > 0 && book.takes_turns() => {
                if working.hands.contains(&seq) {
                    working.delayed.insert(seq);
                }
            }
            AckKind::InProgress => {
                if working.delayed.remove(&seq) {
                    working.hands.insert(seq);
                    // A held delivery may have taken the slot meanwhile.
                    working.places_max =
                        working.places_max.map(|max| max + usize::from(book.may_commit_first()));
                }
            }
            AckKind::Nak(_) | AckKind::Unknown => {}
        }
    }

    /// Records that a leader has finished with a message.
    pub(crate) fn releases(&mut self, number: u64, seq: Seq) {
        if let Some(working) = self.working.get_mut(&number) {
            working.hands.remove(&seq);
            working.delayed.remove(&seq);
        }
    }

    /// Checks that a driver may sleep while pull requests are waiting.
    pub(crate) fn sleeps(&self, number: u64, pending: u64) -> Result<(), String> {
        let Some(working) = self.working.get(&number) else { return Ok(()) };
        let Some(book) = self.books.get(&working.life) else { return Ok(()) };
        // A lane leaves a fifth of the slots to the others.
        let usable = |max: usize| if book.takes_turns() { max - max / 5 } else { max };
        let has_room = working.places.is_none_or(|max| working.hands.len() < usable(max));
        if pending > 0 && has_room && !book.is_keyed() && !book.config.is_push() {
            return Err(format!(
                "{} sleeps: {pending} messages could be had, {} are in clients' hands",
                working.life.0,
                working.hands.len()
            ));
        }
        Ok(())
    }

    /// Records that a client sent an ack of any kind.
    pub(crate) fn acks(&mut self, name: &ConsumerName, seq: Seq, body: &[u8]) {
        let said = self.said.entry(name.clone()).or_default();
        match AckKind::parse(body) {
            AckKind::Ack | AckKind::Next(_) => said.acked.insert(seq),
            AckKind::Terminate(_) => said.terminated.insert(seq),
            AckKind::Nak(_) | AckKind::InProgress | AckKind::Unknown => false,
        };
    }

    /// Records that a leader confirmed an ack received in this incarnation of the consumer.
    pub(crate) fn confirmed(&mut self, name: &ConsumerName, incarnation: u64, seq: Seq, raft_term: u64) {
        let Some(book) = self.books.get_mut(&(name.clone(), incarnation)) else { return };
        let settled: Vec<Seq> = if book.config.ack_policy == AckPolicy::All {
            book.sent.range(..=seq).copied().collect()
        } else {
            vec![seq]
        };
        for seq in settled {
            book.confirmed.entry(seq).or_insert(raft_term);
        }
    }

    /// Checks a committed progress entry. `model` and `machine` are the stream after applying it.
    pub(crate) fn progresses(
        &mut self,
        progress: &Progress,
        model: &Model,
        machine: &StreamMachine,
    ) -> Result<(), String> {
        let letters = self.letters.lock();
        for row in &progress.consumers {
            // Ignore rows of an earlier incarnation.
            if self.living.get(&row.name) != Some(&row.incarnation) {
                continue;
            }
            let Some(book) = self.books.get_mut(&(row.name.clone(), row.incarnation)) else { continue };
            let said = self.said.entry(row.name.clone()).or_default();
            let copied = self.copied.lock().get(row.name.as_str()).copied().map_or(Seq::NONE, Seq);
            book.follows(row, model, self.expiry, said, &letters, copied)
                .map_err(|what| format!("{}: {what}", row.name))?;
        }
        // One entry may have several rows for a consumer.
        let names: BTreeSet<&ConsumerName> = progress.consumers.iter().map(|row| &row.name).collect();
        drop(letters);
        names.into_iter().try_for_each(|name| self.compare(name, model, machine))
    }

    /// Checks a committed command that creates, updates, resets or deletes a consumer.
    pub(crate) fn changes(
        &mut self,
        command: &StreamCommand,
        model: &Model,
        machine: &StreamMachine,
    ) -> Result<(), String> {
        let (name, start, ends) = match command {
            StreamCommand::CreateConsumer { name, .. } => (name, machine.first_seq().max(Seq(1)), false),
            StreamCommand::ResetConsumer { name, seq: Seq::NONE, .. } => {
                (name, self.book(name).map_or(Seq::NONE, |book| book.log.floor.1.next()), true)
            }
            StreamCommand::ResetConsumer { name, seq, .. } => (name, *seq, true),
            StreamCommand::DeleteConsumer { name, .. } => (name, Seq::NONE, true),
            _ => return Ok(()),
        };
        let before = self.living.get(name).copied();

        // The server's own consumers for copies deliver nothing.
        let ledger = machine.consumer(name).filter(|ledger| !ledger.config().sourcing);
        let now = ledger.map(Ledger::incarnation);
        if ends && before.is_some() && now == before {
            return Err(format!("{name} goes on as if it were neither reset nor deleted"));
        }
        if !ends && before.is_some() && now != before {
            return Err(format!("{name} was there and begins again"));
        }
        match ledger {
            None => drop(self.living.remove(name)),
            Some(ledger) if now != before => {
                self.living.insert(name.clone(), ledger.incarnation());
                let book = IncarnationRecord { start, ..IncarnationRecord::of(ledger.config().clone()) };
                let book = self.books.entry((name.clone(), ledger.incarnation())).or_insert(book);
                book.begins(ledger).map_err(|what| format!("{name}: {what}"))?;
            }
            Some(_) => {}
        }
        let names: Vec<ConsumerName> = self.living.keys().cloned().collect();
        names.iter().try_for_each(|name| self.compare(name, model, machine))
    }

    fn book(&self, name: &ConsumerName) -> Option<&IncarnationRecord> {
        self.books.get(&(name.clone(), *self.living.get(name)?))
    }

    /// Compares a consumer's state according to the log with this replica's ledger.
    fn compare(&mut self, name: &ConsumerName, model: &Model, machine: &StreamMachine) -> Result<(), String> {
        let Some(incarnation) = self.living.get(name) else { return Ok(()) };
        let Some(book) = self.books.get_mut(&(name.clone(), *incarnation)) else { return Ok(()) };
        let Some(ledger) = machine.consumer(name) else {
            return Err(format!("{name} is gone, and nobody deleted it"));
        };
        book.compare(ledger, model, self.expiry).map_err(|what| format!("{name}: {what}"))
    }

    /// Checks that everything is delivered and settled, and that each dead letter is stored exactly once.
    pub(crate) fn at_the_end(&self, model: &Model) -> Result<(), String> {
        let letters = self.letters.lock();
        for ((consumer, _, seq), count) in letters.iter() {
            if *count > 1 {
                return Err(format!("the dead letter of {consumer} for {seq} is stored {count} times"));
            }
        }
        for (name, incarnation) in &self.living {
            let Some(book) = self.book(name) else { continue };
            let concerns = model.live().range(book.start.0..);
            for (seq, message) in
                concerns.filter(|(_, it)| book.wants(&it.subject) && !self.expiry.covers(it))
            {
                let seq = Seq(*seq);
                // A leader that died between committing the mark and delivering has used up an attempt
                // (broker/design/consumers.md).
                let used_up = book.max_deliver().is_some() && book.log.attempts.contains_key(&seq);
                if !book.sent.contains(&seq) && !used_up {
                    return Err(format!("{name}: {seq} was never delivered: {message:?}"));
                }
                if book.config.ack_policy != AckPolicy::None && !book.log.is_done(seq) {
                    return Err(format!("{name}: {seq} is not done"));
                }
                let key = (name.to_string(), *incarnation, seq.0);
                if book.log.dead.contains(&seq) && !letters.contains_key(&key) {
                    return Err(format!("{name}: there is no dead letter for {seq}"));
                }
            }
            if let Some(seq) = book.log.unacked.first() {
                return Err(format!("{name}: {seq} is still unacked"));
            }
        }
        Ok(())
    }
}

impl IncarnationRecord {
    /// Checks that a new incarnation starts with no earlier state.
    fn begins(&mut self, ledger: &Ledger) -> Result<(), String> {
        let marks = ledger.ack_state();
        let position = (0, self.start.previous());
        (self.log.delivered, self.log.floor) = (position, position);
        let delivered = (marks.delivered().consumer, marks.delivered().stream);
        let floor = (marks.floor().consumer, marks.floor().stream);
        if (delivered, floor, marks.num_unacked()) != (position, position, 0) {
            return Err(format!("it begins at {}, and has {marks:?}", self.start));
        }
        Ok(())
    }

    /// Validates and records one progress row.
    fn follows(
        &mut self,
        row: &ConsumerProgress,
        model: &Model,
        expiry: Expiry,
        said: &ClientAcks,
        letters: &BTreeMap<(String, u64, u64), u64>,
        copied: Seq,
    ) -> Result<(), String> {
        let may_commit_first = self.may_commit_first();
        let max = self.max_deliver();
        let policy = self.config.ack_policy;
        let log = &mut self.log;
        log.passed.extend(row.passed.iter().filter(|seq| **seq > log.delivered.1));
        for run in &row.delivered {
            for seq in (run.first_seq.0..run.first_seq.0 + u64::from(run.count)).map(Seq) {
                if !may_commit_first && !self.sent.contains(&seq) {
                    return Err(format!("{seq} is marked as delivered and was never sent"));
                }
                if max.is_some_and(|max| run.attempt > max) {
                    return Err(format!("{seq} is marked with attempt {}, {max:?} is the most", run.attempt));
                }
                let before = log.attempts.entry(seq).or_default();
                *before = run.attempt.max(*before);
                log.passed.remove(&seq);
                if policy != AckPolicy::None && !log.is_settled(seq) && !log.given_up.contains(&seq) {
                    log.unacked.insert(seq);
                }
            }
        }
        for message in &row.dead {
            let seq = message.seq;
            let is_so = match message.cause {
                DeathCause::Terminated => said.terminated.contains(&seq),
                DeathCause::MaxDeliver => max == log.attempts.get(&seq).copied(),
            };
            if !is_so {
                return Err(format!("{seq} is given up because it was {:?}, and was not", message.cause));
            }
            if log.unacked.contains(&seq) {
                log.dead.insert(seq);
            }
        }
        for run in &row.settled {
            for seq in (run.first.0..=run.last.0).map(Seq) {
                let is_so = match run.how {
                    Settlement::Acked => said.acked.contains(&seq),
                    // A reply that is ahead of the deliveries settles only those.
                    Settlement::AckedAll if policy == AckPolicy::FlowControl => {
                        said.acked.last() >= Some(&seq)
                    }
                    Settlement::AckedAll => said.acked.contains(&seq) || said.terminated.contains(&seq),
                    Settlement::Terminated if log.dead.contains(&seq) => {
                        let key = (row.name.to_string(), row.incarnation, seq.0);
                        letters.contains_key(&key) || !model.live().contains_key(&seq.0)
                    }
                    Settlement::Terminated => {
                        said.terminated.contains(&seq) || expiry.deliverable(model, seq).is_none()
                    }
                    Settlement::Exhausted => max == log.attempts.get(&seq).copied(),
                    // No filters change.
                    Settlement::Unwanted => false,
                };
                if !is_so {
                    return Err(format!("{seq} is settled as {:?} without a reason", run.how));
                }
                log.passed.remove(&seq);
                if policy == AckPolicy::FlowControl && run.how == Settlement::AckedAll {
                    if seq > copied {
                        return Err(format!("{seq} is acked, and its copy has what there is up to {copied}"));
                    }
                    let had = self.sent.range(..=seq).filter(|seq| model.live().contains_key(&seq.0));
                    log.acked_by_flow.extend(had);
                }
                match run.how {
                    Settlement::AckedAll => {
                        log.settled_upto = log.settled_upto.max(seq);
                        log.unacked = log.unacked.split_off(&seq.next());
                    }
                    Settlement::Acked | Settlement::Terminated | Settlement::Unwanted => {
                        log.settled.insert(seq);
                        log.unacked.remove(&seq);
                    }
                    Settlement::Exhausted => {
                        log.given_up.insert(seq);
                        log.unacked.remove(&seq);
                    }
                }
            }
        }
        Ok(())
    }

    /// Compares the ledger with the log so far.
    fn compare(&mut self, ledger: &Ledger, model: &Model, expiry: Expiry) -> Result<(), String> {
        let marks = ledger.ack_state();
        let delivered = (marks.delivered().consumer, marks.delivered().stream);
        let floor = (marks.floor().consumer, marks.floor().stream);
        let before = std::mem::replace(&mut self.log.delivered, delivered);
        if delivered.0 < before.0 || delivered.1 < before.1 {
            return Err(format!("the delivered mark fell from {before:?} to {delivered:?}"));
        }
        let floor_before = std::mem::replace(&mut self.log.floor, floor);
        if floor.0 < floor_before.0 || floor.1 < floor_before.1 {
            return Err(format!("the ack floor fell from {floor_before:?} to {floor:?}"));
        }
        let skipped = (before.1.next().0..=delivered.1.0).map(Seq).find(|seq| {
            let wanted = expiry.deliverable(model, *seq).is_some_and(|message| self.wants(&message.subject));
            let is_logged = self.log.attempts.contains_key(seq) || self.log.passed.contains(seq);
            // A leader accepts the ack of a delivery that its predecessor sent and never logged.
            let known = (self.may_commit_first() && is_logged)
                || (self.takes_turns() && self.log.passed.contains(seq))
                || (!self.is_keyed() && self.sent.contains(seq));
            wanted && !known
        });
        if let Some(seq) = skipped {
            return Err(format!("the delivered mark moved past {seq}, which nobody was sent"));
        }
        if marks.num_unacked() != self.log.unacked.len() as u64 {
            return Err(format!(
                "the ledger has {} unacked messages, the log says {:?}",
                marks.num_unacked(),
                self.log.unacked
            ));
        }
        for seq in self.log.passed.iter().filter(|seq| !self.log.is_settled(**seq)) {
            let is_needed = |message: &Message| *seq > floor.1 && ledger.needs(*seq, &message.subject);
            if !expiry.deliverable(model, *seq).is_none_or(is_needed) {
                return Err(format!(
                    "{seq} waits in a lane, and the ledger has lost it; the ack floor is {floor:?}"
                ));
            }
        }
        if let Some(open) = self.log.unacked.first().filter(|open| **open <= floor.1) {
            return Err(format!("the ack floor is {floor:?}, and {open} is unacked"));
        }
        Ok(())
    }
}
