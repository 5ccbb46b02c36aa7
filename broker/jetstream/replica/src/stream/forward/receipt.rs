//! Hot path: the protocol between a node's forwarder and a stream's ingest. A ticket goes with
//! each batch of publishes, and one receipt per block and node comes back.
//!
//! ```text
//! TrackedPublish := token u64 | previous u64 (0 for none) | raft_term u64 | forward
//! Receipt        := group u64 | fate u8 | token u64*
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_router::Inbound;

use crate::stream::forward::{self, Malformed};

const TICKET_BYTES: usize = 24;

/// Identifies one attempt to send a batch, and fixes its place in the order of its node's batches.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Ticket {
    /// Never 0. Grows with each attempt.
    pub(crate) token: u64,
    /// The batch before it, unless the sender has all its receipts. The leader refuses a batch whose predecessor it did
    /// not accept, so no batch overtakes one that has to be sent again.
    pub(crate) previous: Option<u64>,
    /// The term of the leader it is meant for. A later leader refuses it: the sender may have given up on it by then.
    pub(crate) raft_term: u64,
}

/// The outcome of a batch at the leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Fate {
    /// Its messages were stored or rejected, and their publishers answered.
    Answered = 0,
    /// It reached no log and can be sent again.
    Returned = 1,
    /// It was proposed, and leadership ended before the outcome was known.
    Unknown = 2,
}

/// The source of a queued batch, which decides where its [`Fate`] is reported.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Origin {
    /// A forwarder that keeps the batch until it has the receipt.
    Tracked {
        /// The sender.
        node: NodeId,
        /// The token of its ticket.
        token: u64,
    },
    /// The leader itself: messages of an earlier batch that it proposes again.
    PutBack,
}

impl Ticket {
    /// The frame that carries a batch with this ticket.
    pub(crate) fn encode(self, account: &AccountName, group: GroupId, batch: &Inbound) -> Bytes {
        let mut prefix = [0; TICKET_BYTES];
        let mut out = &mut prefix[..];
        out.put_u64_le(self.token);
        out.put_u64_le(self.previous.unwrap_or(0));
        out.put_u64_le(self.raft_term);
        forward::encode_after(&prefix, account, group, batch)
    }

    /// Splits the ticket off such a frame.
    pub(crate) fn split_from(frame: &mut Bytes) -> Result<Self, Malformed> {
        if frame.len() < TICKET_BYTES {
            return Err(Malformed);
        }
        let (token, previous, raft_term) = (frame.get_u64_le(), frame.get_u64_le(), frame.get_u64_le());
        Ok(Self { token, previous: (previous != 0).then_some(previous), raft_term })
    }
}

/// The receipt for batches of one node.
pub(crate) fn encode(group: GroupId, fate: Fate, tokens: impl IntoIterator<Item = u64>) -> Bytes {
    let mut frame = BytesMut::with_capacity(64);
    frame.put_u64_le(group.0);
    frame.put_u8(fate as u8);
    tokens.into_iter().for_each(|token| frame.put_u64_le(token));
    frame.freeze()
}

/// Reads a receipt.
pub(crate) fn decode(frame: &[u8]) -> Result<(GroupId, Fate, impl Iterator<Item = u64>), Malformed> {
    let (mut head, tokens) = frame.split_at_checked(9).ok_or(Malformed)?;
    let group = GroupId(head.get_u64_le());
    let fate = match head.get_u8() {
        0 => Fate::Answered,
        1 => Fate::Returned,
        2 => Fate::Unknown,
        _ => return Err(Malformed),
    };
    let (tokens, []) = tokens.as_chunks::<8>() else { return Err(Malformed) };
    Ok((group, fate, tokens.iter().copied().map(u64::from_le_bytes)))
}

#[cfg(test)]
mod tests {
    use levee_router::MessageRef;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tickets_and_receipts_arrive_as_they_left() {
        let batch = Inbound::one(MessageRef { subject: b"s", ..MessageRef::default() });
        for previous in [None, Some(6)] {
            let ticket = Ticket { token: 7, previous, raft_term: 3 };
            let mut frame = ticket.encode(&AccountName::global(), GroupId(17), &batch);

            assert_eq!(Ticket::split_from(&mut frame), Ok(ticket));
            assert_eq!(frame, forward::encode(&AccountName::global(), GroupId(17), &batch));
        }
        for fate in [Fate::Answered, Fate::Returned, Fate::Unknown] {
            let frame = encode(GroupId(17), fate, [7, 9]);
            let (group, decoded, tokens) = decode(&frame).unwrap();

            assert_eq!((group, decoded, tokens.collect()), (GroupId(17), fate, vec![7, 9]));
        }
    }

    proptest! {
        #[test]
        fn frames_of_a_wrong_length_are_refused(bytes in prop::collection::vec(0_u8..3, 0..40)) {
            prop_assert_eq!(decode(&bytes).is_ok(), bytes.len() >= 9 && bytes.len() % 8 == 1);
            let is_whole = bytes.len() >= TICKET_BYTES;
            prop_assert_eq!(Ticket::split_from(&mut bytes.into()).is_ok(), is_whole);
        }
    }
}
