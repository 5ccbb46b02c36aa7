//! `levee site switchover`: moves the origins of streams to this site without losing a message.
//!
//! Writes stop only between the fence and the promotion, so the standbys catch up before the fence.

use anyhow::{Context as _, Result, bail, ensure};
use levee_protocol::api::site::{
    FenceRequest, PromoteRequest, Promoted, RejoinRequest, Rejoined, Replication, Role,
};

use crate::site::api::Snapshot;
use crate::site::report::{Outcome, Report, Row};
use crate::site::{Options, catch_up, is_same_stream};
use crate::table;

/// What is left to do for a stream.
#[derive(Clone, Debug, Eq, PartialEq)]
enum Step {
    /// Fence, drain, promote and rejoin.
    Everything,
    /// It was promoted here, and the old origin has yet to rejoin.
    Rejoin,
    Nothing,
    NotApplicable(String),
    Impossible(String),
}

pub(super) async fn run(options: &Options) -> Result<()> {
    let (here, from) = (Snapshot::connect(&options.connection).await?, options.from.as_str());
    here.check_remote(from)?;
    let there = here.of_remote(from).await.with_context(|| {
        format!(
            "nothing was changed: a switchover needs both sites (if {from} is lost, use `levee site promote`)"
        )
    })?;
    let standbys = here.streams.values().filter(|stream| stream.role == Role::Standby && stream.site == from);
    // Not the standbys of streams that have always been here.
    let origins = there.streams.values().filter(|stream| stream.role != Role::Standby || stream.epoch > 1);

    let mut report = Report::new(here.name(), options);
    let mut work = Vec::new();
    for name in options.select(standbys.chain(origins)) {
        let (local, remote) = (here.streams.get(name), there.streams.get(name));
        match (step(local, remote, here.name(), from), local) {
            (Step::NotApplicable(reason), _) => {
                report.streams.push(Row::not_applicable(name, reason, options))
            }
            (Step::Impossible(reason), _) => report.streams.push(Row::new(name, Outcome::Failed, reason)),
            (Step::Nothing, Some(local)) => {
                report
                    .streams
                    .push(Row::new(name, Outcome::Unchanged, swapped(&here, from)).with_state(local));
            }
            (step, local) => work.extend(local.map(|local| (local, step))),
        }
    }
    if work.is_empty() {
        let is_done = report.has(Outcome::Unchanged) || report.has(Outcome::Failed);
        ensure!(is_done, "site {} has no standbys of {from} in this account", here.name());
        return report.finish(options);
    }

    let question =
        format!("Move {} from {from} to {}?", table::count(work.len() as u64, "stream"), here.name());
    options.confirm(&plan(&work, from), &question)?;
    if options.dry_run {
        let planned = |(local, _): &(&Replication, Step)| {
            Row::new(&local.stream, Outcome::Planned, swapped(&here, from)).with_state(local)
        };
        report.streams.extend(work.iter().map(planned));
        return report.finish(options);
    }
    tokio::select! {
        rows = switch_all(&here, &there, work, options) => report.streams.extend(rows),
        Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted. {}", if_fenced(&here, from)),
    }
    report.note_divergence(from);
    if report.has(Outcome::Done) {
        report.notes.push(format!("Point the clients at {}.", here.name()));
    }
    if report.has(Outcome::Failed) {
        report.notes.push(if_fenced(&here, from));
    }
    report.finish(options)
}

fn step(local: Option<&Replication>, remote: Option<&Replication>, site: &str, from: &str) -> Step {
    let Some(remote) = remote else { return Step::Impossible(format!("{from} has no such stream")) };
    let unprotected = || Step::NotApplicable(format!("it has no standby here, and stays in {from}"));
    let Some(local) = local else { return unprotected() };
    if let Some(silent) = [local, remote].into_iter().find(|stream| !stream.error.is_empty()) {
        return Step::Impossible(silent.error.clone());
    }
    match (local.role, remote.role) {
        (Role::Standby, _) if local.site != from => unprotected(),
        (Role::Standby, Role::Fenced) if remote.site != site => {
            Step::Impossible(format!("{from} has yielded it to {}", remote.site))
        }
        (Role::Standby, Role::Standby) => Step::Impossible(format!("it is a standby in {from} too")),
        (Role::Standby, _) => Step::Everything,
        _ if !is_same_stream(local, remote) => unprotected(),
        (Role::Fenced, _) => {
            Step::Impossible(format!("it is fenced here; run `levee site rejoin --from {}`", local.site))
        }
        (_, Role::Standby) => Step::Nothing,
        _ if local.epoch > remote.epoch || remote.role == Role::Fenced => Step::Rejoin,
        _ => Step::Impossible(format!("both sites accept writes; run `levee site rejoin --from {from}`")),
    }
}

fn plan(work: &[(&Replication, Step)], from: &str) -> String {
    let rows = work.iter().map(|(local, step)| {
        let (lag, note) = match step {
            Step::Rejoin => (table::NONE.to_owned(), format!("promoted already; {from} has yet to rejoin")),
            _ => (table::lag(local.origins.first()), String::new()),
        };
        [local.stream.clone(), local.last_seq.to_string(), local.consumers.to_string(), lag, note]
    });
    let table = table::render(["STREAM", "LAST SEQ", "CONSUMERS", "LAG", "NOTE"], rows);
    format!("{table}\nOnce the standbys have caught up, {from} will refuse writes to these streams.\n")
}

async fn switch_all(
    here: &Snapshot,
    there: &Snapshot,
    work: Vec<(&Replication, Step)>,
    options: &Options,
) -> Vec<Row> {
    let (standbys, promoted): (Vec<_>, Vec<_>) =
        work.into_iter().partition(|(_, step)| *step == Step::Everything);
    let rows = standbys.iter().map(|(local, _)| Row::new(&local.stream, Outcome::Done, "not switched over"));
    let caught_up = catch_up::wait_for_all(&here.api, rows.collect(), there, options).await;
    let (mut rows, ready): (Vec<Row>, Vec<Row>) =
        caught_up.into_iter().partition(|row| row.result == Outcome::Failed);

    let ready = ready.into_iter().map(|row| (row.stream, Step::Everything));
    let work = ready.chain(promoted.into_iter().map(|(local, step)| (local.stream.clone(), step))).collect();
    let switch = async |(name, step): (String, Step)| {
        let promoted = if step == Step::Everything {
            take_over(here, there, &name).await
        } else {
            here.api.info(&name).await
        };
        match promoted {
            Ok(state) => rejoin_old_origin(here, there, &state).await,
            Err(error) => Row::failed(&name, &error),
        }
    };
    rows.extend(options.for_each("Switching over", work, switch).await);
    rows
}

/// Fences the origin, waits for its last messages, and promotes the standby.
async fn take_over(here: &Snapshot, there: &Snapshot, name: &str) -> Result<Replication> {
    let (site, from) = (here.name(), there.name());
    let standby = here.api.info(name).await?;
    let identity = standby.lineage.context("the standby has never reached its origin")?.identity;
    let request = FenceRequest { site: site.to_owned(), identity, epoch: standby.epoch, planned: true };
    let origin: Replication =
        there.api.request(&format!("LEVEE.SITE.FENCE.{name}"), &request).await.context("fence the origin")?;
    ensure!(
        origin.role == Role::Fenced && origin.site == site,
        "the stream in {from} is not the origin of this standby"
    );

    let promote = async {
        catch_up::poll(&here.api, name, |state| state.is_drained).await?;
        let request = PromoteRequest { from: from.to_owned(), planned: true };
        here.api.request::<Promoted>(&format!("LEVEE.SITE.PROMOTE.{name}"), &request).await
    };
    Ok(promote.await.with_context(|| format!("fenced in {from} and not promoted here"))?.replication)
}

/// Waits until the old origin follows, because in zero-loss mode publishes fail before that.
async fn rejoin_old_origin(here: &Snapshot, there: &Snapshot, promoted: &Replication) -> Row {
    let (name, from) = (&promoted.stream, there.name());
    let request = RejoinRequest { from: here.name().to_owned(), dry_run: false };
    let rejoined = async {
        let rejoined: Rejoined = there.api.request(&format!("LEVEE.SITE.REJOIN.{name}"), &request).await?;
        catch_up::poll(&there.api, name, |state| catch_up::has_reached(state, promoted)).await?;
        anyhow::Ok(rejoined)
    };
    match rejoined.await.with_context(|| format!("{from} has not rejoined")) {
        Ok(rejoined) => Row::new(name, Outcome::Done, swapped(here, from)).with_divergence(&rejoined),
        Err(error) => Row::new(name, Outcome::Done, "accepts writes here").failed_later(&error),
    }
    .with_state(promoted)
}

fn swapped(here: &Snapshot, from: &str) -> String {
    format!("origin in {}, standby in {from}", here.name())
}

fn if_fenced(here: &Snapshot, from: &str) -> String {
    format!(
        "A stream that is fenced in {from} and not promoted here accepts no writes. Run this command again, or call it off \
         in {from} with: levee site promote --from {} --stream NAME",
        here.name()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::stream;

    fn step_of(local: &Replication, remote: &Replication) -> Step {
        step(Some(local), Some(remote), "west", "east")
    }

    #[test]
    fn an_interrupted_switchover_continues_where_it_stopped() {
        let (standby, promoted) = (stream(Role::Standby, "east", 1, "a"), stream(Role::Origin, "", 2, "a"));
        let fenced = stream(Role::Fenced, "west", 1, "a");

        assert_eq!(step_of(&standby, &stream(Role::Origin, "", 1, "a")), Step::Everything);
        assert_eq!(step_of(&standby, &fenced), Step::Everything);
        assert_eq!(step_of(&promoted, &fenced), Step::Rejoin);
        assert_eq!(step_of(&promoted, &stream(Role::Standby, "west", 2, "a")), Step::Nothing);
    }

    #[test]
    fn an_unrelated_or_newer_stream_in_the_other_site_is_not_demoted() {
        let promoted = stream(Role::Origin, "", 2, "a");

        assert!(matches!(step_of(&promoted, &stream(Role::Origin, "", 1, "b")), Step::NotApplicable(_)));
        assert!(matches!(step_of(&promoted, &stream(Role::Origin, "", 3, "a")), Step::Impossible(_)));
    }
}
