//! Where a log begins and ends, and its history across sites.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::stream::StreamMachine;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::api::site::Role;
use levee_protocol::feed::Lineage;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_protocol::transaction::OpenTransaction;
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::stream::StreamHost;

/// Beyond the round trip. It is short, because Metadata responses and the coordinator wait for a leader that hangs.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of a log. Field names travel between servers.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Position {
    /// A reader below this sequence has missed messages through retention.
    pub start: Seq,
    /// The last sequence that was given to a message, or the one before `start`.
    pub last: Seq,
    /// The last assigned sequence, which is beyond `last` while the log ends in a gap. A reader may stand anywhere up to there.
    /// Only the leader's own server knows it.
    #[serde(skip)]
    pub skipped_to: Seq,
    /// Its role between sites.
    pub role: Role,
    /// Its identity and epochs.
    pub lineage: Lineage,
    /// The last sequence that it has restored from an archive, or 0.
    pub restored_to: u64,
    /// The first sequence that readers of committed messages may not see, unless they see all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_unstable: Option<Seq>,
    /// The [summaries](OpenTransaction::summary) of its open transactions, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transactions: Vec<OpenTransaction>,
    /// The latest consecutive sequences that its limits have removed.
    pub evicted: Range<u64>,
}

impl Position {
    /// The last sequence that readers of committed messages may see.
    #[must_use]
    pub fn stable(&self) -> Seq {
        self.first_unstable.map_or(self.last, Seq::previous)
    }

    /// `None` for a standby that has not reached its origin.
    fn of(machine: &StreamMachine) -> Option<Self> {
        let role = machine.site().role();
        let lineage =
            if role == Role::Standby { machine.site().followed_lineage()? } else { machine.site().lineage() };
        let last = machine.log_end();
        Some(Self {
            start: machine.log_start(),
            last,
            skipped_to: machine.last_seq(),
            role,
            lineage,
            restored_to: machine.restored_to(),
            first_unstable: machine
                .has_unstable()
                .then(|| machine.stable_seq().next())
                .filter(|seq| *seq <= last),
            transactions: machine.open_transactions().map(OpenTransaction::summary).collect(),
            evicted: machine.last_evicted(),
        })
    }
}

impl Log {
    /// `None` for a standby that has not reached its origin.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.replica.read(|machine, _| Position::of(machine))
    }
}

struct PositionsRpc;

impl Rpc for PositionsRpc {
    const CALL: Call = Call::LogPositions;
    type Request = Json<Vec<GroupId>>;
    type Response = Json<Vec<(GroupId, Position)>>;
}

pub(super) fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(PositionsRpc, host, |host, Json(groups)| async move {
        Json(groups.into_iter().filter_map(|group| Some((group, local(&host, group)?))).collect())
    });
}

/// A replica that has applied meta's latest revision also knows of every promotion. So does a leader that postpones a
/// configuration, and the transactions for which it waits could not commit without its position.
fn local(host: &StreamHost, group: GroupId) -> Option<Position> {
    let replica = host.replica(group)?;
    let (stream, is_leader) = (replica.assignment(), replica.leader().is_some());
    replica.read(|machine, _| {
        let is_current = machine.revision() >= stream.revision
            || (is_leader && machine.postpones(&stream.config, stream.revision));
        Position::of(machine).filter(|_| is_current)
    })
}

/// The positions of logs, from local replicas, whose ends may lag, or else from their leaders. Unreachable ones are missing.
pub async fn positions(host: &StreamHost, groups: &[GroupId]) -> BTreeMap<GroupId, Position> {
    let (mut found, mut remote) = (BTreeMap::new(), BTreeMap::<NodeId, Vec<GroupId>>::new());
    for group in groups.iter().copied() {
        if let Some(position) = local(host, group) {
            found.insert(group, position);
        } else if let Some(leader) = host.server.directory().leader(group) {
            remote.entry(leader).or_default().push(group);
        }
    }
    let peers = host.nodes.peers();
    let calls = remote.into_iter().map(|(node, groups)| {
        peers.call(node, PositionsRpc, Json(groups), peers.timeout_for(node, CALL_TIMEOUT))
    });
    found.extend(join_all(calls).await.into_iter().flatten().flat_map(|Json(positions)| positions));
    found
}
