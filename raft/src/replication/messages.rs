//! The table of message kinds between replicas, and the failure response.

use bytes::{BufMut, Bytes, BytesMut};
use levee_protocol::ids::GroupId;

use crate::transport::Frame;

/// The content type of a frame. On the wire: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Entries, a heartbeat or a commit position.
    Append = 1,
    /// A vote request. The response has a payload if the voter [cannot vouch](crate::early::suspicion) for its log.
    Vote = 2,
    /// A pre-vote request.
    PreVote = 3,
    /// A leadership transfer to another member.
    Transfer = 4,
    /// Starts a snapshot transfer with the leader's vote, the approximate size and the snapshot metadata.
    /// A payload with the size in detail offers a snapshot by difference. Response: a transfer id or
    /// [`SNAPSHOT_DECLINED`], and optionally whether the transfer is by difference.
    SnapshotBegin = 5,
    /// A snapshot chunk, in the payload.
    SnapshotChunk = 6,
    /// Completes and installs the snapshot. An optional payload has the leader's next index to apply.
    /// Response: the receiver's vote.
    SnapshotEnd = 7,
    /// A node heartbeat. Response: the node's health, or its positions if a payload asks for them.
    NodeHeartbeat = 8,
    /// From a replica that has lost state. Response: the receiver's vote, last log id and voters.
    Survey = 9,
    /// Requests good copies of corrupt blocks and records. Response: the copies that the receiver has.
    Copies = 20,
    /// Ends a round of a snapshot by difference. Response: the bytes reused so far, and in the payload what the
    /// receiver lacks.
    SnapshotCompare = 21,
    /// The response to a failed request.
    Failed = 255,
}

/// Sent instead of a transfer id: the snapshot does not fit on the receiver's disk now, or the group has
/// stopped there.
pub(crate) const SNAPSHOT_DECLINED: u64 = 0;

impl Kind {
    pub(crate) fn parse(kind: u8) -> Option<Self> {
        [
            Self::Append,
            Self::Vote,
            Self::PreVote,
            Self::Transfer,
            Self::SnapshotBegin,
            Self::SnapshotChunk,
            Self::SnapshotEnd,
            Self::NodeHeartbeat,
            Self::Survey,
            Self::Copies,
            Self::SnapshotCompare,
            Self::Failed,
        ]
        .into_iter()
        .find(|known| *known as u8 == kind)
    }
}

/// The reason why a peer rejected a request.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the peer refused: {0}")]
pub(crate) struct Failure(pub(crate) String);

impl Failure {
    pub(crate) fn frame(group: GroupId, reason: &dyn std::fmt::Display) -> Frame {
        let mut head = BytesMut::new();
        head.put_slice(reason.to_string().as_bytes());
        Frame { group, kind: Kind::Failed as u8, head: head.freeze(), payloads: Vec::new() }
    }

    pub(crate) fn of(frame: &Frame) -> Option<Self> {
        (frame.kind == Kind::Failed as u8).then(|| Self(String::from_utf8_lossy(&frame.head).into_owned()))
    }
}

pub(crate) fn response_frame(group: GroupId, kind: Kind, head: Bytes) -> Frame {
    Frame { group, kind: kind as u8, head, payloads: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_reads_back_as_itself_and_unknown_ones_do_not() {
        for number in 0..=255u8 {
            assert!(Kind::parse(number).is_none_or(|kind| kind as u8 == number));
        }
        assert_eq!(Kind::parse(0), None);
        assert_eq!(Kind::parse(1), Some(Kind::Append));
        assert_eq!(Kind::parse(255), Some(Kind::Failed));
    }

    #[test]
    fn a_failure_frame_carries_its_reason() {
        let frame = Failure::frame(GroupId(7), &"not open here");

        assert_eq!(Failure::of(&frame), Some(Failure("not open here".to_owned())));
        assert_eq!(Failure::of(&response_frame(GroupId(7), Kind::Vote, Bytes::new())), None);
    }
}
