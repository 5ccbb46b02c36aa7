//! Records in a standby's metadata that its origin was deleted or created again.
//!
//! The error that tells a standby so lasts only until the origin's site is gone or the standby's leader changes, and that is
//! when `levee site promote` needs it. A site that returns with empty disks sends the same error, so that
//! site must also have a record of the deletion. See broker/design/failover.md.

use std::sync::Arc;
use std::time::Duration;

use levee_meta::remote_request::RemoteAccount;
use levee_protocol::api::site::protection::OriginLossRequest;
use levee_protocol::api::site::{InfoRequest, OriginLoss};
use levee_protocol::api::{ApiError, call};
use levee_replica::stream::Replica;
use tokio::sync::watch;

use crate::replication::{Replicator, names};

const RETRY: Duration = Duration::from_secs(1);

/// What the origin's site last said of the origin. Recording it does not hold up the standby.
#[derive(Default)]
pub(super) struct LossRecorder(watch::Sender<Option<OriginLoss>>);

impl LossRecorder {
    /// A subscription has failed. Most errors, such as an unreachable site, say nothing about the origin.
    pub(super) fn on_failure(&self, error: Option<&ApiError>) {
        if let Some(loss) = error.and_then(|error| OriginLoss::of_refusal(&error.description)) {
            self.0.send_replace(Some(loss));
        }
    }

    /// The origin has accepted the standby.
    pub(super) fn on_subscribed(&self) {
        self.0.send_replace(None);
    }

    /// The task that has meta record what is learned from now on.
    pub(super) fn record(
        &self,
        replicator: Arc<Replicator>,
        replica: Arc<Replica>,
    ) -> impl Future<Output = ()> + use<> {
        let mut learned = self.0.subscribe();
        async move {
            while learned.changed().await.is_ok() {
                let mut has_warned = false;
                let mut recorded = replica.assignment().config.origin_loss();
                loop {
                    let origin_loss = *learned.borrow_and_update();
                    if origin_loss == recorded {
                        break;
                    }
                    match record(&replicator, &replica, origin_loss).await {
                        Ok(true) => recorded = origin_loss,
                        // The standby's next failure asks again.
                        Ok(false) => break,
                        Err(error) => {
                            if !std::mem::replace(&mut has_warned, true) {
                                let name = replica.assignment().config.name.clone();
                                tracing::warn!(
                                    "standby '{name}' can't record whether its origin exists: {error}"
                                );
                            }
                            tokio::time::sleep(RETRY).await;
                            recorded = replica.assignment().config.origin_loss();
                        }
                    }
                }
            }
        }
    }
}

/// Returns when the stream's leader has the change. False if the origin's site does not confirm it.
async fn record(
    replicator: &Replicator,
    replica: &Replica,
    origin_loss: Option<OriginLoss>,
) -> Result<bool, ApiError> {
    let assignment = replica.assignment();
    let is_new = origin_loss.is_some() && assignment.config.origin_loss().is_none();
    if is_new && !is_confirmed(replicator, replica).await? {
        return Ok(false);
    }
    let request = OriginLossRequest { group: assignment.group, origin_loss };
    replicator
        .api
        .call(&assignment.account, call::site_origin_loss(&assignment.config.name, &request))
        .await?;
    Ok(true)
}

async fn is_confirmed(replicator: &Replicator, replica: &Replica) -> Result<bool, ApiError> {
    let (server, assignment) = (&replicator.host.server, replica.assignment());
    let lineage = replica.read(|machine, _| machine.replication(&InfoRequest::default()).lineage);
    // A standby that has never reached its origin is unknown there, and has nothing to lose.
    let (Some(site), Some(source), Some(lineage)) =
        (assignment.config.standby_of(), &assignment.config.mirror, lineage)
    else {
        return Ok(true);
    };
    let deletion = names::deletion(
        server,
        RemoteAccount { site, account: &assignment.account },
        &source.name,
        &lineage.identity,
    )
    .await?;
    Ok(deletion.is_on_record())
}
