//! A partition's advisory is repeated under the name of its stream, for the subscriptions that name that stream. Those with a
//! wildcard there have got the original.
//!
//! A header marks the repeat, so that the subscriber's own server can tell, however the message gets there. It counts only on the
//! subjects of advisories, because a client could otherwise hide any message from wildcard subscribers.

use crate::stage::Staged;

/// How the header of a repeat begins.
pub(crate) const MARK: &[u8] = b"NATS/1.0\r\nLevee-Repeat: true\r\n";
/// From `$JS` to the stream in `$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.<stream>`.
const TOKENS_BEFORE_STREAM: usize = 5;

#[inline]
pub(crate) fn is_repeat(staged: &Staged<'_>) -> bool {
    staged.message.header.starts_with(MARK) && stream_position(staged.to).is_some()
}

/// Whether `subject` is that of an advisory, and `filter`, which matches it, would do so for any stream.
pub(crate) fn takes_any_stream(filter: &[u8], subject: &[u8]) -> bool {
    stream_position(subject).is_some_and(|at| matches!(tokens(filter).nth(at), None | Some(b"*" | b">")))
}

/// Whether `filter` has the stream of an advisory's subject in any place, since an import may have moved it.
pub(crate) fn names_stream(filter: &[u8], subject: &[u8]) -> bool {
    let stream = stream_position(subject).and_then(|at| tokens(subject).nth(at));
    stream.is_none_or(|stream| tokens(filter).any(|token| token == stream))
}

/// An import may have added a prefix.
fn stream_position(subject: &[u8]) -> Option<usize> {
    let mut rest = tokens(subject);
    let start = rest.position(|token| token == b"$JS")?;
    (rest.next()? == b"EVENT").then_some(start + TOKENS_BEFORE_STREAM)
}

fn tokens(subject: &[u8]) -> impl Iterator<Item = &[u8]> {
    subject.split(|byte| *byte == b'.')
}
