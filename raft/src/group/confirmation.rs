//! A follower's answer to the leader's probe, given in advance with a read that it forwards.
//!
//! A [probe](super::read_index) shows that a follower had voted for no later leader at some moment after a read began. The
//! follower can report that by itself: it reads its stored vote after the read has reached it. That vote changes before the
//! follower grants or requests another one, and a pre-vote promises nothing. A rebuilt replica starts with an uncommitted
//! upper bound of its lost votes, so it confirms no leader until it has accepted an append.

use levee_protocol::ids::{GroupId, NodeId};

use crate::group::reset::stored_vote;
use crate::group::{Group, Stopping};
use crate::replication::codec::{Malformed, Reader, Writer as _};
use crate::types::Vote;

/// The vote that a follower had stored at one moment. It counts only for reads that began before that moment, so it must
/// never be cached.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Confirmation {
    /// Votes are not unique across groups, and a stream's name may have moved to another group meanwhile.
    group: GroupId,
    follower: NodeId,
    vote: Vote,
}

impl Confirmation {
    /// The encoding between servers: `group | follower | vote`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        bytes.put_number(self.group.0);
        bytes.put_node(self.follower);
        bytes.put_vote(&self.vote);
        bytes
    }

    /// The inverse of [`encode`](Self::encode). A read whose confirmation does not decode needs a whole quorum round.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let mut read = || -> Result<Self, Malformed> {
            Ok(Self { group: GroupId(reader.number()?), follower: reader.node()?, vote: reader.vote()? })
        };
        let confirmation = read().ok()?;
        reader.end().ok().map(|()| confirmation)
    }

    /// The follower, if it confirms the leader that has this vote in this group.
    pub(super) fn follower_of(&self, group: GroupId, vote: &Vote) -> Option<NodeId> {
        (self.group == group && self.vote == *vote).then_some(self.follower)
    }
}

impl Group {
    /// This replica's confirmation of its leader, for reads that have already reached this node. `None` if it follows no
    /// leader. A quiesced replica stays quiesced.
    #[must_use]
    pub fn confirmation(&self) -> Option<Confirmation> {
        let core = &self.0;
        // The replica that replaces a closed one may have voted again.
        if *core.stopping.borrow() != Stopping::No || (core.may_diverge() && core.is_diverged()) {
            return None;
        }
        let vote = stored_vote(core.id, &core.log).ok()?.filter(Vote::is_committed)?;
        Some(Confirmation { group: core.id, follower: core.node, vote })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_pinned() {
        let confirmation =
            Confirmation { group: GroupId(20), follower: NodeId(2), vote: Vote::new_committed(7, NodeId(1)) };
        let wire = b"\x14\0\0\0\0\0\0\0\x02\x07\0\0\0\0\0\0\0\x01\x01";

        assert_eq!(confirmation.encode(), wire);
        assert_eq!(Confirmation::decode(wire), Some(confirmation));
        assert_eq!(Confirmation::decode(&wire[..wire.len() - 1]), None);
    }
}
