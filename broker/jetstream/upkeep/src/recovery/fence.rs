//! Keeps the lost nodes out. Each survivor takes a new cluster uid before any group is changed, and a node that was left behind
//! stops when it learns of that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_protocol::ids::NodeId;
use levee_raft::GrpcTransport;
use levee_runtime::{clock, tasks};
use levee_storage::Storage;
use serde::{Deserialize, Serialize};

use super::error::{Error, Response, to_response};
use crate::membership::Leaving;
use crate::recovery::Recovery;

/// Persisted: never change.
const ROW: &str = "recovery";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has had a meta leader for this long belongs to a cluster that works, and was not lost.
const SERVING_MIN: Duration = Duration::from_secs(60);
/// A longer time without a meta leader, or a longer pause, interrupts that.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The latest recovery that this node took part in.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Record {
    /// The cluster uid from then on.
    pub(super) uid: String,
    pub(super) survivors: BTreeSet<NodeId>,
    /// The names of the servers that it removes.
    pub(super) lost: BTreeSet<String>,
    pub(super) is_finished: bool,
}

/// Stores a record on a survivor, and moves it to that record's uid.
pub(super) struct FenceRpc;

impl Rpc for FenceRpc {
    const CALL: Call = Call::RecoveryFence;
    type Request = Json<FenceRequest>;
    type Response = Response<()>;
}

#[derive(Deserialize, Serialize)]
pub(super) struct FenceRequest {
    /// The uid that the survivor must have, so that only one of two concurrent recoveries proceeds.
    pub(super) expected_uid: String,
    pub(super) record: Record,
}

pub(super) fn register_rpcs(recovery: &Arc<Recovery>) {
    recovery.host.nodes.peers().serve(FenceRpc, recovery, |recovery, Json(request)| async move {
        let fenced = tasks::offload(move || fence(&recovery, request)).await;
        to_response(fenced.unwrap_or_else(|error| Err(error.into())))
    });
}

/// Blocks until the change is synced.
fn fence(recovery: &Recovery, FenceRequest { expected_uid, mut record }: FenceRequest) -> Result<(), Error> {
    let nodes = &recovery.host.nodes;
    let _fencing = recovery.fencing.lock();
    if nodes.cluster_uid().as_ref() != Some(&expected_uid) {
        return Err(Error::OtherRecovery);
    }
    if let Some(interrupted) = load(recovery.host.server.storage())?.filter(|earlier| !earlier.is_finished) {
        record.lost.extend(interrupted.lost);
    }
    // First, so that a node with the new uid always knows the survivors that may still have the old one.
    let row = serde_json::to_vec(&record).expect("plain data encodes");
    recovery.host.server.storage().put_node_row(ROW, &row)?;
    if record.is_finished {
        recovery.host.nodes.peers().set_survivors(&BTreeSet::new());
        return Ok(());
    }
    recovery.host.nodes.peers().set_survivors(&record.survivors);
    nodes.bootstrap().rebind(&record.uid)?;
    nodes.advertise_membership();
    recovery.host.nodes.peers().disconnect_other_clusters();
    tracing::warn!("the cluster is being recovered without {:?}; its id is now {}", record.lost, record.uid);
    if let Some(transport) = recovery.transport.get() {
        transport.change_cluster_uid(record.uid, record.survivors);
    }
    Ok(())
}

/// Called at the start, before any peer connects.
pub fn resume_fence(recovery: &Recovery, transport: &Arc<GrpcTransport>) {
    recovery.transport.get_or_init(|| Arc::clone(transport));
    match load(recovery.host.server.storage()) {
        Ok(Some(record)) if !record.is_finished => {
            tracing::warn!(
                "a recovery from a lost quorum was interrupted; run `levee recover` again to complete it"
            );
            recovery.host.nodes.peers().set_survivors(&record.survivors);
        }
        Ok(_) => {}
        Err(reason) => tracing::error!("{reason}"),
    }
}

pub(super) fn is_unfinished(server: &Server) -> Result<bool, Error> {
    Ok(load(server.storage())?.is_some_and(|record| !record.is_finished))
}

/// Whether the latest recovery removed a server of this name.
pub fn was_lost(server: &Server, name: &str) -> bool {
    matches!(load(server.storage()), Ok(Some(record)) if record.lost.contains(name))
}

fn load(storage: &Storage) -> Result<Option<Record>, Error> {
    let row = storage.node_row(ROW).map_err(|error| Error::Record(error.into()))?;
    row.map(|row| serde_json::from_slice(&row)).transpose().map_err(|error| Error::Record(error.into()))
}

/// Stops this node when a peer shows that the cluster was recovered without it. Otherwise old nodes that return together would
/// form a quorum, and acknowledge messages that the recovered cluster never sees.
///
/// A cluster that has been working all along keeps running, so that a mistaken recovery of a minority does not end it.
pub async fn stop_when_left_behind(recovery: Arc<Recovery>, leaving: Arc<Leaving>, stop: tasks::Stop) {
    let (mut serving_since, mut led_at) = (clock::monotonic(), clock::monotonic());
    let mut is_reported = false;
    loop {
        let is_left_behind =
            tokio::time::timeout(POLL_INTERVAL, recovery.host.nodes.peers().wait_until_left_behind())
                .await
                .is_ok();
        if led_at.elapsed() > PAUSE_MAX {
            serving_since = clock::monotonic();
        }
        if recovery.host.nodes.meta().group().is_some_and(|group| group.leader_seen().is_some()) {
            led_at = clock::monotonic();
        }
        if is_left_behind && serving_since.elapsed() < SERVING_MIN {
            tracing::error!(
                "the cluster was recovered from a lost quorum without this server, which stops and keeps its data; to take part again it has to be started with an empty store_dir"
            );
            leaving.order();
            return stop.stop();
        }
        if is_left_behind && !std::mem::replace(&mut is_reported, true) {
            tracing::error!(
                "the cluster is split: other servers were recovered without this one, which still has a quorum; both parts accept messages until one is stopped"
            );
        }
    }
}
