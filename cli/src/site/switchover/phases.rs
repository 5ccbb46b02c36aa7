//! Carries out the steps that [`Progress`] names, and reports how each stream has ended.

use std::collections::BTreeMap;

use anyhow::Result;
use levee_failover::copies::has_reached;
use levee_failover::switchover::{Account, Failure, Member, Phase, Progress, State, Step, Wave, swapped};
use levee_protocol::api::call;
use levee_protocol::api::site::{Rejoined, Replication};

use crate::site::api::is_refusal;
use crate::site::clients::moves::{Moves, UNFINISHED};
use crate::site::report::{Outcome, Report, Row};
use crate::site::switchover::if_fenced;
use crate::site::switchover::plan::Plan;
use crate::site::{Options, catch_up};

/// Adds a row for each stream of the plans. Fails if the clients could not be moved.
pub(super) async fn run(
    plans: &[Plan<'_>],
    clients: &Moves<'_>,
    report: &mut Report,
    options: &Options,
) -> Result<()> {
    let accounts: Vec<Account<'_>> = plans
        .iter()
        .map(|plan| Account { here: plan.here, there: &plan.there, plan: &plan.streams })
        .collect();
    let (mut progress, mut rejoins) = (Progress::new(&accounts), BTreeMap::new());
    if let Err(error) = clients.begin(true).await {
        end_move(clients, &progress, report).await?;
        return Err(error.context("this command has fenced nothing"));
    }
    let mut moved = None;
    while let Some(Wave { phase, steps }) = progress.next_wave() {
        // The streams accept writes now, and the clients need not wait for their standbys.
        if phase == Phase::Rejoin && moved.is_none() {
            moved = Some(end_move(clients, &progress, report).await);
        }
        let take_step = async |(at, step): (usize, Step)| {
            let member = &progress.members()[at];
            (at, take(&plans[member.account], member.name, step).await)
        };
        let results = options.for_each(label(phase), steps, take_step).await;
        for (at, result) in results {
            let result = result.map(|(state, rejoined)| {
                rejoins.extend(rejoined.map(|rejoined| (at, rejoined)));
                state
            });
            let failure = |error| Failure { is_refusal: is_refusal(&error), reason: format!("{error:#}") };
            progress.record(at, result.map_err(failure));
        }
    }
    if progress.members().iter().any(Member::is_stuck) {
        let may_have_moved = progress.is_irrevocable() || report.has(Outcome::Unchanged);
        report.notes.push(if_fenced(options, may_have_moved));
    } else if !progress.is_irrevocable() {
        report
            .notes
            .push(format!("The switchover was canceled: {} accepts writes, as before.", options.from));
    }
    for (at, member) in progress.members().iter().enumerate() {
        let plan = &plans[member.account];
        let rows = rows(plan, member, rejoins.get(&at));
        report.streams.extend(rows.into_iter().map(|row| row.in_account(plan.here.account())));
    }
    match moved {
        Some(moved) => moved,
        None => end_move(clients, &progress, report).await,
    }
}

/// Gives the clients the site that has the streams. One that is stuck does not keep them from the others.
async fn end_move(clients: &Moves<'_>, progress: &Progress<'_>, report: &mut Report) -> Result<()> {
    if !clients.is_empty() && progress.members().iter().all(Member::is_stuck) {
        report.notes.push(format!("{UNFINISHED}."));
        return Ok(());
    }
    clients.end(|_| progress.is_irrevocable(), report).await
}

const fn label(phase: Phase) -> &'static str {
    match phase {
        Phase::Prepare => "Preparing",
        Phase::Fence => "Fencing",
        Phase::Drain => "Draining",
        Phase::Promote => "Promoting",
        Phase::CallOff => "Calling off",
        Phase::Rejoin => "Rejoining",
    }
}

async fn take(plan: &Plan<'_>, name: &str, step: Step) -> Result<(Replication, Option<Rejoined>)> {
    let (here, there) = (&plan.here.api, &plan.there.api);
    let state = match step {
        Step::ReadStandby => here.info(name).await?,
        Step::Fence(request) => there.call(call::site_fence(name, &request)).await?,
        Step::AwaitDrained => {
            let drained = catch_up::poll(here, name, |state| state.is_drained).await?;
            plan.pair(name).require_equal().await?;
            drained
        }
        Step::Promote(request) => here.call(call::site_promote(name, &request)).await?.replication,
        Step::CallOff(request) => there.call(call::site_promote(name, &request)).await?.replication,
        Step::Rejoin { target, request, promoted } => {
            let rejoined = there.call(call::site_rejoin(&target, &request)).await?;
            let state = catch_up::poll(there, name, |state| has_reached(state, &promoted)).await?;
            return Ok((state, Some(rejoined)));
        }
    };
    Ok((state, None))
}

/// Says what state a stream is in. The first partition of a stream also gives a row for each other one that had diverged.
fn rows(plan: &Plan<'_>, member: &Member<'_>, rejoined: Option<&Rejoined>) -> Vec<Row> {
    let (name, site, from) = (member.name, plan.here.name(), plan.there.name());
    let stopped = |detail: String| {
        Row::new(name, if member.is_stuck() { Outcome::Failed } else { Outcome::Skipped }, detail)
    };
    let row = match (&member.state, rejoined) {
        (State::Promoted(promoted), Some(rejoined)) => {
            let done = |name: &str, rejoined: &Rejoined| {
                Row::new(name, Outcome::Done, swapped(site, from)).with_divergence(rejoined)
            };
            let own = done(name, rejoined.partitions.get(name).unwrap_or(rejoined)).with_state(promoted);
            let others =
                rejoined.partitions.iter().filter(|(other, one)| *other != name && one.diverged_messages > 0);
            return others.map(|(other, one)| done(other, one)).chain([own]).collect();
        }
        (State::Promoted(promoted), None) => {
            Row::new(name, Outcome::Done, "accepts writes here").with_state(promoted)
        }
        (State::Waiting | State::Ready(_), _) => stopped(format!("not moved, and not fenced in {from}")),
        (State::CalledOff, _) => stopped(format!("not moved; {from} accepts writes again")),
        (State::MaybeFenced, _) => stopped(format!("not promoted here, and possibly fenced in {from}")),
        (State::Fenced, _) => stopped(format!("fenced in {from} and not promoted here")),
        (State::MaybePromoted, _) => stopped(format!("fenced in {from} and possibly promoted here")),
    };
    vec![member.failure.as_deref().into_iter().fold(row, Row::failed_because)]
}
