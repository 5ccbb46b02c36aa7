//! Carries out planned moves in their order, a bounded number at a time.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Context as _;
use levee_client::Client;
use levee_protocol::api::code;
use levee_protocol::api::rebalance::{MovingStream, ReplicaMove};
use serde::Serialize;
use tokio::time::Instant;

use super::{placement, report};
use crate::api_error;
use crate::progress::{Progress, Unit, Visibility};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits for a server that is offline, or for a meta leader. Long enough for a restart.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A planned move that the cluster refused.
#[derive(Serialize)]
pub(super) struct Skipped {
    #[serde(flatten)]
    planned: ReplicaMove,
    reason: String,
}

/// Starts moves and follows them to their end.
pub(super) struct Mover<'a> {
    client: &'a Client,
    concurrency: usize,
    visibility: Visibility,
    pub(super) moved: Vec<ReplicaMove>,
    pub(super) skipped: Vec<Skipped>,
}

impl<'a> Mover<'a> {
    pub(super) fn new(client: &'a Client, concurrency: usize, visibility: Visibility) -> Self {
        Self { client, concurrency, visibility, moved: Vec::new(), skipped: Vec::new() }
    }

    /// Waits for moves that are in progress, such as those of an interrupted run, because a plan leaves their streams out.
    /// Moves that involve an offline server may never end, and are not waited for.
    pub(super) async fn wait_for_earlier_moves(&self) -> anyhow::Result<()> {
        let mut shown = None;
        loop {
            let moving = placement::status(self.client).await?.moving;
            let active: Vec<&MovingStream> =
                moving.iter().filter(|stream| stream.offline.is_empty()).collect();
            let Some(first) = active.first() else { return Ok(()) };
            let left = active.len() as u64;
            let (progress, total) = shown.get_or_insert_with(|| {
                (
                    Progress::new("Waiting for earlier moves", Unit::Count("streams"), left, self.visibility),
                    left,
                )
            });
            *total = left.max(*total);
            progress.set_detail(report::stream(&first.account, &first.stream));
            progress.set(*total - left, *total);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns when each of the moves has finished or was refused.
    pub(super) async fn perform(&mut self, moves: &[ReplicaMove]) -> anyhow::Result<()> {
        let progress = Progress::new("Moving", Unit::Count("replicas"), moves.len() as u64, self.visibility);
        let (mut waiting, mut active) = (moves.iter().collect::<VecDeque<_>>(), Vec::new());
        let mut last_success = Instant::now();
        while !(waiting.is_empty() && active.is_empty()) {
            match self.step(&mut waiting, &mut active, &progress).await {
                Ok(()) => last_success = Instant::now(),
                Err(error) if last_success.elapsed() < OUTAGE_TIMEOUT => {
                    progress.set_detail(error.to_string())
                }
                Err(error) => {
                    return Err(error)
                        .context("stopped; moves that have started continue when the cluster recovers");
                }
            }
            progress.set((moves.len() - waiting.len() - active.len()) as u64, moves.len() as u64);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        progress.finish();
        Ok(())
    }

    /// Notes the moves that have finished, and starts the next ones. May be repeated after an error.
    async fn step<'m>(
        &mut self,
        waiting: &mut VecDeque<&'m ReplicaMove>,
        active: &mut Vec<&'m ReplicaMove>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let moving = placement::status(self.client).await?.moving;
        let state_of = |planned: &ReplicaMove| {
            moving
                .iter()
                .find(|stream| (&stream.account, &stream.stream) == (&planned.account, &planned.stream))
        };
        for finished in active.extract_if(.., |planned| state_of(planned).is_none()) {
            progress.note(&format!("moved {}", report::one_move(finished)));
            self.moved.push(finished.clone());
        }
        for planned in active.iter() {
            if let Some(server) = state_of(planned).and_then(|stream| stream.offline.first()) {
                anyhow::bail!("server {} is offline: {}", server.escape_debug(), report::one_move(planned));
            }
        }
        while let Some(&next) = waiting.front().filter(|_| active.len() < self.concurrency) {
            // A stream makes one move at a time, and later moves may count on this one's space.
            if active.iter().any(|other| (&other.account, &other.stream) == (&next.account, &next.stream)) {
                break;
            }
            match placement::start(self.client, next).await {
                Ok(()) => active.push(next),
                Err(error) => self.skip(next, error, progress)?,
            }
            waiting.pop_front();
        }
        progress.set_detail(active.first().map(|planned| report::one_move(planned)).unwrap_or_default());
        Ok(())
    }

    /// Records a refusal. Any other error is returned, because the move may have started.
    fn skip(
        &mut self,
        planned: &ReplicaMove,
        error: anyhow::Error,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let refusal = api_error::of(&error).filter(|error| error.err_code != code::NOT_AVAILABLE);
        let Some(reason) = refusal.map(|refusal| refusal.description.clone()) else { return Err(error) };
        progress.note(&format!("skipped {}: {}", report::one_move(planned), reason.escape_debug()));
        self.skipped.push(Skipped { planned: planned.clone(), reason });
        Ok(())
    }
}
