//! Dead letters: messages that failed for the last time and are published to the consumer's dead-letter
//! subject.
//!
//! The ledger records that a message is dead ([`AckState::mark_dead`](super::settle::AckState)), after which no
//! leader redelivers it. The leader publishes the dead letter only when that is committed. Every leader
//! derives the same message id, so the dead-letter stream stores it once. The message is then settled.
//!
//! Until then it stays unacked, and the publish is retried with exponential backoff without blocking other
//! messages. The stream's limits still apply to it, and a letter that they remove is reported as lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use levee_protocol::command::progress::DeathCause;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use crate::consumer::ledger::Ledger;
use crate::consumer::settle::DeadLetterReason;

/// Maximum number of dead-letter publishes in flight per consumer.
const IN_FLIGHT_MAX: usize = 16;
/// Interval for polling whether the decision to dead-letter a message is committed.
pub(crate) const COMMIT_POLL_INTERVAL: Nanos = Nanos::from_millis(5);
/// The delay after the first failed attempt. It doubles with each further failure.
const RETRY_DELAY_FIRST: Nanos = Nanos::from_millis(250);
/// The maximum delay. Well below a duplicate window, so that the retry of a publish with unknown outcome is
/// deduplicated.
const RETRY_DELAY_MAX: Nanos = Nanos::from_secs(15);
/// A client's termination reason is truncated to this many bytes.
const DETAIL_BYTES_MAX: usize = 256;

/// The prefix of all dead-letter headers.
const PREFIX: &str = "Levee-Dead-";

/// A dead letter, ready to publish.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeadLetter {
    /// The stream sequence of the original message.
    pub seq: Seq,
    /// The incarnation of the consumer that dead-lettered it.
    pub incarnation: u64,
    /// The subject to publish to.
    pub subject: Bytes,
    /// The original headers and the `Levee-Dead-*` headers.
    pub header: Bytes,
    /// The body.
    pub payload: Bytes,
}

/// The publish schedule of a consumer's dead letters.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterSchedule {
    queue: BTreeSet<(Timestamp, Seq)>,
    /// The number of failed attempts of each dead letter that is being retried.
    failures: BTreeMap<Seq, u32>,
    in_flight: BTreeSet<Seq>,
    /// The messages that were removed before their dead letters were stored, and are not reported yet.
    lost: Vec<Seq>,
}

impl DeadLetterSchedule {
    pub(crate) fn add(&mut self, seq: Seq, at: Timestamp) {
        self.queue.insert((at, seq));
    }

    /// When the next dead letter is due; `None` while the in-flight limit is reached.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.queue.first().filter(|_| self.in_flight.len() < IN_FLIGHT_MAX).map(|(at, _)| *at)
    }

    /// Takes the next dead letter that is due and committed in the ledger.
    pub(crate) fn take_due(
        &mut self,
        ledger: &Ledger,
        unacked: impl Fn(Seq) -> bool,
        now: Timestamp,
    ) -> Option<Seq> {
        while self.next().is_some_and(|at| at <= now) {
            let (_, seq) = self.queue.pop_first()?;
            if !unacked(seq) {
                self.failures.remove(&seq);
            } else if ledger.ack_state.dead.contains_key(&seq) {
                self.in_flight.insert(seq);
                return Some(seq);
            } else {
                self.queue.insert((now.plus(COMMIT_POLL_INTERVAL), seq));
            }
        }
        None
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(crate) fn stored(&mut self, seq: Seq) {
        self.in_flight.remove(&seq);
        self.failures.remove(&seq);
    }

    /// Records that the stream has removed a dead message. A letter in flight may still be stored.
    pub(crate) fn note_removed(&mut self, seq: Seq) {
        if !self.in_flight.contains(&seq) {
            self.lost.push(seq);
            // Wakes the driver for the report.
            self.add(seq, Timestamp::ZERO);
        }
    }

    pub(crate) fn take_lost(&mut self) -> Vec<Seq> {
        std::mem::take(&mut self.lost)
    }

    /// Undoes `take_due`.
    pub(crate) fn put_back(&mut self, seq: Seq) {
        self.in_flight.remove(&seq);
        self.add(seq, Timestamp::ZERO);
    }

    pub(crate) fn failed(&mut self, seq: Seq, now: Timestamp) {
        self.in_flight.remove(&seq);
        let tries = self.failures.entry(seq).or_default();
        *tries = tries.saturating_add(1);
        self.queue.insert((now.plus(retry_delay(*tries)), seq));
    }
}

fn retry_delay(tries: u32) -> Nanos {
    let doubled = 1_i64.checked_shl(tries.saturating_sub(1)).filter(|factor| *factor > 0).unwrap_or(i64::MAX);
    Nanos(RETRY_DELAY_FIRST.0.saturating_mul(doubled)).min(RETRY_DELAY_MAX)
}

/// Truncates a client's termination reason at a character boundary.
pub(crate) fn detail(words: &[u8]) -> String {
    let mut text = String::from_utf8_lossy(words).into_owned();
    let mut end = text.len().min(DETAIL_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text
}

/// Builds the dead letter for a message that was delivered `deliveries` times.
pub(crate) fn compose(
    stream: &str,
    ledger: &Ledger,
    subject: &str,
    record: Record,
    death: &DeadLetterReason,
    deliveries: u32,
) -> DeadLetter {
    let mut header = copied_headers(&record.header);
    header.push("Levee-Dead-Stream", stream);
    header.push("Levee-Dead-Subject", &record.subject);
    header.push_number("Levee-Dead-Sequence", record.seq.0);
    header.push("Levee-Dead-Time", record.timestamp.to_string());
    header.push("Levee-Dead-Consumer", ledger.name.as_str());
    header.push_number("Levee-Dead-Deliveries", deliveries.into());
    header.push(
        "Levee-Dead-Reason",
        match death.cause {
            DeathCause::MaxDeliver => "max_deliver",
            DeathCause::Terminated => "terminated",
        },
    );
    if !death.detail.is_empty() {
        header.push("Levee-Dead-Detail", &death.detail);
    }
    header.push("Nats-Msg-Id", message_id(stream, ledger, &record));
    DeadLetter {
        seq: record.seq,
        incarnation: ledger.incarnation,
        subject: Bytes::copy_from_slice(subject.as_bytes()),
        header: header.finish().into(),
        payload: record.payload,
    }
}

/// The same for every leader, in any site. The creation time distinguishes a stream or consumer that was recreated under the same
/// name.
fn message_id(stream: &str, ledger: &Ledger, record: &Record) -> String {
    let inherited = ledger.ack_state.inherited_ids;
    let incarnation = inherited.map_or(ledger.incarnation, |ids| ids.incarnation);
    let id = format!("levee.dead.{stream}.{}.{}.{incarnation}.{}", ledger.name, ledger.created.0, record.seq);
    if let Some(mark) = ledger.ack_state.returned.get(&record.seq) {
        format!("{id}.r{mark}")
    } else if inherited.is_some_and(|ids| record.seq > ids.through) {
        format!("{id}.{}", record.timestamp.0)
    } else {
        id
    }
}

/// Copies the message's headers, except earlier dead-letter headers. `Nats-*` headers are renamed, because
/// they would affect how the dead letter is stored (message id, expectations, TTL).
fn copied_headers(header: &[u8]) -> HeaderBuilder {
    let mut kept = HeaderBuilder::new();
    for (name, value) in HeaderBlock(header).iter() {
        let name = String::from_utf8_lossy(name);
        let begins =
            |prefix: &str| name.get(..prefix.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(prefix));
        if begins(PREFIX) {
            continue;
        }
        if begins("Nats-") {
            kept.push(&format!("{PREFIX}{name}"), value);
        } else {
            kept.push(&name, value);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::ConsumerConfig;
    use levee_protocol::ids::ConsumerName;
    use levee_protocol::subject::Filters;

    use super::*;
    use crate::consumer::settle::AckState;

    fn ledger() -> Ledger {
        Ledger {
            name: ConsumerName::parse("c").unwrap(),
            config: ConsumerConfig::default(),
            filters: Filters::default(),
            created: Timestamp(7),
            began: Timestamp(7),
            incarnation: 3,
            ack_state: AckState::default(),
        }
    }

    fn letter(header: &'static [u8], detail: &str) -> String {
        let record = Record {
            seq: Seq(9),
            timestamp: Timestamp::ZERO,
            subject: Bytes::from_static(b"orders.1"),
            header: Bytes::from_static(header),
            payload: Bytes::from_static(b"body"),
        };
        let death = DeadLetterReason { cause: DeathCause::Terminated, detail: detail.to_owned() };
        let letter = compose("S", &ledger(), "dead", record, &death, 4);
        assert_eq!((&letter.subject[..], &letter.payload[..]), (&b"dead"[..], &b"body"[..]));
        String::from_utf8(letter.header.to_vec()).unwrap()
    }

    #[test]
    fn a_dead_letter_names_its_origin_and_keeps_the_headers() {
        let header = letter(b"NATS/1.0\r\nTrace: a\r\nTrace: b\r\n\r\n", "no such order");

        assert_eq!(
            header,
            "NATS/1.0\r\nTrace: a\r\nTrace: b\r\nLevee-Dead-Stream: S\r\nLevee-Dead-Subject: orders.1\r\n\
             Levee-Dead-Sequence: 9\r\nLevee-Dead-Time: 0001-01-01T00:00:00Z\r\nLevee-Dead-Consumer: c\r\n\
             Levee-Dead-Deliveries: 4\r\nLevee-Dead-Reason: terminated\r\nLevee-Dead-Detail: no such order\r\n\
             Nats-Msg-Id: levee.dead.S.c.7.3.9\r\n\r\n"
        );
    }

    #[test]
    fn nats_headers_of_a_dead_letter_are_renamed() {
        let header = letter(
            b"NATS/1.0\r\nNats-Msg-Id: one\r\nnats-rollup: all\r\nNats-TTL: 1s\r\nNats-Expected-Stream: x\r\n\
              Levee-Dead-Stream: before\r\n\r\n",
            "",
        );

        let names: Vec<String> = HeaderBlock(header.as_bytes())
            .iter()
            .map(|(name, _)| String::from_utf8_lossy(name).into_owned())
            .filter(|name| name.to_ascii_lowercase().starts_with("nats-"))
            .collect();
        assert_eq!(names, ["Nats-Msg-Id"]);
        assert!(header.contains("Levee-Dead-Nats-Msg-Id: one\r\n"), "{header}");
        assert!(header.contains("Levee-Dead-nats-rollup: all\r\n"), "{header}");
        assert!(!header.contains("before"), "{header}");
        assert!(!header.contains("Detail"), "{header}");
    }

    #[test]
    fn a_reason_is_truncated_at_a_character_boundary() {
        assert_eq!(detail(b"short"), "short");
        assert_eq!(detail("\u{e9}".repeat(200).as_bytes()).len(), 256);
        assert_eq!(detail(format!("x{}", "\u{e9}".repeat(200)).as_bytes()).len(), 255);
    }

    #[test]
    fn a_dead_letter_waits_for_its_commit_and_retries_back_off() {
        let mut outgoing = DeadLetterSchedule::default();
        let mut ledger = ledger();
        outgoing.add(Seq(9), Timestamp(0));

        assert_eq!(outgoing.take_due(&ledger, |_| true, Timestamp(0)), None);
        assert_eq!(outgoing.next(), Some(Timestamp(0).plus(COMMIT_POLL_INTERVAL)));

        let death = DeadLetterReason { cause: DeathCause::MaxDeliver, detail: String::new() };
        ledger.ack_state.dead.insert(Seq(9), death);
        let mut pauses = Vec::new();
        for _ in 0..9 {
            let now = outgoing.next().unwrap();
            assert_eq!(outgoing.take_due(&ledger, |_| true, now), Some(Seq(9)));
            assert_eq!(outgoing.next(), None, "it is in flight");
            outgoing.failed(Seq(9), now);
            pauses.push(outgoing.next().unwrap().since(now).0 / 1_000_000);
        }
        assert_eq!(pauses, [250, 500, 1000, 2000, 4000, 8000, 15000, 15000, 15000]);

        let now = outgoing.next().unwrap();
        assert_eq!(outgoing.take_due(&ledger, |_| false, now), None, "it is gone from the stream");
        assert_eq!(outgoing.next(), None);
    }

    #[test]
    fn dead_letters_in_flight_are_bounded() {
        let mut outgoing = DeadLetterSchedule::default();
        let mut ledger = ledger();
        for seq in (1..=20).map(Seq) {
            ledger
                .ack_state
                .dead
                .insert(seq, DeadLetterReason { cause: DeathCause::MaxDeliver, detail: String::new() });
            outgoing.add(seq, Timestamp(0));
        }

        let taken = std::iter::from_fn(|| outgoing.take_due(&ledger, |_| true, Timestamp(0))).count();

        assert_eq!(taken, IN_FLIGHT_MAX);
        assert_eq!(outgoing.next(), None);
        outgoing.stored(Seq(1));
        assert_eq!(outgoing.take_due(&ledger, |_| true, Timestamp(0)), Some(Seq(17)));
    }
}
