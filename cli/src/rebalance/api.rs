//! The requests about the placement of replicas, for `levee rebalance` and `levee server`.

use levee_protocol::api::Endpoint;
use levee_protocol::api::rebalance::{RebalancePlan, RebalanceStatus, ReplicaMove};
use serde::de::IgnoredAny;

use crate::api::{Api, explain_unavailable};

pub(crate) async fn plan(api: &Api) -> anyhow::Result<RebalancePlan> {
    api.system(Endpoint::RebalancePlan).await.map_err(explain)
}

pub(crate) async fn status(api: &Api) -> anyhow::Result<RebalanceStatus> {
    api.system(Endpoint::RebalanceStatus).await.map_err(explain)
}

/// Starts a move. Succeeds also if it was started before.
pub(super) async fn start(api: &Api, next: &ReplicaMove) -> anyhow::Result<()> {
    api.system_with::<IgnoredAny>(Endpoint::RebalanceMove, next).await.map(drop).map_err(explain)
}

fn explain(error: anyhow::Error) -> anyhow::Error {
    explain_unavailable(error, "the cluster has no meta leader, or that server needs an upgrade")
}
