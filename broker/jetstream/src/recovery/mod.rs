//! Recovery from a lost quorum: turns the connected nodes into a working cluster without the others (decision 63).
//!
//! The node that gets the operator's request coordinates. Every step follows from the survivors' current state, so an
//! interrupted recovery is completed by running it again.
//!
//! | file | contents |
//! |---|---|
//! | `survey` | what each survivor holds |
//! | `plan` | which groups lack a quorum, and from which replica each continues |
//! | `steps` | the coordinator's steps, and their handlers |
//! | `fence` | the new cluster uid, which keeps the lost nodes out |

mod fence;
mod plan;
mod steps;
mod survey;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::api::recovery::{RecoveryPlan, RecoveryStatus};
use levee_raft::GrpcTransport;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::fence::{resume_fence, stop_when_left_behind, was_lost};
use self::plan::Survivors;
use crate::JetStream;

/// How long a plan waits for the survivors. Clients wait five seconds.
const PLAN_TIMEOUT: Duration = Duration::from_secs(3);

/// This node's part in recoveries.
pub(crate) struct Recovery {
    started: Instant,
    status: Mutex<RecoveryStatus>,
    transport: OnceLock<Arc<GrpcTransport>>,
    /// Held while the cluster uid or the record of a recovery changes.
    fencing: Mutex<()>,
}

impl Default for Recovery {
    fn default() -> Self {
        Self {
            started: clock::monotonic(),
            status: Mutex::default(),
            transport: OnceLock::new(),
            fencing: Mutex::default(),
        }
    }
}

impl Recovery {
    /// The latest recovery that this node has coordinated.
    pub(crate) fn status(&self) -> RecoveryStatus {
        self.status.lock().clone()
    }

    fn report(&self, step: impl Into<String>) {
        *self.status.lock() = RecoveryStatus::Running { step: step.into() };
    }
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    survey::register_rpcs(jetstream);
    fence::register_rpcs(jetstream);
    steps::register_rpcs(jetstream);
}

/// A recovery that is needed and possible.
pub(crate) struct Prepared {
    pub(crate) plan: RecoveryPlan,
    survivors: Survivors,
}

/// Surveys the connected nodes. The error says why there is nothing to recover, or why it can't be done now.
pub(crate) async fn prepare(jetstream: &JetStream) -> Result<Prepared, String> {
    if jetstream.nodes().cluster_uid().is_none() {
        return Err("this server has not joined a cluster; connect to a server that has".to_owned());
    }
    let survivors = survey::collect(jetstream, &survey::connected(jetstream), PLAN_TIMEOUT).await?;
    let plan = survivors.plan()?;
    survey::check_builds(jetstream)?;
    Ok(Prepared { plan, survivors })
}

/// Runs the recovery in the background, so that it does not depend on the operator's connection.
pub(crate) fn start(
    jetstream: &Arc<JetStream>,
    Prepared { plan, survivors }: Prepared,
) -> Result<(), String> {
    let mut status = jetstream.recovery().status.lock();
    if matches!(*status, RecoveryStatus::Running { .. }) {
        return Err("a recovery is running on this server".to_owned());
    }
    *status = RecoveryStatus::Running { step: "starting".to_owned() };
    drop(status);
    let lost = plan.servers.into_iter().filter(|server| !server.survives).map(|server| server.name);
    let (jetstream, lost) = (Arc::clone(jetstream), lost.collect::<BTreeSet<_>>());
    tracing::warn!("recovering from a lost quorum on request; servers to remove: {lost:?}");
    tasks::spawn("recover from a lost quorum", async move {
        let status = match steps::run(&jetstream, &survivors, lost).await {
            Ok(()) => {
                tracing::info!("the cluster has recovered from its lost quorum");
                RecoveryStatus::Done
            }
            Err(reason) => {
                tracing::error!("the recovery stopped half-way: {reason}; run `levee recover` again");
                RecoveryStatus::Failed { reason }
            }
        };
        *jetstream.recovery().status.lock() = status;
    });
    Ok(())
}
