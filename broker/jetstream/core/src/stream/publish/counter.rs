//! Counters: each message carries an increment and stores the running sum.
//!
//! A message's content is fixed in its block before the block is applied. The leader therefore computes and
//! writes the sum, and each replica recomputes it on apply. A sum that does not follow from the previous
//! message is not stored, and the leader rewrites the message.

use std::borrow::Cow;
use std::collections::BTreeMap;

use levee_protocol::api::{ApiError, PublishIntent, RareIntent};
use levee_protocol::record::RecordRef;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use serde::Deserialize;

use crate::stream::StreamMachine;
use crate::stream::reads::Reads;
use crate::stream::view::{MessageView, ReadFailed};

/// Sums that are not stored yet, by subject.
pub type PendingSums = BTreeMap<Box<[u8]>, String>;

const INCREMENT_HEADER: &str = "Nats-Incr";
/// Header with the contribution of each origin to the sum, on counters that aggregate other counters.
pub(crate) const SOURCES_HEADER: &str = "Nats-Counter-Sources";

/// A message as it is stored.
type HeaderAndBody = (Vec<u8>, Vec<u8>);

/// Totals by origin and subject.
type Totals = BTreeMap<String, BTreeMap<String, String>>;

/// Aggregated counters by subject, as they will be once all messages aggregated so far are stored.
#[derive(Debug, Default)]
pub(crate) struct AggregatedSums(BTreeMap<Box<[u8]>, Aggregate>);

#[derive(Clone, Debug, Default)]
struct Aggregate {
    sum: Integer,
    totals: Totals,
}

/// The payload of a counter message.
#[derive(Deserialize)]
struct Sum {
    val: String,
}

impl StreamMachine {
    /// Adds `increment` to the subject's sum in `pending`, or else to the sum in its last stored message.
    pub fn next_sum(
        &self,
        subject: &[u8],
        increment: &str,
        pending: &PendingSums,
        view: &dyn MessageView,
    ) -> Result<Result<String, ApiError>, ReadFailed> {
        self.sum_on(subject, increment, pending, &Reads::stored_only(view))
    }

    pub(crate) fn sum_on(
        &self,
        subject: &[u8],
        increment: &str,
        pending: &PendingSums,
        reads: &Reads<'_>,
    ) -> Result<Result<String, ApiError>, ReadFailed> {
        let Some(increment) = Integer::parse(increment) else {
            return Ok(Err(ApiError::counter_increment_invalid()));
        };
        let before = match (pending.get(subject), self.messages.present_subject(subject)) {
            (Some(sum), _) => Integer::parse(sum),
            // A counter is never tiered, but a stream may become the standby of one.
            (None, Some(entry)) if entry.last <= self.tier().last().0 => None,
            (None, Some(entry)) => sum_of(&reads.record(entry.last)?.payload),
            (None, None) => Some(Integer::default()),
        };
        let Some(before) = before else { return Ok(Err(ApiError::counter_broken())) };
        Ok(Ok(before.plus(&increment).to_string()))
    }
}

impl StreamMachine {
    /// Converts a message of another counter for storage in this one. It records the origin's new total and
    /// derives the increment from it, so nothing is counted twice, however often an origin is reread.
    pub(crate) fn aggregate_counter(
        &self,
        sums: &mut AggregatedSums,
        origin: &str,
        origin_subject: &[u8],
        record: &RecordRef<'_>,
        view: &dyn MessageView,
    ) -> Result<Result<HeaderAndBody, ApiError>, ReadFailed> {
        if HeaderBlock(record.header).get(INCREMENT_HEADER).is_none() {
            return Ok(Err(ApiError::counter_increment_missing()));
        }
        let known = match sums.0.get(record.subject) {
            Some(gathered) => Some(gathered.clone()),
            None => self.stored_aggregate(record.subject, view)?,
        };
        let (Some(mut gathered), Some(total)) = (known, sum_of(record.payload)) else {
            return Ok(Err(ApiError::counter_broken()));
        };
        let totals = gathered.totals.entry(origin.to_owned()).or_default();
        let before = totals.insert(String::from_utf8_lossy(origin_subject).into_owned(), total.to_string());
        let before = before.and_then(|text| Integer::parse(&text)).unwrap_or_default();
        let increment = total.plus(&before.negated());
        gathered.sum = gathered.sum.plus(&increment);
        let mut header = HeaderBuilder::from_block(record.header);
        header.replace(INCREMENT_HEADER, increment.to_string());
        header.set(SOURCES_HEADER, serde_json::to_string(&gathered.totals).unwrap_or_default());
        let stored = (header.finish(), body(&gathered.sum.to_string()));
        sums.0.insert(record.subject.into(), gathered);
        Ok(Ok(stored))
    }

    /// The totals header of the subject's last message, if any. The next message must carry it forward.
    pub fn carried_totals(
        &self,
        subject: &[u8],
        view: &dyn MessageView,
    ) -> Result<Option<(&'static str, Vec<u8>)>, ReadFailed> {
        let Some(entry) = self.messages.present_subject(subject) else { return Ok(None) };
        let last = Reads::stored_only(view).record(entry.last)?;
        let totals = HeaderBlock(&last.header).get(SOURCES_HEADER);
        Ok(totals.map(|totals| (SOURCES_HEADER, totals.to_vec())))
    }

    /// The stored sum and totals of a subject; `None` if its last message is not a counter.
    fn stored_aggregate(
        &self,
        subject: &[u8],
        view: &dyn MessageView,
    ) -> Result<Option<Aggregate>, ReadFailed> {
        let Some(entry) = self.messages.present_subject(subject) else {
            return Ok(Some(Aggregate::default()));
        };
        let last = Reads::stored_only(view).record(entry.last)?;
        let totals = HeaderBlock(&last.header).get(SOURCES_HEADER).map(totals_of).unwrap_or_default();
        Ok(sum_of(&last.payload).map(|sum| Aggregate { sum, totals }))
    }
}

/// Strips the totals header, which only the stream may set. Totals supplied by a client would be subtracted
/// from those that arrive from origins.
pub(crate) fn without_totals(header: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    if HeaderBlock(&header).get(SOURCES_HEADER).is_none() {
        return header;
    }
    let mut without = HeaderBuilder::from_block(&header);
    without.remove(SOURCES_HEADER);
    Cow::Owned(without.finish())
}

/// Encodes the payload of a counter message.
#[must_use]
pub fn body(sum: &str) -> Vec<u8> {
    format!("{{\"val\":\"{sum}\"}}").into_bytes()
}

/// Parses the totals header. nats-server also stores what a client wrote there, so invalid totals are
/// ignored.
fn totals_of(text: &[u8]) -> Totals {
    type Read = BTreeMap<String, Option<BTreeMap<String, Option<String>>>>;
    let read: Option<Read> = serde_json::from_slice(text).unwrap_or_default();
    let totals = read.into_iter().flatten().map(|(origin, totals)| {
        let totals = totals.into_iter().flatten();
        (origin, totals.filter_map(|(subject, total)| Some((subject, total?))).collect())
    });
    totals.collect()
}

fn sum_of(body: &[u8]) -> Option<Integer> {
    let sum: Sum = serde_json::from_slice(body).ok()?;
    Integer::parse(&sum.val)
}

/// Validates an increment, in nats-server's order. If `is_counted`, the payload was written by the leader.
pub(crate) fn check(
    record: &RecordRef<'_>,
    intent: &PublishIntent<'_>,
    rare: &RareIntent<'_>,
    is_counted: bool,
) -> Result<(), ApiError> {
    if rare.increment.is_none_or(|increment| Integer::parse(increment).is_none()) {
        return Err(ApiError::counter_increment_invalid());
    }
    if !is_counted && !record.payload.is_empty() {
        return Err(ApiError::counter_has_payload());
    }
    let expects = intent.expected_stream.is_some()
        || intent.expected_last_seq.is_some()
        || intent.expected_last_subject_seq.is_some()
        || intent.expected_last_subject.is_some()
        || intent.expected_last_msg_id.is_some();
    if expects || intent.rollup.is_some() {
        return Err(ApiError::counter_increment_invalid());
    }
    Ok(())
}

/// An arbitrary-precision integer.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Integer {
    is_negative: bool,
    /// Decimal digits, least significant first, without leading zeros; empty means zero.
    digits: Vec<u8>,
}

impl Integer {
    fn parse(text: &str) -> Option<Self> {
        let (is_negative, digits) = match text.as_bytes() {
            [b'-', digits @ ..] => (true, digits),
            [b'+', digits @ ..] => (false, digits),
            digits => (false, digits),
        };
        if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        Some(Self::of(is_negative, digits.iter().rev().map(|digit| digit - b'0').collect()))
    }

    fn of(is_negative: bool, mut digits: Vec<u8>) -> Self {
        let used = digits.iter().rposition(|digit| *digit != 0).map_or(0, |last| last + 1);
        digits.truncate(used);
        Self { is_negative: is_negative && used > 0, digits }
    }

    fn negated(mut self) -> Self {
        self.is_negative = !self.is_negative && !self.digits.is_empty();
        self
    }

    fn plus(&self, other: &Self) -> Self {
        if self.is_negative == other.is_negative {
            return Self::of(self.is_negative, sum(&self.digits, &other.digits));
        }
        if is_less(&self.digits, &other.digits) {
            Self::of(other.is_negative, difference(&other.digits, &self.digits))
        } else {
            Self::of(self.is_negative, difference(&self.digits, &other.digits))
        }
    }
}

impl std::fmt::Display for Integer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.digits.is_empty() {
            return out.write_str("0");
        }
        let digits: String = self.digits.iter().rev().map(|digit| char::from(b'0' + digit)).collect();
        write!(out, "{}{digits}", if self.is_negative { "-" } else { "" })
    }
}

fn sum(one: &[u8], other: &[u8]) -> Vec<u8> {
    let (longer, shorter) = if one.len() < other.len() { (other, one) } else { (one, other) };
    let mut digits = Vec::with_capacity(longer.len() + 1);
    let mut carry = 0;
    for (place, digit) in longer.iter().enumerate() {
        let total = digit + shorter.get(place).copied().unwrap_or(0) + carry;
        digits.push(total % 10);
        carry = total / 10;
    }
    digits.push(carry);
    digits
}

/// `larger` is not less than `smaller`.
fn difference(larger: &[u8], smaller: &[u8]) -> Vec<u8> {
    let mut borrow = 0;
    let digits = larger.iter().enumerate().map(|(place, digit)| {
        let taken = smaller.get(place).copied().unwrap_or(0) + borrow;
        borrow = u8::from(*digit < taken);
        digit + borrow * 10 - taken
    });
    digits.collect()
}

fn is_less(one: &[u8], other: &[u8]) -> bool {
    (one.len(), one.iter().rev().collect::<Vec<_>>()) < (other.len(), other.iter().rev().collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sums_are_right(one in any::<i64>(), other in any::<i64>()) {
            let parse = |number: i64| Integer::parse(&number.to_string()).unwrap();
            let sum = i128::from(one) + i128::from(other);

            prop_assert_eq!(parse(one).plus(&parse(other)).to_string(), sum.to_string());
            prop_assert_eq!(parse(one).plus(&parse(one.wrapping_neg())).to_string(), (i128::from(one) + i128::from(one.wrapping_neg())).to_string());
        }
    }

    #[test]
    fn numbers_are_read_as_nats_reads_them() {
        let check = |text: &str, read: Option<&str>| {
            assert_eq!(Integer::parse(text).map(|number| number.to_string()).as_deref(), read, "{text:?}");
        };

        check("+5", Some("5"));
        check("-0", Some("0"));
        check("007", Some("7"));
        check(
            "-12345678901234567890123456789012345678901234567890",
            Some("-12345678901234567890123456789012345678901234567890"),
        );
        for text in ["", "+", "-", "--1", "+-1", "1.5", "1e3", "0x10", "1_000", " 1", "x"] {
            check(text, None);
        }
    }

    #[test]
    fn an_invalid_counter_payload_has_no_sum() {
        assert_eq!(sum_of(br#"{"val":"12"}"#), Integer::parse("12"));
        for body in [&b""[..], b"x", b"{}", br#"{"val":12}"#, br#"{"val":"1x"}"#] {
            assert_eq!(sum_of(body), None);
        }
    }
}
