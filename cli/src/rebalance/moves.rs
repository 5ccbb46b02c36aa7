//! Carries out planned moves, a bounded number at a time.

use std::collections::{BTreeSet, VecDeque};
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
        while active.len() < self.concurrency
            && let Some(at) = next_ready(waiting, active)
        {
            let next = waiting[at];
            match placement::start(self.client, next).await {
                Ok(()) => active.push(next),
                Err(error) => self.skip(next, error, progress)?,
            }
            waiting.remove(at);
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

/// The position of the first move that may start. A stream makes its moves one at a time and in order, and a move may
/// count on the space that an earlier one frees on its target.
fn next_ready(waiting: &VecDeque<&ReplicaMove>, active: &[&ReplicaMove]) -> Option<usize> {
    let mut busy: BTreeSet<_> = active.iter().map(|other| (&other.account, &other.stream)).collect();
    let mut sources = BTreeSet::new();
    waiting.iter().position(|next| {
        let is_ready = busy.insert((&next.account, &next.stream)) && !sources.contains(&next.to);
        sources.insert(&next.from);
        is_ready
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_overtakes_only_those_that_it_does_not_depend_on() {
        let plan =
            [["A", "n1", "n4"], ["A", "n2", "n5"], ["B", "n3", "n2"], ["B", "n1", "n4"], ["C", "n2", "n5"]];
        let plan = plan.map(|names| {
            let [stream, from, to] = names.map(str::to_owned);
            ReplicaMove { account: "$G".to_owned(), stream, from, to, bytes: 1 }
        });

        assert_eq!(next_ready(&plan[1..].iter().collect(), &[]), Some(0));
        assert_eq!(next_ready(&plan[1..].iter().collect(), &[&plan[0]]), Some(3));
        assert_eq!(next_ready(&plan[1..4].iter().collect(), &[&plan[0]]), None);
    }
}
