//! How far the other members of a node's groups have got.
//!
//! Followers need to know that as well as the leader, because any of them may lead when an absent member
//! returns. So each node asks the others itself. The question is a payload of a node heartbeat.
//!
//! ```text
//! question := group*
//! answer   := (group | next index to apply | end of the log)*     of the groups that are open
//! ```
//!
//! A member that is receiving a snapshot gives the index after that, which is beyond the end of its log.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use levee_protocol::ids::{GroupId, NodeId};

use crate::election::heartbeat_frame;
use crate::group::registry::Groups;
use crate::replication::codec::{Reader, Writer as _};
use crate::retention::policy::Position;
use crate::transport::{Frame, Lane};

/// The most groups in one question.
const GROUPS_MAX: usize = 1 << 18;

impl Groups {
    /// Asks a node for its positions in these groups. Returns none if it does not answer in time.
    pub(super) async fn ask_positions(
        &self,
        peer: NodeId,
        groups: &[GroupId],
    ) -> BTreeMap<GroupId, Position> {
        let mut question = BytesMut::new();
        groups.iter().take(GROUPS_MAX).for_each(|group| question.put_number(group.0));
        let heartbeat = heartbeat_frame(self.peers.encode_heartbeat(&[]));
        let answer =
            self.transport.call(peer, Lane::Log, Frame { payloads: vec![question.freeze()], ..heartbeat });
        let Ok(Ok(answer)) = tokio::time::timeout(self.config.election_max, answer).await else {
            return BTreeMap::new();
        };
        let Some(answer) = answer.payloads.first() else { return BTreeMap::new() };
        let mut reader = Reader::new(answer);
        let mut number = || reader.number().ok();
        let position = || Some((GroupId(number()?), Position { next: number()?, end: number()? }));
        std::iter::from_fn(position).take(groups.len()).collect()
    }

    /// Answers another node's question.
    pub(crate) fn report_positions(&self, question: &[u8]) -> Bytes {
        let mut reader = Reader::new(question);
        let asked = std::iter::from_fn(|| reader.number().ok().map(GroupId));
        let mut answer = BytesMut::new();
        for group in asked.take(GROUPS_MAX).filter_map(|id| self.group(id)) {
            answer.put_number(group.id().0);
            let incoming_next = group.0.incoming_next.lock().upgrade().map_or(0, |next| *next);
            answer.put_number(group.applied_next().max(incoming_next));
            answer.put_number(group.0.log_end());
        }
        answer.freeze()
    }
}
