//! Follows a requested pass until it has ended on every server, and then the repairs that it caused.

use std::time::Duration;

use anyhow::Context as _;
use levee_client::Client;
use levee_protocol::api::scrub::{Outcome, PassState, ScrubPass, ServerScrub};
use tokio::time::Instant;

use crate::progress::{Progress, Unit, Visibility};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a server may fail to report before the command goes on without it.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// How long the command waits for repairs after the pass. The rebuild of a large replica takes longer.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// One server, as of its last report. It is given up once it has an error.
struct Followed {
    server: ServerScrub,
    reported: Instant,
}

/// Returns the servers' last reports, with only the requested pass and the problems in its scope.
pub(super) async fn until_done(
    client: &Client,
    started: Vec<ServerScrub>,
    visibility: Visibility,
) -> anyhow::Result<Vec<ServerScrub>> {
    let follow = |server| Followed { server: narrowed(server), reported: Instant::now() };
    let mut servers: Vec<Followed> = started.into_iter().map(follow).collect();
    let progress = Progress::new("Scrubbing", Unit::Bytes, 0, visibility);
    let (mut responded, mut was_running) = (Instant::now(), Instant::now());
    // The last poll starts after all passes have ended: one server's pass can find that another's replica differs.
    let mut is_done = false;
    while !is_done {
        let had_ended = !servers.iter().any(Followed::is_running);
        tokio::time::sleep(POLL_INTERVAL).await;
        let reports = match super::status(client).await {
            Ok(reports) => reports,
            Err(_) if responded.elapsed() < SILENCE_MAX => continue,
            Err(error) => {
                return Err(error).context("lost contact with the servers, where the pass continues");
            }
        };
        responded = Instant::now();
        servers.iter_mut().for_each(|followed| followed.update(&reports));
        let passes = || servers.iter().filter_map(Followed::pass);
        progress.set(passes().map(|pass| pass.work_done).sum(), passes().map(|pass| pass.work_total).sum());
        if !had_ended {
            was_running = responded;
        } else if servers.iter().any(Followed::is_repairing) && was_running.elapsed() < REPAIR_TIMEOUT {
            progress.set_detail("waiting for repairs");
        } else {
            is_done = true;
        }
    }
    progress.finish();
    Ok(servers.into_iter().map(|followed| followed.server).collect())
}

impl Followed {
    fn pass(&self) -> Option<&ScrubPass> {
        self.server.requested.as_ref().filter(|_| self.server.error.is_empty())
    }

    fn is_running(&self) -> bool {
        self.pass().is_some_and(|pass| pass.state == PassState::Running)
    }

    fn is_repairing(&self) -> bool {
        self.pass().is_some()
            && self.server.problems.iter().any(|problem| problem.outcome == Outcome::Repairing)
    }

    fn update(&mut self, reports: &[ServerScrub]) {
        let Some(started) = self.pass().map(|pass| pass.started) else { return };
        match reports.iter().find(|report| report.name == self.server.name) {
            Some(report) if report.requested.as_ref().is_some_and(|pass| pass.started == started) => {
                (self.server, self.reported) = (narrowed(report.clone()), Instant::now());
            }
            // Its result is known.
            _ if !self.is_running() => {}
            Some(report) if report.error.is_empty() => {
                "its pass was interrupted by a restart or another request".clone_into(&mut self.server.error);
            }
            _ if self.reported.elapsed() < SILENCE_MAX => {}
            Some(report) => self.server.error.clone_from(&report.error),
            None => "it has left the cluster".clone_into(&mut self.server.error),
        }
    }
}

fn narrowed(mut server: ServerScrub) -> ServerScrub {
    server.scheduled = None;
    if !server.error.is_empty() {
        server.requested = None;
    }
    if let Some(scope) =
        server.requested.as_ref().map(|pass| &pass.scope).filter(|scope| !scope.stream.is_empty())
    {
        server.problems.retain(|problem| {
            levee_protocol::topic::is_or_partition_of(&problem.stream, &scope.stream)
                && problem.account == scope.account
        });
    }
    server
}
