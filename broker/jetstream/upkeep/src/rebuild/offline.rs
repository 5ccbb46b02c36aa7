//! Tells a client why a stream has no leader, if its replicas have lost data and need an operator.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::api::ApiError;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use prost::Message;

use crate::rebuild::Rebuilds;

/// Short, because the client has already waited for a leader.
const TIMEOUT: Duration = Duration::from_millis(300);

/// Asks a server why its replica cannot be rebuilt.
struct OfflineReasonRpc;

impl Rpc for OfflineReasonRpc {
    const CALL: Call = Call::OfflineReason;
    type Request = Proto<Question>;
    type Response = Option<String>;
}

#[derive(Message)]
struct Question {
    #[prost(uint64, tag = "1")]
    group: u64,
}

/// The error for a request to a leaderless stream, if a holder of the stream knows a lasting cause.
pub async fn error(rebuilds: &Rebuilds, account: &AccountName, stream: &str) -> Option<ApiError> {
    let group = rebuilds.host.server.directory().group(account, stream)?;
    let holders = rebuilds
        .host
        .nodes
        .meta()
        .read(|machine| machine.stream_of_group(group).map(super::stream::holders))?;
    let ask = |node: NodeId| async move {
        if node == rebuilds.host.nodes.node() {
            return rebuilds.statuses.lasting_problem(group);
        }
        rebuilds
            .host
            .nodes
            .peers()
            .call(node, OfflineReasonRpc, Proto(Question { group: group.0 }), TIMEOUT)
            .await
            .ok()?
    };
    let reason = join_all(holders.into_iter().map(ask)).await.into_iter().flatten().next()?;
    Some(ApiError::stream_offline_because(reason))
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(rebuilds: &Arc<Rebuilds>) {
    rebuilds.host.nodes.peers().serve(OfflineReasonRpc, rebuilds, answer);
}

async fn answer(rebuilds: Arc<Rebuilds>, Proto(question): Proto<Question>) -> Option<String> {
    rebuilds.statuses.lasting_problem(GroupId(question.group))
}
