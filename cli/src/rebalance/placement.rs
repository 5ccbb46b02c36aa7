//! The requests about the placement of replicas, for `levee rebalance` and `levee server`.

use levee_client::Client;
use levee_protocol::api::call;
use levee_protocol::api::rebalance::{RebalancePlan, RebalanceStatus, ReplicaMove};

use crate::api_error::explain_unavailable;

pub(crate) async fn plan(client: &Client) -> anyhow::Result<RebalancePlan> {
    client.call(call::rebalance_plan()).await.map_err(explain)
}

pub(crate) async fn status(client: &Client) -> anyhow::Result<RebalanceStatus> {
    client.call(call::rebalance_status()).await.map_err(explain)
}

/// Starts a move. Succeeds also if it was started before.
pub(super) async fn start(client: &Client, next: &ReplicaMove) -> anyhow::Result<()> {
    client.call(call::rebalance_move(next)).await.map_err(explain)
}

fn explain(error: levee_client::Error) -> anyhow::Error {
    explain_unavailable(error, "the cluster has no meta leader")
}
