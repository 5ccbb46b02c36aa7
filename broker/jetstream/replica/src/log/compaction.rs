//! The task that compacts a stream on its leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_broker_core::stream::topic::Compactor;
use levee_broker_core::stream::{Reply, StreamMachine};
use levee_protocol::command::StreamCommand;
use levee_protocol::topic::Compaction;
use levee_runtime::tasks;

use crate::log::read::with_tier;
use crate::stream::duty::Duty;
use crate::stream::{Leader, Replica, StreamHost};

/// A poll that finds nothing due reads no message, and does not resume a quiesced group.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const PAUSE_AFTER_READ_ERROR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct CompactionDuty {
    is_started: AtomicBool,
    tasks: tasks::Scope,
}

impl Duty for CompactionDuty {
    fn configure(&self, host: &Arc<StreamHost>, replica: &Arc<Replica>, _: &Leader) {
        let stream = replica.assignment();
        if stream.config.is_compacted()
            && host.server.accounts().may_have_streams(&stream.account)
            && !self.is_started.swap(true, Ordering::AcqRel)
        {
            self.tasks.spawn("compaction", run(Arc::clone(host), Arc::clone(replica)));
        }
    }

    fn stop(&self) {
        self.is_started.store(true, Ordering::Release);
        self.tasks.stop();
    }
}

/// A standby gets its removals from its origin.
fn policy(machine: &StreamMachine) -> Option<Compaction> {
    let config = machine.config().filter(|_| !machine.site().is_frozen())?;
    Compaction::of(config).ok()?
}

async fn run(host: Arc<StreamHost>, replica: Arc<Replica>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(policy) = replica.read(|machine, _| policy(machine)) {
            compact(&host, &replica, Compactor::new(policy)).await;
        }
    }
}

/// Returns when the policy has changed or a proposal has failed.
async fn compact(host: &StreamHost, replica: &Replica, mut compactor: Compactor) {
    while replica.read(|machine, _| policy(machine)).as_ref() == Some(compactor.policy()) {
        let now = replica.now(host.server.clock());
        match with_tier(replica, |machine, view| compactor.step(machine, view, now)).await {
            Ok(None) => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(Some(runs)) if runs.is_empty() => tokio::task::yield_now().await,
            Ok(Some(runs)) => {
                if !matches!(replica.commit(&StreamCommand::Compact { now, runs }).await, Ok(Reply::Deleted))
                {
                    return;
                }
            }
            Err(error) => {
                tracing::error!(
                    "compaction of stream '{}' is paused: {}",
                    replica.assignment().config.name,
                    error.description
                );
                tokio::time::sleep(PAUSE_AFTER_READ_ERROR).await;
            }
        }
    }
}
