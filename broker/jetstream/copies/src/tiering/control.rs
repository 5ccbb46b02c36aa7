//! The requests of `levee tier`. The server that receives one handles it, so it needs no meta leader.

use std::time::Duration;

use futures::future::BoxFuture;
use levee_cluster::Peers;
use levee_meta::nodes::Nodes;
use levee_protocol::api::tiering::{TierAccess, TierServer, TierStatus};
use levee_protocol::ids::NodeId;
use levee_replica::tier_ownership::claim::OwnerEpoch;
use levee_replica::tier_ownership::{Ownership, Report, Standing};
use levee_runtime::rng::Rng;
use tokio::time::Instant;

use super::checker::RENEWAL_INTERVAL;

/// Both waits of an adoption end before a client's five seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A server that has renewed its claim within this time may be running.
const RUNNING_IDLE_MAX: Duration = RENEWAL_INTERVAL.saturating_mul(3);

/// Why the cluster does not adopt its objects.
#[derive(Debug, thiserror::Error)]
pub enum AdoptionRefused {
    /// The server has no object store.
    #[error("this server has no levee.tiering")]
    NotConfigured,
    /// The last check of the object store failed.
    #[error("this server can not check the object store now; see `levee tier status`")]
    Unchecked,
    /// Another cluster uses the objects.
    #[error(
        "server {0} is not connected to this cluster, and has used its objects in the last three minutes; stop it and wait, or \
         give --force"
    )]
    InUse(String),
    /// The new claim was not read back in time.
    #[error("the object store has not confirmed the adoption yet; see `levee tier status`")]
    Unconfirmed,
}

/// What handles the requests.
pub struct Control<'a> {
    /// What this server may do in the object store.
    pub ownership: &'a Ownership,
    /// The nodes of the cluster.
    pub nodes: &'a Nodes,
    /// The connections to the other nodes.
    pub peers: &'a Peers,
    /// This node.
    pub node: NodeId,
}

impl Control<'_> {
    /// The access of the given members of the cluster.
    pub async fn status(&self, members: Vec<NodeId>) -> TierStatus {
        let mut reports = self.ownership.exchange(self.peers).await;
        let Standing { report, others, .. } = self.ownership.standing.borrow().clone();
        reports.insert(self.node, report);
        for node in members {
            reports
                .entry(node)
                .or_insert_with(|| Report { problem: "it does not respond".to_owned(), ..Report::default() });
        }
        let server = |(node, Report { url, epoch, access, problem, .. })| TierServer {
            name: self.nodes.name(node),
            url,
            epoch: epoch.number,
            access,
            problem,
        };
        let mut servers: Vec<TierServer> = reports.into_iter().map(server).collect();
        servers.sort_by(|one, other| one.name.cmp(&other.name));
        TierStatus { servers, others }
    }

    /// Begins an epoch in which this cluster is the only owner. The other servers enter it when they hear of it.
    pub fn adopt(&self, is_forced: bool) -> BoxFuture<'_, Result<(), AdoptionRefused>> {
        Box::pin(async move {
            if self.ownership.standing.borrow().report.access == TierAccess::NotConfigured {
                return Err(AdoptionRefused::NotConfigured);
            }
            let began = Instant::now();
            let current = self.check_until(|standing| standing.checked_at >= Some(began)).await;
            let current = current.ok_or(AdoptionRefused::Unchecked)?;
            if current.report.access == TierAccess::Owner {
                return Ok(());
            }
            if let Some(other) = current.others.first().filter(|other| other.idle.to_std() < RUNNING_IDLE_MAX)
                && !is_forced
            {
                return Err(AdoptionRefused::InUse(other.name.clone()));
            }
            let epoch = OwnerEpoch {
                number: current.latest_epoch.number.saturating_add(1),
                nonce: Rng::new().draw(),
            };
            tracing::warn!(
                "this cluster adopts its objects in the object store on request, in epoch {}",
                epoch.number
            );
            *self.ownership.adoption.lock() = Some(epoch);
            let adopted =
                self.check_until(|standing| standing.report.epoch == epoch && standing.report.has_claim);
            adopted.await.map(drop).ok_or(AdoptionRefused::Unconfirmed)
        })
    }

    async fn check_until(&self, holds: impl FnMut(&Standing) -> bool) -> Option<Standing> {
        let mut standing = self.ownership.standing.subscribe();
        self.ownership.check_requested.notify_one();
        let found = tokio::time::timeout(CHECK_TIMEOUT, standing.wait_for(holds)).await;
        found.ok()?.ok().map(|standing| standing.clone())
    }
}
