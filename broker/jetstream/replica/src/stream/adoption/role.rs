//! A partition adopts the fence of its stream, and the end of that fence, from its assignment
//! (broker/design/partitions.md).

use std::sync::Arc;

use levee_broker_core::stream::StreamMachine;
use levee_meta::server::Server;
use levee_protocol::api::site::FenceRequest;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::site::{Fence, SiteCommand};

use crate::stream::ingest::drain;
use crate::stream::{Replica, StreamHost};

/// Whether the stream's log has both.
pub(in crate::stream) fn is_adopted(machine: &StreamMachine, assignment: &StreamAssignment) -> bool {
    !(lacks_fence(machine, assignment) || lacks_reclaim(machine, assignment))
}

pub(super) fn lacks_fence(machine: &StreamMachine, assignment: &StreamAssignment) -> bool {
    assignment.fenced_by.is_some() && !machine.site().is_frozen()
}

fn lacks_reclaim(machine: &StreamMachine, assignment: &StreamAssignment) -> bool {
    assignment.reclaimed.is_some_and(|revision| machine.revision() < revision)
}

/// Ends the fence before the log records the revision that ended it, so that a later fence stays. False if it must be retried.
pub(super) async fn reclaim(server: &Server, replica: &Replica, assignment: &StreamAssignment) -> bool {
    let is_due = assignment.fenced_by.is_none()
        && replica
            .read(|machine, _| lacks_reclaim(machine, assignment) && machine.site().fenced_by().is_some());
    let command =
        StreamCommand::Site { now: replica.now(server.clock()), command: SiteCommand::Reclaim(true) };
    !is_due || replica.commit(&command).await.is_ok()
}

/// False if it must be retried.
pub(super) async fn fence(host: &Arc<StreamHost>, replica: &Replica, assignment: &StreamAssignment) -> bool {
    let Some((led, site)) = host.local_leader(assignment.group).zip(assignment.fenced_by.clone()) else {
        return false;
    };
    let lineage = replica.read(|machine, _| machine.site().lineage());
    let request = FenceRequest { site, epoch: lineage.epoch(), identity: lineage.identity, planned: true };
    // A switchover must lose no republished copy. But the other site may be writing already, so a failed drain stops nothing.
    let drained = drain::before_fence(host, &led, &request).await;
    let FenceRequest { site, identity, epoch, planned } = request;
    let command = SiteCommand::Fence(Fence { site, identity, epoch, planned });
    let fenced =
        replica.commit(&StreamCommand::Site { now: replica.now(host.server.clock()), command }).await;
    if let Ok(drained) = drained {
        drained.finish().await;
    }
    fenced.is_ok() && replica.read(|machine, _| machine.site().is_frozen())
}
