//! Recovery from a lost quorum: turns the connected nodes into a working cluster without the others
//! (broker/design/recovery.md).
//!
//! The node that gets the operator's request coordinates. Every step follows from the survivors' current state, so an
//! interrupted recovery is completed by running it again.
//!
//! | file | contents |
//! |---|---|
//! | `survey` | what each survivor holds |
//! | `plan` | which groups lack a quorum, and from which replica each continues |
//! | `risks` | what else a recovery puts at risk |
//! | `steps` | the coordinator's steps, and their handlers |
//! | `fence` | the new cluster uid, which keeps the lost nodes out |
//! | `error` | why a recovery is refused or stops |

mod error;
mod fence;
mod plan;
mod risks;
mod steps;
mod survey;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use levee_meta::server::Server;
use levee_protocol::api::recovery::{RecoveryPlan, RecoveryStatus};
use levee_raft::GrpcTransport;
use levee_replica::stream::StreamHost;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::error::Error;
pub use self::fence::{resume_fence, stop_when_left_behind, was_lost};
use self::plan::Survivors;

/// How long a plan waits for the survivors. Clients wait five seconds.
const PLAN_TIMEOUT: Duration = Duration::from_secs(3);

/// This node's part in recoveries.
pub struct Recovery {
    host: Arc<StreamHost>,
    started: Instant,
    status: Mutex<RecoveryStatus>,
    transport: OnceLock<Arc<GrpcTransport>>,
    /// Held while the cluster uid or the record of a recovery changes.
    fencing: Mutex<()>,
}

impl Recovery {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>) -> Arc<Self> {
        Arc::new(Self {
            host,
            started: clock::monotonic(),
            status: Mutex::default(),
            transport: OnceLock::new(),
            fencing: Mutex::default(),
        })
    }

    /// The latest recovery that this node has coordinated.
    pub fn status(&self) -> RecoveryStatus {
        self.status.lock().clone()
    }

    fn report(&self, step: impl Into<String>) {
        *self.status.lock() = RecoveryStatus::Running { step: step.into() };
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(recovery: &Arc<Recovery>) {
    survey::register_rpcs(recovery);
    fence::register_rpcs(recovery);
    steps::register_rpcs(recovery);
}

/// A recovery that is needed and possible.
pub struct Prepared {
    /// What the recovery will do.
    pub plan: RecoveryPlan,
    survivors: Survivors,
}

/// Surveys the connected nodes. The error says why there is nothing to recover, or why it can't be done now.
pub fn prepare(server: &Server) -> BoxFuture<'_, Result<Prepared, Error>> {
    Box::pin(async move {
        if server.nodes.cluster_uid().is_none() {
            return Err(Error::NotJoined);
        }
        let survivors = survey::collect(server, &survey::connected(&server.nodes), PLAN_TIMEOUT).await?;
        let plan = survivors.plan()?;
        Ok(Prepared { plan, survivors })
    })
}

/// Runs the recovery in the background, so that it does not depend on the operator's connection.
pub fn start(recovery: &Arc<Recovery>, Prepared { plan, survivors }: Prepared) -> Result<(), Error> {
    let mut status = recovery.status.lock();
    if matches!(*status, RecoveryStatus::Running { .. }) {
        return Err(Error::RunningHere);
    }
    *status = RecoveryStatus::Running { step: "starting".to_owned() };
    drop(status);
    let leaves_gaps = plan.leaves_gaps;
    let lost = plan.servers.into_iter().filter(|server| !server.survives).map(|server| server.name);
    let (recovery, lost) = (Arc::clone(recovery), lost.collect::<BTreeSet<_>>());
    tracing::warn!("recovering from a lost quorum on request; servers to remove: {lost:?}");
    tasks::spawn("recover from a lost quorum", async move {
        let status = match steps::run(&recovery, &survivors, lost, leaves_gaps).await {
            Ok(()) => {
                tracing::info!("the cluster has recovered from its lost quorum");
                RecoveryStatus::Done
            }
            Err(reason) => {
                tracing::error!("the recovery stopped half-way: {reason}; run `levee recover` again");
                RecoveryStatus::Failed { reason: reason.to_string() }
            }
        };
        *recovery.status.lock() = status;
    });
    Ok(())
}
