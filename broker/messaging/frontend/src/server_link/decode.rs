//! Hot path: decodes the leaf and gateway protocols. It does no I/O, keeps no state and allocates nothing: operations are spans of the
//! buffer. Every length comes from the other server, and is checked before anything is reserved for it.

#[cfg(test)]
mod tests;

use levee_protocol::wire::{PublishOp, Span};

/// The longest line of interest or of a message. Subjects travel between nodes with a length of two bytes.
const LINE_MAX: usize = u16::MAX as usize;
/// The longest INFO or CONNECT, which hold permissions and JWTs.
const DOCUMENT_MAX: usize = 1 << 20;
/// The weight of a queue group beyond which it is capped, so that sums of weights do not overflow.
const WEIGHT_MAX: usize = 1 << 20;

/// A message rarely lists more queue groups. Longer lists are allocated.
const QUEUES_USUAL: usize = 8;

/// The two protocols differ in the first letter of their verbs, and in whether lines name an account.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Dialect {
    /// `LMSG`, `LS+` and `LS-`, without an account.
    Leaf,
    /// `RMSG`, `RS+` and `RS-`.
    Gateway,
}

impl Dialect {
    /// The verbs for a message without a header, for interest, and for its end.
    #[inline]
    fn verbs(self) -> [&'static str; 3] {
        match self {
            Self::Leaf => ["LMSG", "LS+", "LS-"],
            Self::Gateway => ["RMSG", "RS+", "RS-"],
        }
    }

    #[inline]
    fn account(self, words: &mut Words<'_>) -> Option<Span> {
        if self == Self::Gateway { words.next() } else { Some(Span::default()) }
    }
}

/// One operation of the other server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Op {
    /// A message. `queues` lists the queue groups that are to get it, separated by blanks.
    Message {
        account: Span,
        publish: PublishOp,
        queues: Span,
    },
    /// Interest, which ends with a weight of 0. Plain interest has a weight of 1.
    Interest {
        account: Span,
        filter: Span,
        queue: Span,
        weight: u32,
    },
    Ping,
    Pong,
    /// `+OK`, or a cluster gateway's `A+` or `A-`, which mean nothing in interest-only mode.
    Ok,
    Info {
        json: Span,
    },
    Connect {
        json: Span,
    },
    /// `-ERR`, with its quotes.
    Err {
        text: Span,
    },
}

/// The outcome of decoding.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Decoded {
    /// An operation, and the offset of the next.
    Op(Op, usize),
    /// The operation is incomplete. At least this many more bytes are needed.
    NeedMore(usize),
}

/// Why the input is not the protocol. The texts are those of the `-ERR` that closes the link.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("Unknown Protocol Operation")]
    UnknownOperation,
    #[error("Invalid Arguments of {0}")]
    Arguments(&'static str),
    #[error("Maximum Payload Violation")]
    MaxPayload,
    #[error("maximum control line exceeded")]
    MaxControlLine,
    #[error("Message Is Not Followed by CRLF")]
    MissingLineEnd,
}

/// Decodes the operation at `at`. `max_payload` limits header and body together.
#[inline]
pub(crate) fn decode(
    buf: &[u8],
    at: usize,
    max_payload: usize,
    dialect: Dialect,
) -> Result<Decoded, DecodeError> {
    let rest = &buf[at..];
    let is_document = matches!(rest.first(), Some(b'I' | b'i' | b'C' | b'c'));
    let line_max = if is_document { DOCUMENT_MAX } else { LINE_MAX };
    let Some(len) = memchr::memchr(b'\n', &rest[..rest.len().min(line_max)]) else {
        return if rest.len() < line_max {
            Ok(Decoded::NeedMore(1))
        } else {
            Err(DecodeError::MaxControlLine)
        };
    };
    let next = at + len + 1;
    let mut words = Words { buf, start: at, end: at + len };
    let verb = words.next().ok_or(DecodeError::UnknownOperation)?.of(buf);
    let is = |name: &[u8]| verb.eq_ignore_ascii_case(name);
    let [plain, added, removed] = dialect.verbs();
    if verb == plain.as_bytes() || verb == b"HMSG" || is(plain.as_bytes()) || is(b"HMSG") {
        return message(words, matches!(verb[0], b'H' | b'h'), next, max_payload, dialect);
    }
    let op = match () {
        () if is(added.as_bytes()) => subscribe(words, dialect).ok_or(DecodeError::Arguments(added))?,
        () if is(removed.as_bytes()) => unsubscribe(words, dialect).ok_or(DecodeError::Arguments(removed))?,
        () if is(b"PING") => Op::Ping,
        () if is(b"PONG") => Op::Pong,
        () if is(b"+OK") || (dialect == Dialect::Gateway && (is(b"A+") || is(b"A-"))) => Op::Ok,
        () if is(b"INFO") => Op::Info { json: words.rest() },
        () if is(b"CONNECT") => Op::Connect { json: words.rest() },
        () if is(b"-ERR") => Op::Err { text: words.rest() },
        () => return Err(DecodeError::UnknownOperation),
    };
    Ok(Decoded::Op(op, next))
}

#[inline]
fn message(
    mut words: Words<'_>,
    has_header: bool,
    body: usize,
    max_payload: usize,
    dialect: Dialect,
) -> Result<Decoded, DecodeError> {
    let buf = words.buf;
    let invalid = DecodeError::Arguments(if has_header { "HMSG" } else { dialect.verbs()[0] });
    let mut size = || words.next_back().and_then(|word| number(word.of(buf))).ok_or(invalid);
    let total = size()?;
    let header = if has_header { size()? } else { 0 };
    let account = dialect.account(&mut words).ok_or(invalid)?;
    let subject = words.next().filter(|_| header <= total).ok_or(invalid)?;
    let (reply, queues) = match words.next() {
        None => (Span::default(), Span::default()),
        Some(reply) if words.rest().is_empty() => (reply, Span::default()),
        Some(mark) => match mark.of(buf) {
            b"+" => (words.next().ok_or(invalid)?, words.rest()),
            b"|" => (Span::default(), words.rest()),
            _ => return Err(invalid),
        },
    };
    if total > max_payload {
        return Err(DecodeError::MaxPayload);
    }
    let end = body + total;
    let Some(line_end) = buf.get(end..end + 2) else { return Ok(Decoded::NeedMore(end + 2 - buf.len())) };
    if line_end != b"\r\n" {
        return Err(DecodeError::MissingLineEnd);
    }
    let (header, payload) = (span(body, body + header), span(body + header, end));
    let publish = PublishOp { subject, reply, header, payload, is_hpub: has_header };
    Ok(Decoded::Op(Op::Message { account, publish, queues }, end + 2))
}

fn subscribe(mut words: Words<'_>, dialect: Dialect) -> Option<Op> {
    let (account, filter) = (dialect.account(&mut words)?, words.next()?);
    let Some(queue) = words.next() else {
        return Some(Op::Interest { account, filter, queue: Span::default(), weight: 1 });
    };
    let weight = number(words.next()?.of(words.buf))?.min(WEIGHT_MAX) as u32;
    words.next().is_none().then_some(Op::Interest { account, filter, queue, weight })
}

fn unsubscribe(mut words: Words<'_>, dialect: Dialect) -> Option<Op> {
    let (account, filter, queue) =
        (dialect.account(&mut words)?, words.next()?, words.next().unwrap_or_default());
    words.next().is_none().then_some(Op::Interest { account, filter, queue, weight: 0 })
}

/// The names in the `queues` of a message.
fn queue_names(queues: Span, buf: &[u8]) -> impl Iterator<Item = &[u8]> {
    queues.of(buf).split(|byte| is_blank(*byte)).filter(|name| !name.is_empty())
}

/// Calls `take` with those names.
#[inline]
pub(crate) fn with_queue_names<T>(queues: Span, buf: &[u8], take: impl FnOnce(&[&[u8]]) -> T) -> T {
    if queues.is_empty() {
        return take(&[]);
    }
    let (mut usual, mut count) = ([b"".as_slice(); QUEUES_USUAL], 0);
    let mut names = queue_names(queues, buf);
    for (slot, name) in usual.iter_mut().zip(&mut names) {
        *slot = name;
        count += 1;
    }
    if names.next().is_none() {
        take(&usual[..count])
    } else {
        take(&queue_names(queues, buf).collect::<Vec<_>>())
    }
}

/// Splits the reply subject of a consumer's delivery into the ack subject and the subject of the stored message.
#[inline]
pub(crate) fn split_delivery(reply: Span, buf: &[u8]) -> Option<(Span, Span)> {
    let text = reply.of(buf);
    if !text.starts_with(b"$JS.ACK.") {
        return None;
    }
    // Names of streams and consumers may contain `@`, but the numbers after them do not.
    let numbers = memchr::memchr_iter(b'.', text).nth(7)?;
    let at = reply.start as usize + numbers + memchr::memchr(b'@', &text[numbers..])?;
    let stored = span(at + 1, reply.end as usize);
    (!stored.is_empty()).then(|| (span(reply.start as usize, at), stored))
}

/// A hub with cluster gateways puts `_GR_.<cluster>.<server>.` before reply subjects from other clusters. Clients may not publish
/// on such subjects, and respond on the original one.
#[inline]
pub(crate) fn without_gateway_prefix(reply: Span, buf: &[u8]) -> Span {
    let text = reply.of(buf);
    if !text.starts_with(b"_GR_.") {
        return reply;
    }
    let prefix = memchr::memchr_iter(b'.', text).nth(2).map_or(0, |dot| dot + 1);
    span(reply.start as usize + prefix, reply.end as usize)
}

/// The words of a line, from either end.
struct Words<'a> {
    buf: &'a [u8],
    start: usize,
    end: usize,
}

impl Words<'_> {
    #[inline]
    fn next(&mut self) -> Option<Span> {
        let start = self.start + self.text().iter().position(|byte| !is_blank(*byte))?;
        let len = self.buf[start..self.end].iter().position(|byte| is_blank(*byte));
        self.start = len.map_or(self.end, |len| start + len);
        Some(span(start, self.start))
    }

    #[inline]
    fn next_back(&mut self) -> Option<Span> {
        let end = self.start + self.text().iter().rposition(|byte| !is_blank(*byte))? + 1;
        let blank = self.buf[self.start..end].iter().rposition(|byte| is_blank(*byte));
        self.end = blank.map_or(self.start, |blank| self.start + blank + 1);
        Some(span(self.end, end))
    }

    /// The remaining words, without blanks around them.
    #[inline]
    fn rest(&self) -> Span {
        let text = self.text();
        let first = text.iter().position(|byte| !is_blank(*byte));
        let bounds = first.zip(text.iter().rposition(|byte| !is_blank(*byte)));
        bounds.map_or_else(Span::default, |(first, last)| span(self.start + first, self.start + last + 1))
    }

    #[inline]
    fn text(&self) -> &[u8] {
        &self.buf[self.start..self.end]
    }
}

#[inline]
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r')
}

/// A decimal number of at most nine digits, as nats-server reads it.
#[inline]
fn number(text: &[u8]) -> Option<usize> {
    let digit =
        |number: usize, byte: &u8| byte.is_ascii_digit().then(|| number * 10 + usize::from(byte - b'0'));
    if text.len() > 9 { None } else { text.iter().try_fold(0, digit) }
}

/// A buffer holds a read and one message, far less than 4 GiB.
#[inline]
fn span(start: usize, end: usize) -> Span {
    Span { start: start as u32, end: end as u32 }
}
