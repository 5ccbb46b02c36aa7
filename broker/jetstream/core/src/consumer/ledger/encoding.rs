//! The on-disk format of a ledger. Numbers are LEB128, and sequences are delta-encoded.
//!
//! ```text
//! ledger := version | name | created | incarnation | config (JSON)
//!           | delivered | delivered_at | floor | settled_at
//!           | unacked* | exhausted* | early* | chosen
//!           | dead* | passed*                             since version 2
//!           | began                                       since version 3
//!           | inherited incarnation | through             since version 5; in version 6 after a count of 0 or 1
//!           | last return | (seq | mark)*                 since version 6
//!           | (seq | mark)*                               since version 7: the receipts
//!
//! passed    := seq*                                     before version 8
//!            | length | packed set                      since version 8
//!
//! exhausted := seq | attempts                           before version 4
//!            | attempts | run*                          since version 4
//! run       := (0 | length - 1)? | first seq
//! ```
//!
//! The version byte is persisted: a new layout gets a new number, and old ones stay readable. A consumer
//! without exhausted messages is written as version 3, or as version 2 if it was never reset, so that `began`
//! equals `created`. Only a consumer that was promoted at feature level 3 is written as version 5, and only one
//! that had a message returned, at feature level 5, as version 6, or at level 6 as version 7. Version 8 needs more deferred
//! messages than a consumer can have below level 8.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::ConsumerConfig;
use levee_protocol::command::Undecodable;
use levee_protocol::command::progress::DeathCause;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::reader::ByteReader;
use levee_protocol::time::Timestamp;
use prost::encoding::encode_varint;

use crate::consumer::ledger::{Ledger, parse_filters};
use crate::consumer::settle::{
    AckState, DeadLetterReason, InheritedIds, InitialSelection, Position, Run, Unacked,
};
use crate::old_rules::LISTED_DEFERRED_MAX;
use crate::stream::index::seq_set::SeqSet;

/// The version with packed deferred messages.
const VERSION_PACKED: u8 = 8;
/// The version with receipts.
const VERSION_RECEIPTS: u8 = 7;
/// The version with returned messages.
const VERSION_RETURNED: u8 = 6;
/// The version with inherited dead-letter ids.
const VERSION_PROMOTED: u8 = 5;
const VERSION: u8 = 4;
/// The version with one entry per exhausted message.
const VERSION_SINGLE: u8 = 3;
/// The version without the reset time.
const VERSION_NOT_RESET: u8 = 2;
/// The version without dead letters and keys.
const VERSION_PLAIN: u8 = 1;

/// Maximum run of exhausted messages, so that a few corrupt bytes cannot decode to millions of them.
const RUN_MAX: u64 = 4096;

pub(super) fn encode(ledger: &Ledger) -> Vec<u8> {
    let marks = &ledger.ack_state;
    let version = match (marks.exhausted.is_empty(), ledger.began == ledger.created) {
        _ if marks.deferred.len() > LISTED_DEFERRED_MAX => VERSION_PACKED,
        _ if !marks.receipts.is_empty() => VERSION_RECEIPTS,
        _ if marks.last_return > 0 => VERSION_RETURNED,
        _ if marks.inherited_ids.is_some() => VERSION_PROMOTED,
        (false, _) => VERSION,
        (true, false) => VERSION_SINGLE,
        (true, true) => VERSION_NOT_RESET,
    };
    let mut out = vec![version];
    put_bytes(&mut out, ledger.name.as_str().as_bytes());
    put_time(&mut out, ledger.created);
    encode_varint(ledger.incarnation, &mut out);
    let config = serde_json::to_vec(&ledger.config).expect("a configuration has only string keys");
    put_bytes(&mut out, &config);
    put_position(&mut out, marks.delivered);
    put_optional_time(&mut out, marks.delivered_at);
    put_position(&mut out, marks.floor);
    put_optional_time(&mut out, marks.settled_at);

    encode_varint(marks.unacked.len() as u64, &mut out);
    let mut before = (Seq::NONE, 0, 0);
    for (seq, unacked) in &marks.unacked {
        encode_varint(seq.0 - before.0.0, &mut out);
        put_signed(&mut out, unacked.consumer_seq.wrapping_sub(before.1).cast_signed());
        put_signed(&mut out, unacked.at.0.wrapping_sub(before.2));
        encode_varint(unacked.attempt.into(), &mut out);
        before = (*seq, unacked.consumer_seq, unacked.at.0);
    }
    put_exhausted(&mut out, &marks.exhausted);
    put_ascending(&mut out, marks.settled_early.len(), marks.settled_early.iter().copied());
    match &marks.selection {
        None => put_ascending(&mut out, 0, std::iter::empty()),
        Some(chosen) => {
            put_ascending(&mut out, chosen.seqs.count_from(Seq::NONE) as usize, chosen.seqs.iter());
            encode_varint(chosen.resume.0, &mut out);
        }
    }
    encode_varint(marks.dead.len() as u64, &mut out);
    let mut before = Seq::NONE;
    for (seq, death) in &marks.dead {
        encode_varint(seq.0 - before.0, &mut out);
        encode_varint(death.cause.number().into(), &mut out);
        put_bytes(&mut out, death.detail.as_bytes());
        before = *seq;
    }
    if version >= VERSION_PACKED {
        put_bytes(&mut out, &marks.deferred.packed());
    } else {
        put_ascending(&mut out, marks.deferred.len(), marks.deferred.iter());
    }
    if version >= VERSION_SINGLE {
        put_time(&mut out, ledger.began);
    }
    if version >= VERSION_RETURNED {
        out.push(u8::from(marks.inherited_ids.is_some()));
    }
    if let Some(InheritedIds { incarnation, through }) = marks.inherited_ids {
        encode_varint(incarnation, &mut out);
        encode_varint(through.0, &mut out);
    }
    if version >= VERSION_RETURNED {
        encode_varint(marks.last_return, &mut out);
        encode_varint(marks.returned.len() as u64, &mut out);
        for (seq, mark) in &marks.returned {
            encode_varint(seq.0, &mut out);
            encode_varint(*mark, &mut out);
        }
    }
    if version >= VERSION_RECEIPTS {
        encode_varint(marks.receipts.len() as u64, &mut out);
        for (seq, mark) in &marks.receipts {
            encode_varint(seq.0, &mut out);
            encode_varint(*mark, &mut out);
        }
    }
    out
}

pub(super) fn decode(bytes: &[u8]) -> Result<Ledger, Undecodable> {
    let mut reader = Reader(ByteReader::new(bytes));
    let version = reader.byte()?;
    match version {
        VERSION_PLAIN..=VERSION_PACKED => {}
        version => {
            return Err(Undecodable(format!(
                "consumer has unknown version {version}; it may come from a newer release"
            )));
        }
    }
    let name = std::str::from_utf8(reader.bytes()?).ok().and_then(|name| ConsumerName::parse(name).ok());
    let name = name.ok_or_else(corrupt)?;
    let created = reader.time()?;
    let incarnation = reader.number()?;
    let config: ConsumerConfig = serde_json::from_slice(reader.bytes()?)
        .map_err(|error| Undecodable(format!("configuration of consumer {name} does not decode: {error}")))?;
    let mut marks = AckState::default();
    marks.delivered = reader.position()?;
    marks.delivered_at = reader.optional_time()?;
    marks.floor = reader.position()?;
    marks.settled_at = reader.optional_time()?;

    let mut unacked = BTreeMap::new();
    let mut before = (0_u64, 0_u64, 0_i64);
    for _ in 0..reader.number()? {
        let seq = before.0.checked_add(reader.number()?).ok_or_else(corrupt)?;
        let consumer_seq = before.1.wrapping_add(reader.signed()?.cast_unsigned());
        let at = before.2.wrapping_add(reader.signed()?);
        let attempt = u32::try_from(reader.number()?).map_err(|_| corrupt())?;
        unacked.insert(Seq(seq), Unacked { consumer_seq, attempt, at: Timestamp(at) });
        before = (seq, consumer_seq, at);
    }
    marks.unacked = unacked;
    marks.exhausted = if version >= VERSION { reader.exhausted()? } else { reader.exhausted_singly()? };
    marks.settled_early = reader.ascending::<BTreeSet<Seq>>()?;
    let seqs = reader.ascending::<SeqSet>()?;
    if !seqs.is_empty() {
        marks.selection = Some(InitialSelection { seqs, resume: Seq(reader.number()?) });
    }
    if version >= VERSION_NOT_RESET {
        let mut before = 0_u64;
        for _ in 0..reader.number()? {
            before = before.checked_add(reader.number()?).ok_or_else(corrupt)?;
            let cause = u32::try_from(reader.number()?).map_err(|_| corrupt())?;
            let cause = DeathCause::from_number(cause)?;
            let detail = std::str::from_utf8(reader.bytes()?).map_err(|_| corrupt())?.to_owned();
            marks.dead.insert(Seq(before), DeadLetterReason { cause, detail });
        }
        marks.deferred = if version >= VERSION_PACKED {
            SeqSet::unpacked(reader.bytes()?).ok_or_else(corrupt)?
        } else {
            reader.ascending()?
        };
    }
    let began = if version >= VERSION_SINGLE { reader.time()? } else { created };
    if version == VERSION_PROMOTED || (version >= VERSION_RETURNED && reader.byte()? != 0) {
        marks.inherited_ids =
            Some(InheritedIds { incarnation: reader.number()?, through: Seq(reader.number()?) });
    }
    if version >= VERSION_RETURNED {
        marks.last_return = reader.number()?;
        for _ in 0..reader.number()? {
            marks.returned.insert(Seq(reader.number()?), reader.number()?);
        }
    }
    if version >= VERSION_RECEIPTS {
        for _ in 0..reader.number()? {
            marks.receipts.push_back((Seq(reader.number()?), reader.number()?));
        }
    }
    if !reader.0.is_empty() {
        return Err(corrupt());
    }
    marks.recount();
    let filters = parse_filters(&config);
    Ok(Ledger { name, config, filters, created, began, incarnation, ack_state: marks })
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

fn put_signed(out: &mut Vec<u8>, number: i64) {
    encode_varint(((number << 1) ^ (number >> 63)).cast_unsigned(), out);
}

fn put_time(out: &mut Vec<u8>, time: Timestamp) {
    out.extend_from_slice(&time.0.to_le_bytes());
}

fn put_optional_time(out: &mut Vec<u8>, time: Option<Timestamp>) {
    put_time(out, time.unwrap_or(Timestamp::ZERO));
}

fn put_position(out: &mut Vec<u8>, position: Position) {
    encode_varint(position.consumer, out);
    encode_varint(position.stream.0, out);
}

fn put_ascending(out: &mut Vec<u8>, count: usize, seqs: impl Iterator<Item = Seq>) {
    encode_varint(count as u64, out);
    let mut before = 0;
    out.reserve(count);
    seqs.for_each(|seq| {
        encode_varint(seq.0 - before, out);
        before = seq.0;
    });
}

/// Run-length encodes exhausted messages: there can be very many. An empty set has the same encoding in every version.
fn put_exhausted(out: &mut Vec<u8>, exhausted: &BTreeMap<Seq, u32>) {
    let mut by_attempts: BTreeMap<u32, Vec<Run>> = BTreeMap::new();
    for (seq, attempts) in exhausted {
        let runs = by_attempts.entry(*attempts).or_default();
        match runs.last_mut() {
            Some(run) if run.last.next() == *seq && seq.0 - run.first.0 < RUN_MAX => run.last = *seq,
            _ => runs.push(Run { first: *seq, last: *seq }),
        }
    }
    encode_varint(by_attempts.len() as u64, out);
    for (attempts, runs) in by_attempts {
        encode_varint(attempts.into(), out);
        encode_varint(runs.len() as u64, out);
        let mut before = Seq::NONE;
        for run in runs {
            if run.last > run.first {
                encode_varint(0, out);
                encode_varint(run.last.0 - run.first.0, out);
            }
            encode_varint(run.first.0 - before.0, out);
            before = run.last;
        }
    }
}

fn corrupt() -> Undecodable {
    Undecodable("consumer state is corrupt".into())
}

/// Reads the fields of a ledger.
struct Reader<'a>(ByteReader<'a>);

impl<'a> Reader<'a> {
    fn byte(&mut self) -> Result<u8, Undecodable> {
        self.0.u8().ok_or_else(corrupt)
    }

    fn number(&mut self) -> Result<u64, Undecodable> {
        self.0.varint().ok_or_else(corrupt)
    }

    fn signed(&mut self) -> Result<i64, Undecodable> {
        let number = self.number()?;
        Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
    }

    fn bytes(&mut self) -> Result<&'a [u8], Undecodable> {
        self.0.length_prefixed().ok_or_else(corrupt)
    }

    fn time(&mut self) -> Result<Timestamp, Undecodable> {
        self.0.i64_le().map(Timestamp).ok_or_else(corrupt)
    }

    fn optional_time(&mut self) -> Result<Option<Timestamp>, Undecodable> {
        Ok(Some(self.time()?).filter(|time| *time != Timestamp::ZERO))
    }

    fn position(&mut self) -> Result<Position, Undecodable> {
        Ok(Position { consumer: self.number()?, stream: Seq(self.number()?) })
    }

    fn exhausted(&mut self) -> Result<BTreeMap<Seq, u32>, Undecodable> {
        let mut exhausted = BTreeMap::new();
        for _ in 0..self.number()? {
            let attempts = u32::try_from(self.number()?).map_err(|_| corrupt())?;
            let mut before = 0_u64;
            for _ in 0..self.number()? {
                let (behind, distance) = match self.number()? {
                    0 => (self.number()?, self.number()?),
                    distance => (0, distance),
                };
                if behind >= RUN_MAX {
                    return Err(corrupt());
                }
                let first = before.checked_add(distance).ok_or_else(corrupt)?;
                before = first.checked_add(behind).ok_or_else(corrupt)?;
                exhausted.extend((first..=before).map(|seq| (Seq(seq), attempts)));
            }
        }
        Ok(exhausted)
    }

    fn exhausted_singly(&mut self) -> Result<BTreeMap<Seq, u32>, Undecodable> {
        let mut exhausted = BTreeMap::new();
        let mut before = 0_u64;
        for _ in 0..self.number()? {
            before = before.checked_add(self.number()?).ok_or_else(corrupt)?;
            let attempts = u32::try_from(self.number()?).map_err(|_| corrupt())?;
            exhausted.insert(Seq(before), attempts);
        }
        Ok(exhausted)
    }

    fn ascending<C: Default + Extend<Seq>>(&mut self) -> Result<C, Undecodable> {
        let mut seqs = C::default();
        let mut before = 0_u64;
        for _ in 0..self.number()? {
            before = before.checked_add(self.number()?).ok_or_else(corrupt)?;
            seqs.extend([Seq(before)]);
        }
        Ok(seqs)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::subject::Filters;

    use super::*;

    fn ledger(exhausted: impl IntoIterator<Item = (u64, u32)>) -> Ledger {
        let mut marks = AckState::default();
        marks.exhausted = exhausted.into_iter().map(|(seq, attempts)| (Seq(seq), attempts)).collect();
        Ledger {
            name: ConsumerName::parse("c").unwrap(),
            config: ConsumerConfig::default(),
            filters: Filters::default(),
            created: Timestamp(1),
            began: Timestamp(1),
            incarnation: 1,
            ack_state: marks,
        }
    }

    #[test]
    fn many_exhausted_messages_encode_compactly() {
        let check = |exhausted: Vec<(u64, u32)>, bytes_max: usize| {
            let ledger = ledger(exhausted);
            let bytes = encode(&ledger);

            assert_eq!(decode(&bytes).as_ref(), Ok(&ledger));
            assert!(bytes.len() < bytes_max, "{} bytes", bytes.len());
        };

        check((1..=100_000).map(|seq| (seq, 5)).collect(), 1000);
        check((1..=100_000).map(|number| (number * 100, 5)).collect(), 101_000);
        check(vec![(7, 3), (8, 2), (9, 2), (10, 3), (11, 3), (4200, 3)], 1000);
    }

    #[test]
    fn exhausted_messages_of_earlier_versions_decode() {
        let mut bytes = encode(&ledger([]));
        assert_eq!(bytes[0], VERSION_NOT_RESET);
        // It is followed by four zero counts: early, chosen, dead and passed.
        let at = bytes.len() - 5;
        bytes.splice(at..=at, [2, 3, 5, 1, 4]);

        assert_eq!(decode(&bytes).unwrap(), ledger([(3, 5), (4, 4)]));
    }

    #[test]
    fn corrupt_runs_of_exhausted_messages_never_panic() {
        let whole = encode(&ledger([(3, 5), (4, 5), (5, 5), (9, 5), (10, 2)]));

        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let _ = decode(&flipped);
        }
        assert!((0..whole.len()).all(|len| decode(&whole[..len]).is_err()));
    }
}
