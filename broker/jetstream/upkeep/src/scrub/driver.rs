//! The task that runs requested passes at once and scheduled ones when they are due, one at a time.

use std::sync::Arc;
use std::time::Duration;

use levee_meta::advisory;
use levee_protocol::api::advisory::Advisory;
use levee_protocol::api::scrub::{PassState, ScrubRequest};
use levee_protocol::ids::GroupId;
use levee_runtime::metric_names::{SCRUB_LAST_COMPLETED, SCRUB_PASSES, SCRUB_RUNNING};
use metrics::{counter, gauge};
use tokio::time::Instant;

use super::pass;
use super::progress::Progress;
use crate::scrub::Scrubber;

/// No scheduled pass begins this soon after the server's start, when its replicas are catching up, or after another pass.
/// It is also how often the wall clock is checked, which may jump.
const QUIET_TIME: Duration = Duration::from_secs(60);

pub(super) async fn run(scrubber: &Scrubber) {
    loop {
        let last_completed = scrubber.schedule.get().last_completed;
        gauge!(SCRUB_LAST_COMPLETED).set(last_completed.map_or(0.0, |at| at.0 as f64 / 1e9));
        let (progress, resume_at) = next_pass(scrubber).await;
        gauge!(SCRUB_RUNNING).set(1.0);
        tracing::info!("scrub started");
        // A pass may be dropped at any await: it changes nothing but its progress.
        tokio::select! {
            biased;
            () = progress.ended() => tracing::info!("scrub stopped"),
            () = pass::run(scrubber, &progress, resume_at) => complete(scrubber, &progress),
        }
        gauge!(SCRUB_RUNNING).set(0.0);
    }
}

/// Waits for a request or the due time. Returns the pass, and the group at which it resumes an interrupted one.
async fn next_pass(scrubber: &Scrubber) -> (Arc<Progress>, Option<GroupId>) {
    let idle_since = Instant::now();
    loop {
        let (now, saved) = (scrubber.host.server.clock().now(), scrubber.schedule.get());
        let interval = scrubber.settings.lock().interval;
        let wait = interval.map_or(QUIET_TIME, |interval| {
            let quiet = interval.min(QUIET_TIME).saturating_sub(idle_since.elapsed());
            saved.due(interval).max(now).since(now).to_std().max(quiet)
        });
        {
            let mut passes = scrubber.passes.lock();
            if let Some(requested) = passes.requested.as_ref().filter(|pass| pass.is_running()) {
                return (Arc::clone(requested), None);
            }
            if wait.is_zero() {
                let progress = Arc::new(Progress::new(None, ScrubRequest::default(), now));
                return (Arc::clone(passes.scheduled.insert(progress)), saved.resume_at.map(GroupId));
            }
        }
        let _ = tokio::time::timeout(wait.min(QUIET_TIME), scrubber.changed.notified()).await;
    }
}

fn complete(scrubber: &Scrubber, progress: &Progress) {
    let now = scrubber.host.server.clock().now();
    if progress.only.is_none() {
        scrubber.schedule.completed(scrubber.host.server.storage(), now);
        counter!(SCRUB_PASSES).increment(1);
    }
    let problems = scrubber.problems.list();
    progress.end(PassState::Completed, now);
    let pass = progress.report();
    let unresolved = problems.iter().filter(|problem| !problem.outcome.is_resolved()).count();
    tracing::info!(
        bytes = pass.bytes_verified,
        replicas = pass.replicas_verified,
        problems = problems.len(),
        unresolved,
        "scrub completed"
    );
    let advisory = Advisory::ScrubComplete {
        server: scrubber.host.nodes.identity().name.clone(),
        pass: Box::new(pass),
        problems: problems.len() as u64,
        unresolved: unresolved as u64,
    };
    advisory::publish_one(&scrubber.host.server, &scrubber.host.server.accounts().operator(), &advisory);
}
