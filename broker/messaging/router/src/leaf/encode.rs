//! Hot path: interest and messages in the leaf protocol. No allocation but the growth of the buffer.

use levee_protocol::api::AckReply;
use levee_protocol::wire::encode::{CRLF, decimal};

use crate::stage::Staged;

/// Appends `LS+`, or `LS-` for a weight of 0. Only a queue group's weight is sent.
pub fn interest(out: &mut Vec<u8>, filter: &[u8], queue: &[u8], weight: u64) {
    out.extend_from_slice(if weight > 0 { b"LS+ " } else { b"LS- " });
    out.extend_from_slice(filter);
    if !queue.is_empty() {
        out.push(b' ');
        out.extend_from_slice(queue);
        if weight > 0 {
            out.push(b' ');
            // nats-server reads at most nine digits.
            decimal(out, weight.min(999_999_999));
        }
    }
    out.extend_from_slice(CRLF);
}

/// Appends a message for the other server's plain subscribers and for one member of each of `queues`. `header` is the
/// message's own, or empty if that server takes none.
#[inline]
pub fn message<'a>(
    out: &mut Vec<u8>,
    staged: &Staged<'_>,
    header: &[u8],
    queues: impl Iterator<Item = &'a [u8]>,
) {
    out.extend_from_slice(if header.is_empty() { b"LMSG " } else { b"HMSG " });
    out.extend_from_slice(staged.to);
    after_subject(out, staged, header, b"", queues);
}

/// Appends the rest of a message, which is the same in the gateway protocol. `reply_prefix` precedes the reply subject.
#[inline]
pub(crate) fn after_subject<'a>(
    out: &mut Vec<u8>,
    staged: &Staged<'_>,
    header: &[u8],
    reply_prefix: &[u8],
    queues: impl Iterator<Item = &'a [u8]>,
) {
    let (message, mut queues) = (&staged.message, queues.peekable());
    let has_queues = queues.peek().is_some();
    // A consumer's delivery travels on the subject that it is routed by, and its own subject follows the reply.
    let is_delivery = message.reply.starts_with(AckReply::PREFIX.as_bytes()) && message.subject != staged.to;
    out.push(b' ');
    if !staged.tail.is_empty() && !has_queues && !is_delivery && header.len() == message.header.len() {
        out.extend_from_slice(reply_prefix);
        out.extend_from_slice(staged.tail);
        return;
    }
    if has_queues {
        out.extend_from_slice(if message.reply.is_empty() { b"| " } else { b"+ " });
    }
    if !message.reply.is_empty() {
        out.extend_from_slice(reply_prefix);
        out.extend_from_slice(message.reply);
        if is_delivery {
            out.push(b'@');
            out.extend_from_slice(message.subject);
        }
        out.push(b' ');
    }
    for queue in queues {
        out.extend_from_slice(queue);
        out.push(b' ');
    }
    if !header.is_empty() {
        decimal(out, header.len() as u64);
        out.push(b' ');
    }
    decimal(out, (header.len() + message.payload.len()) as u64);
    for part in [CRLF, header, message.payload, CRLF] {
        out.extend_from_slice(part);
    }
}
