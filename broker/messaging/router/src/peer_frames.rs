//! Hot path: the records of a link between nodes. Written and read without allocation; every length that comes
//! from a peer is checked.
//!
//! ```text
//! record   := kind u8 | body_len u32 | body
//! sync     := (nothing): the sender's earlier interest is dropped
//! interest := text(account) | text(subject) | text(queue) | varint(count) | [origin] u64
//! message  := flags u8 | text(account) | text(subject) | [to] text | [reply] text | [queues] varint(n) text*n
//!             | [origin] u64 | [passed] text | [header] text | payload
//! forward  := kind u8 | payload
//! call     := id u64 | kind u8 | payload
//! answer   := id u64 | status u8 | payload
//! identity := levee.peer.Identity
//! ping     := time i64, by the sender's clock
//! text     := varint(len) | bytes
//! ```
//!
//! An origin names the cluster behind a leaf link.
//!
//! Numbers are little endian. Kinds are pinned: never renumber, add at the end. [`FORMAT`] stays as it is, because
//! the previous release refuses any other. A new record goes only to peers that support its feature level, and a new apply rule
//! depends on the level in the log.

use levee_protocol::ids::AccountName;
use levee_protocol::reader::ByteReader;

use crate::MessageRef;
use crate::leaf::Origin;
use crate::stage::Staged;

/// The version of this record format.
pub const FORMAT: u32 = 7;

/// The start of a stream: the receiver forgets the earlier interest of the sender.
pub const SYNC: u8 = 1;
/// A change of interest.
pub const INTEREST: u8 = 2;
/// A routed message.
pub const MESSAGE: u8 = 3;
/// A one-way message between servers.
pub const FORWARD: u8 = 4;
/// A request between servers.
pub const CALL: u8 = 5;
/// The response to a call.
pub const ANSWER: u8 = 6;
/// A change of the sender's identity.
pub const IDENTITY: u8 = 7;
/// A heartbeat.
pub const PING: u8 = 8;

/// The status of a call that was handled.
pub const ANSWERED: u8 = 0;
/// The receiver does not know this kind of call.
pub const NO_HANDLER: u8 = 1;
/// The receiver has too many calls in progress.
pub const TOO_MANY_CALLS: u8 = 2;

const HEAD_BYTES: usize = 5;
const TO_PLAIN: u8 = 1;
const HAS_TO: u8 = 2;
const HAS_REPLY: u8 = 4;
const HAS_QUEUES: u8 = 8;
const HAS_HEADER: u8 = 16;
const LAST_HOP: u8 = 32;
const HAS_ORIGIN: u8 = 64;
const RETURNABLE: u8 = 128;
const HAS_PASSED: u8 = LAST_HOP | RETURNABLE;

/// Where a node that has no taker for a queue group's message may send it next.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Hop<'a> {
    /// To any node but the sender.
    First,
    /// To any node, because the sender has members of its own.
    Returnable,
    /// To any node but these, which had no taker either. Their ids take eight bytes each.
    Passed(&'a [u8]),
    /// Nowhere.
    Last,
}

/// Bytes that are not records.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("bytes that are not records of this release")]
pub struct Malformed;

/// Splits a frame into records.
pub fn records(frame: &[u8]) -> impl Iterator<Item = Result<(u8, std::ops::Range<usize>), Malformed>> + '_ {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at == frame.len() {
            return None;
        }
        let Some(&[kind, a, b, c, d]) = frame.get(at..at + HEAD_BYTES) else {
            at = frame.len();
            return Some(Err(Malformed));
        };
        let start = at + HEAD_BYTES;
        match start.checked_add(u32::from_le_bytes([a, b, c, d]) as usize).filter(|end| *end <= frame.len()) {
            Some(end) => {
                at = end;
                Some(Ok((kind, start..end)))
            }
            None => {
                at = frame.len();
                Some(Err(Malformed))
            }
        }
    })
}

/// Appends a record whose body is `parts`, one after another.
pub fn put(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    out.reserve(HEAD_BYTES + len);
    out.push(kind);
    out.extend_from_slice(&u32::try_from(len).expect("records are bounded by max_payload").to_le_bytes());
    for part in parts {
        out.extend_from_slice(part);
    }
}

pub(crate) fn put_sync(out: &mut Vec<u8>) {
    put(out, SYNC, &[]);
}

pub(crate) fn put_interest(out: &mut Vec<u8>, record: &InterestRecord<'_>) {
    let start = begin(out, INTEREST);
    put_text(out, record.account);
    put_text(out, record.filter);
    put_text(out, record.queue);
    put_varint(out, u64::from(record.count));
    put_origin(out, record.origin);
    finish(out, start);
}

/// A peer's interest in a subject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct InterestRecord<'a> {
    /// The account.
    pub account: &'a [u8],
    /// The subjects.
    pub filter: &'a [u8],
    /// The queue group, or empty.
    pub queue: &'a [u8],
    pub(crate) count: u32,
    pub(crate) origin: Origin,
}

/// Decodes the body of an [`INTEREST`] record.
pub fn interest(body: &[u8]) -> Result<InterestRecord<'_>, Malformed> {
    let mut body = ByteReader::new(body);
    let record = InterestRecord {
        account: text(&mut body)?,
        filter: text(&mut body)?,
        queue: text(&mut body)?,
        count: u32::try_from(varint(&mut body)?).map_err(|_| Malformed)?,
        origin: if body.is_empty() { Origin::NONE } else { origin(&mut body)? },
    };
    if body.is_empty() { Ok(record) } else { Err(Malformed) }
}

/// Appends a [`MESSAGE`] record.
pub fn put_message<'a>(
    out: &mut Vec<u8>,
    account: &AccountName,
    staged: &Staged<'_>,
    plain: bool,
    queues: impl Iterator<Item = &'a [u8]> + Clone,
    hop: Hop<'_>,
    origin: Origin,
) {
    let MessageRef { subject, reply, header, payload } = staged.message;
    let (has_to, queue_count) = (staged.to != subject, queues.clone().count());
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    let start = begin(out, MESSAGE);
    out.push(
        flag(plain, TO_PLAIN)
            | flag(has_to, HAS_TO)
            | flag(!reply.is_empty(), HAS_REPLY)
            | flag(queue_count > 0, HAS_QUEUES)
            | flag(!header.is_empty(), HAS_HEADER)
            | flag(hop == Hop::Last, LAST_HOP)
            | flag(hop == Hop::Returnable, RETURNABLE)
            | flag(matches!(hop, Hop::Passed(_)), HAS_PASSED)
            | flag(origin != Origin::NONE, HAS_ORIGIN),
    );
    put_text(out, account.as_str().as_bytes());
    put_text(out, subject);
    if has_to {
        put_text(out, staged.to);
    }
    if !reply.is_empty() {
        put_text(out, reply);
    }
    if queue_count > 0 {
        put_varint(out, queue_count as u64);
        for queue in queues {
            put_text(out, queue);
        }
    }
    put_origin(out, origin);
    if let Hop::Passed(nodes) = hop {
        put_text(out, nodes);
    }
    if !header.is_empty() {
        put_text(out, header);
    }
    out.extend_from_slice(payload);
    finish(out, start);
}

/// A message that a peer routed here.
#[derive(Clone, Debug)]
pub struct RoutedMessage<'a> {
    /// The account.
    pub account: &'a [u8],
    /// The subject that it is routed by, which may differ from its own.
    pub to: &'a [u8],
    /// The message.
    pub message: MessageRef<'a>,
    /// Whether plain subscriptions get it.
    pub plain: bool,
    /// The groups of which a member here gets it.
    pub queues: Vec<&'a [u8]>,
    /// Whether it may be forwarded again.
    pub hop: Hop<'a>,
    /// The cluster behind a leaf link that it came from, if any.
    pub origin: Origin,
}

/// Decodes the body of a [`MESSAGE`] record.
pub fn message(body: &[u8]) -> Result<RoutedMessage<'_>, Malformed> {
    let mut body = ByteReader::new(body);
    let flags = body.u8().ok_or(Malformed)?;
    let account = text(&mut body)?;
    let subject = text(&mut body)?;
    let to = if flags & HAS_TO != 0 { text(&mut body)? } else { subject };
    let reply = if flags & HAS_REPLY != 0 { text(&mut body)? } else { &[] };
    let mut queues = Vec::new();
    if flags & HAS_QUEUES != 0 {
        let count = varint(&mut body)?;
        // Each name takes at least a byte, so reject a larger count before allocating.
        if count > body.rest().len() as u64 {
            return Err(Malformed);
        }
        for _ in 0..count {
            queues.push(text(&mut body)?);
        }
    }
    let origin = if flags & HAS_ORIGIN != 0 { origin(&mut body)? } else { Origin::NONE };
    let hop = match flags & HAS_PASSED {
        0 => Hop::First,
        RETURNABLE => Hop::Returnable,
        LAST_HOP => Hop::Last,
        _ => Hop::Passed(text(&mut body)?),
    };
    let header = if flags & HAS_HEADER != 0 { text(&mut body)? } else { &[] };
    // They would become part of a control line.
    if [subject, to, reply].iter().any(|text| text.iter().any(|byte| matches!(byte, b' ' | b'\r' | b'\n'))) {
        return Err(Malformed);
    }
    let message = MessageRef { subject, reply, header, payload: body.rest() };
    Ok(RoutedMessage { account, to, message, plain: flags & TO_PLAIN != 0, queues, hop, origin })
}

fn begin(out: &mut Vec<u8>, kind: u8) -> usize {
    out.extend_from_slice(&[kind, 0, 0, 0, 0]);
    out.len()
}

fn finish(out: &mut [u8], start: usize) {
    let len = u32::try_from(out.len() - start).expect("records are bounded by max_payload");
    out[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

fn put_origin(out: &mut Vec<u8>, origin: Origin) {
    if origin != Origin::NONE {
        out.extend_from_slice(&origin.0.to_le_bytes());
    }
}

fn origin(body: &mut ByteReader<'_>) -> Result<Origin, Malformed> {
    body.u64_le().map(Origin).ok_or(Malformed)
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_varint(out, text.len() as u64);
    out.extend_from_slice(text);
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn text<'a>(body: &mut ByteReader<'a>) -> Result<&'a [u8], Malformed> {
    let len = usize::try_from(varint(body)?).map_err(|_| Malformed)?;
    body.take(len).ok_or(Malformed)
}

/// Five bytes hold every length and count.
fn varint(body: &mut ByteReader<'_>) -> Result<u64, Malformed> {
    body.bounded_varint::<5>().ok_or(Malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn only(frame: &[u8]) -> (u8, &[u8]) {
        let all: Vec<_> = records(frame).map(Result::unwrap).collect();
        assert_eq!(all.len(), 1);
        (all[0].0, &frame[all[0].1.clone()])
    }

    fn subject_text() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(b'!'..=b'~', 1..300)
    }

    proptest! {
        #[test]
        fn a_message_arrives_as_it_left(
            subject in subject_text(),
            to in prop::option::of(subject_text()),
            reply in prop::option::of(subject_text()),
            queues in prop::collection::vec(subject_text(), 0..3),
            header in prop::collection::vec(any::<u8>(), 0..200),
            payload in prop::collection::vec(any::<u8>(), 0..200),
            plain in any::<bool>(),
            hop in prop_oneof![Just(Hop::First), Just(Hop::Returnable), Just(Hop::Passed(&[7; 16])), Just(Hop::Last)],
            origin in prop_oneof![Just(0), any::<u64>()].prop_map(Origin),
        ) {
            let to = to.unwrap_or_else(|| subject.clone());
            let reply = reply.unwrap_or_default();
            let parts = MessageRef { subject: &subject, reply: &reply, header: &header, payload: &payload };
            let staged = Staged { message: parts, to: &to, tail: &[] };
            let queues: Vec<&[u8]> = queues.iter().map(Vec::as_slice).collect();
            let mut frame = Vec::new();

            put_message(&mut frame, &AccountName::global(), &staged, plain, queues.iter().copied(), hop, origin);

            let (kind, body) = only(&frame);
            let read = message(body).unwrap();
            prop_assert_eq!((kind, read.origin), (MESSAGE, origin));
            prop_assert_eq!(read.account, b"$G");
            prop_assert_eq!((read.to, read.plain, read.queues, read.hop), (&*to, plain, queues, hop));
            prop_assert_eq!((read.message.subject, read.message.reply), (&*subject, &*reply));
            prop_assert_eq!((read.message.header, read.message.payload), (&*header, &*payload));
        }

        #[test]
        fn garbage_is_refused_and_never_panics(frame in prop::collection::vec(any::<u8>(), 0..200)) {
            for (_, range) in records(&frame).map_while(Result::ok) {
                let _ = message(&frame[range.clone()]);
                let _ = interest(&frame[range]);
            }
            let _ = message(&frame);
            let _ = interest(&frame);
        }
    }

    #[test]
    fn records_of_a_frame_come_apart_again() {
        let mut frame = Vec::new();
        put_sync(&mut frame);
        let sent = InterestRecord {
            account: b"$G",
            filter: b"foo.>",
            queue: b"workers",
            count: 300,
            origin: Origin(7),
        };
        put_interest(&mut frame, &sent);
        put(&mut frame, FORWARD, &[&[7], b"pay"]);

        let all: Vec<_> = records(&frame).map(Result::unwrap).collect();

        assert_eq!(all.iter().map(|(kind, _)| *kind).collect::<Vec<_>>(), [SYNC, INTEREST, FORWARD]);
        let wanted = interest(&frame[all[1].1.clone()]).unwrap();
        assert_eq!(wanted, sent);
        assert_eq!(&frame[all[2].1.clone()], b"\x07pay");
        assert!(records(&frame[..frame.len() - 1]).last().unwrap().is_err());
    }

    #[test]
    fn a_peer_cannot_smuggle_protocol_lines_into_a_subject() {
        let parts = MessageRef { subject: b"a\r\nMSG b 1 0", ..MessageRef::default() };
        let mut frame = Vec::new();
        put_message(
            &mut frame,
            &AccountName::global(),
            &Staged { message: parts, to: b"a", tail: &[] },
            true,
            std::iter::empty(),
            Hop::First,
            Origin::NONE,
        );

        assert!(message(only(&frame).1).is_err());
    }
}
