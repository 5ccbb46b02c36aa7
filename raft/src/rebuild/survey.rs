//! The request with which a replica that has lost state learns the votes and logs of the others.
//!
//! The request also tells them that its sender does not lead, and tells the leader to probe the sender's log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::join_all;
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{Batch, Durability};

use crate::error::Error;
use crate::group::registry::Groups;
use crate::group::{Group, GroupCore, Stopping};
use crate::rebuild::bounds::{Bounds, Report};
use crate::rebuild::{Loss, read_loss};
use crate::replication::codec::{Malformed, Reader, Writer as _};
use crate::replication::messages::{Failure, Kind, response_frame};
use crate::runtime::tasks::run_blocking;
use crate::store::state_machine::write_completion;
use crate::transport::{Frame, HandlerFuture, Lane, Transport};
use crate::types::Membership;

/// The head of a request that needs no report. On the wire: never change.
const PROMPT: &[u8] = &[0];
/// The first byte of a report. On the wire: never change.
const UNBOUNDED: u8 = 0;
const BOUNDED: u8 = 1;
const INTACT: u8 = 2;

impl Groups {
    /// The reports of these nodes; `None` for one that did not respond or does not have the group open.
    pub(super) async fn survey(
        &self,
        group: GroupId,
        nodes: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Option<Report>> {
        let ask = |node: NodeId| async move {
            let response = self.transport.call(node, Lane::Log, request(group, Bytes::new()));
            let response = tokio::time::timeout(self.config.quorum_lost_after, response).await;
            let frame = response.ok().and_then(Result::ok).filter(|frame| frame.kind == Kind::Survey as u8);
            (node, frame.and_then(|frame| decode(&frame.head).ok()))
        };
        join_all(nodes.iter().copied().map(ask)).await.into_iter().collect()
    }

    /// Handles the request of a replica that has lost state.
    pub(crate) fn on_survey(&self, from: NodeId, frame: &Frame) -> HandlerFuture {
        let (id, group) = (frame.group, self.group(frame.group));
        if let Some(Group(core)) = &group {
            core.instance.network.rebuilding.lock().insert(from);
            core.mark_leader_lost(from);
            core.send_heartbeat();
        }
        if frame.head == PROMPT {
            return Box::pin(std::future::ready(request(id, Bytes::new())));
        }
        let storage = Arc::clone(&self.storage);
        Box::pin(async move {
            let report = match group {
                Some(Group(core)) => report(&core).await,
                None => match run_blocking(|| read_loss(&storage, id)) {
                    Ok(Some(Loss::Bounded(bounds))) => Ok(Report::Bounded(bounds)),
                    Ok(Some(Loss::Unbounded)) => Ok(Report::Unbounded),
                    Ok(None) => Err(Error::NoGroup(id)),
                    Err(error) => Err(error),
                },
            };
            match report {
                Ok(report) => response_frame(id, Kind::Survey, encode(&report)),
                Err(error) => Failure::frame(id, &error),
            }
        })
    }
}

/// Tells `peer` that this node's replica is empty, without waiting for the response.
pub(super) fn prompt(transport: &dyn Transport, group: GroupId, peer: NodeId) {
    let response = transport.call(peer, Lane::Log, request(group, Bytes::from_static(PROMPT)));
    crate::runtime::tasks::spawn("prompt", async move {
        let _ = tokio::time::timeout(super::PROMPT_INTERVAL, response).await;
    });
}

fn request(group: GroupId, head: Bytes) -> Frame {
    Frame { group, kind: Kind::Survey as u8, head, payloads: Vec::new() }
}

async fn report(core: &Arc<GroupCore>) -> Result<Report, Error> {
    let is_intact = core.may_campaign() && *core.stopping.borrow() == Stopping::No;
    let Some(bounds) = core.bounds() else { return Ok(Report::Unbounded) };
    // The store may know of a loss for which the replica has not been closed yet.
    if !is_intact || run_blocking(|| core.storage.loss(core.id))?.is_some() {
        return Ok(Report::Bounded(bounds));
    }
    // Read after the log, and not from the metrics, which may lack a membership that the log already has.
    let raft = core.raft().await?;
    let memberships = raft.with_raft_state(|state| {
        [state.membership_state.effective(), state.membership_state.committed()]
            .map(|stored| stored.membership().clone())
    });
    let memberships = memberships.await.map_err(|fatal| Group(Arc::clone(core)).stopped(&fatal))?;
    // If a crash took the reported entry from this log, no log might ever reach the requester's floor.
    let (done, synced) = write_completion();
    run_blocking(|| core.storage.submit(Batch::new(), Durability::Synced, done));
    synced.await?;
    Ok(Report::Intact { bounds, configs: memberships.iter().flat_map(configs).collect() })
}

fn configs(membership: &Membership) -> Vec<BTreeSet<NodeId>> {
    membership.get_joint_config().iter().filter(|voters| !voters.is_empty()).cloned().collect()
}

fn encode(report: &Report) -> Bytes {
    let mut head = BytesMut::new();
    head.put_u8(match report {
        Report::Unbounded => UNBOUNDED,
        Report::Bounded(_) => BOUNDED,
        Report::Intact { .. } => INTACT,
    });
    if let Some(Bounds { vote, last }) = report.bounds() {
        head.put_vote(&vote);
        head.put_log_id(&last);
    }
    if let Report::Intact { configs, .. } = report {
        head.put_number(configs.len() as u64);
        configs.iter().for_each(|voters| head.put_nodes(voters.iter().copied()));
    }
    head.freeze()
}

fn decode(head: &[u8]) -> Result<Report, Malformed> {
    let mut reader = Reader::new(head);
    let tag = reader.byte()?;
    if tag == UNBOUNDED {
        return reader.end().map(|()| Report::Unbounded);
    }
    let bounds = Bounds { vote: reader.vote()?, last: reader.log_id()? };
    let report = match tag {
        BOUNDED => Report::Bounded(bounds),
        INTACT => {
            let count = reader.number()?;
            Report::Intact { bounds, configs: (0..count).map(|_| reader.nodes()).collect::<Result<_, _>>()? }
        }
        _ => return Err(Malformed("report")),
    };
    reader.end().map(|()| report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogId, Vote};

    #[test]
    fn a_report_reads_back_and_a_truncated_one_does_not() {
        let vote = Vote::new_committed(3, NodeId(2));
        let bounds = Bounds { vote, last: LogId::new(*vote.leader_id(), 300) };
        let configs = [[1, 2, 3].map(NodeId).into(), [2, 3, 4].map(NodeId).into()].into();

        for report in [Report::Unbounded, Report::Bounded(bounds), Report::Intact { bounds, configs }] {
            let head = encode(&report);
            assert_eq!(decode(&head), Ok(report));
            assert!(decode(&head[..head.len() - 1]).is_err());
        }
    }
}
