//! `levee site switchover`: moves the origins of streams to this site without losing a message.
//!
//! The selected streams move as one unit, or not at all. Writes stop only between the fence and the promotion, so the standbys
//! catch up and everything is checked before the first fence. See broker/design/failover.md.

mod phases;
mod plan;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use futures::future::join_all;
use levee_failover::copies::{has_moved, is_standby_of};
use levee_failover::switchover::swapped;
use levee_protocol::api::site::{ConflictKind, Role};

use self::plan::{Plan, Stage};
use crate::site::accounts::Accounts;
use crate::site::api::{Snapshot, is_refusal};
use crate::site::clients::moves::{self, Candidate, Moves};
use crate::site::report::{ALL_STREAMS, Outcome, Report, Row};
use crate::site::{Options, accounts, catch_up, exclusions, loss, protect, resources};
use crate::{progress, table};

#[derive(Debug, clap::Args)]
pub(crate) struct Switchover {
    /// With --stream, move the clients too: the other site sends the account's NATS, Kafka and MQTT clients away, and turns new ones away.
    #[arg(long, overrides_with = "keep_clients")]
    move_clients: bool,
    /// Move the selected streams even if they exchange messages with streams that stay. Those messages may be lost.
    #[arg(long)]
    allow_split: bool,
    #[command(flatten)]
    options: Options,
}

impl Switchover {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (Accounts { snapshots: sites, without_jetstream, .. }, mut report) =
            self.options.connect().await?;
        let (options, from) = (&self.options, self.options.from.as_str());
        let site = sites[0].name();
        sites[0].check_remote(from)?;
        let plans = self.plan(&sites, &mut report).await?;
        let clients = self.plan_clients(&plans, &without_jetstream).await?;
        report.notes.extend(clients.warnings.iter().cloned());
        let count_of = |plan: &Plan<'_>| {
            plan.here
                .count_streams(plan.streams.standbys.keys().chain(&plan.streams.promoted).map(String::as_str))
        };
        let count: usize = plans.iter().map(count_of).sum();
        if count == 0 {
            let is_done = report.has(Outcome::Unchanged) || report.has(Outcome::Failed);
            ensure!(
                is_done || clients.are_turned_away(),
                "site {site} has no standbys of {from} in {}; run this command in the site that is to take over",
                accounts::scope(options.all_accounts)
            );
            if !report.has(Outcome::Failed) {
                clients.without_streams(&mut report, options).await?;
            }
            return report.finish(options);
        }

        let checked = self.check(&plans, if options.dry_run { Stage::DryRun } else { Stage::Start }).await?;
        if report.has(Outcome::Failed) || checked.has(Outcome::Failed) {
            return self.refuse(&plans, report, checked);
        }
        let question = format!("Move {} from {from} to {site}?", table::count(count as u64, "stream"));
        if options.dry_run {
            options.confirm(&(describe(&plans, &[], from) + &clients.describe()), &question)?;
            report.append(checked);
            report.streams.extend(rows(&plans, Outcome::Planned, &swapped(site, from)));
            return report.finish(options);
        }
        options.confirm(&(describe(&plans, &checked.notes, from) + &clients.describe()), &question)?;
        if checked.has_conflict(ConflictKind::LocalConsumer) {
            let question = format!("Let later failovers take the standbys' own consumers away from {site}?");
            progress::confirm(&question, options.yes)?;
        }

        let mut checked = self.catch_up(&plans).await;
        if !checked.has(Outcome::Failed) {
            checked = self.check(&plans, Stage::BeforeFence).await?;
        }
        if checked.has(Outcome::Failed) {
            return self.refuse(&plans, report, checked);
        }
        report.append(checked);
        let remedy = if clients.is_empty() {
            if_fenced(options, true)
        } else {
            format!("{}.\n{}", moves::UNFINISHED, if_fenced(options, true))
        };
        let moved = tokio::select! {
            moved = phases::run(&plans, &clients, &mut report, options) => moved,
            Ok(()) = tokio::signal::ctrl_c() => bail!("interrupted. {remedy}"),
        };
        report.note_divergence(from);
        if report.has(Outcome::Done) {
            for plan @ Plan { here, there, .. } in
                plans.iter().filter(|plan| !plan.streams.standbys.is_empty())
            {
                let copied = resources::check(&there.api, site).await.of_streams(|stream| plan.moves(stream));
                report.note(
                    here.account(),
                    copied.notes().into_iter().map(|note| format!("In {from}: {note}")),
                );
            }
            for plan in plans.iter().filter(|_| options.selects_all()) {
                report.note(plan.here.account(), protect_later_streams(plan).await);
            }
            if clients.is_empty() {
                report.notes.push(format!("Point the clients at {site}."));
            }
        }
        // The report is printed even if the clients could not be moved.
        let reported = report.finish(options);
        moved.and(reported)
    }

    async fn plan_clients<'a>(
        &'a self,
        plans: &[Plan<'a>],
        without_jetstream: &'a [Snapshot],
    ) -> Result<Moves<'a>> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let (mut candidates, mut staying) = (Vec::new(), Vec::new());
        for plan @ Plan { here, there, .. } in plans {
            let is_asked = options.includes_clients() || (self.move_clients && plan.takes_over());
            let excluded = exclusions::of_rule(here, from).unwrap_or_default();
            if !plan.takes_over() && there.own_streams().any(|name| !excluded.contains(name)) {
                let note =
                    format!("The clients stay in {from}, because none of their streams has a standby here.");
                staying.extend(is_asked.then(|| accounts::note(here.account(), &note)));
            } else if plan.takes_over() || options.selects_all() {
                let left_behind = moves::left_behind(there, from, here.name(), |name| plan.moves(name));
                candidates.push(Candidate { here, is_asked, takes_over: plan.takes_over(), left_behind });
            }
        }
        let candidate = |here| Candidate {
            here,
            is_asked: options.includes_clients(),
            takes_over: false,
            left_behind: None,
        };
        candidates.extend(without_jetstream.iter().map(candidate));
        let mut moves = Moves::new(candidates, options).await?;
        moves.warnings.extend(staying);
        Ok(moves)
    }

    async fn plan<'a>(&self, sites: &'a [Snapshot], report: &mut Report) -> Result<Vec<Plan<'a>>> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let plan = async |here: &'a Snapshot| Plan::new(here, here.of_remote(from).await?, options).await;
        let results = futures::stream::iter(sites).map(plan).buffered(accounts::CONCURRENCY);
        let mut plans = Vec::new();
        for (here, result) in sites.iter().zip(results.collect::<Vec<_>>().await) {
            let is_involved =
                || here.streams.values().any(|stream| is_standby_of(stream, from) || has_moved(stream));
            match result {
                Ok((plan, rows)) => {
                    report.absorb(here.account(), Ok(rows))?;
                    plans.push(plan);
                }
                // The other site does not list the account.
                Err(error) if options.all_accounts && is_refusal(&error) && !is_involved() => {
                    let row = Row::new(ALL_STREAMS, Outcome::Skipped, format!("{error:#}"));
                    report.streams.push(row.in_account(here.account()));
                }
                Err(error) => {
                    let advice = format!(
                        "nothing was changed: a switchover needs both sites (if {from} is lost, use `levee site promote`)"
                    );
                    return Err(error.context(accounts::note(here.account(), &advice)));
                }
            }
        }
        Ok(plans)
    }

    async fn check(&self, plans: &[Plan<'_>], stage: Stage) -> Result<Report> {
        let results =
            futures::stream::iter(plans).map(|plan| plan.check(stage, self.allow_split, &self.options));
        let mut report = Report::new("", &self.options);
        for (plan, result) in
            plans.iter().zip(results.buffered(accounts::CONCURRENCY).collect::<Vec<_>>().await)
        {
            report.absorb(plan.here.account(), result).context("this command has fenced nothing")?;
        }
        Ok(report)
    }

    /// The report has the standbys that did not catch up.
    async fn catch_up(&self, plans: &[Plan<'_>]) -> Report {
        let wait = async |plan: &Plan<'_>| {
            let rows =
                plan.streams.standbys.keys().map(|name| Row::new(name, Outcome::Done, "not moved")).collect();
            let rows = catch_up::wait_for_all(&plan.here.api, rows, &plan.there, &self.options).await;
            let failed = rows.into_iter().filter(|row| row.result == Outcome::Failed);
            failed.map(|row| row.in_account(plan.here.account())).collect::<Vec<_>>()
        };
        let mut report = Report::new("", &self.options);
        report.streams.extend(join_all(plans.iter().map(wait)).await.into_iter().flatten());
        report
    }

    /// Ends the command before the first fence.
    fn refuse(&self, plans: &[Plan<'_>], mut report: Report, checked: Report) -> Result<()> {
        let from = self.options.from.as_str();
        let have_moved =
            report.has(Outcome::Unchanged) || plans.iter().any(|plan| !plan.streams.promoted.is_empty());
        let failed: BTreeSet<(String, String)> = checked.streams.iter().map(Row::key).collect();
        report.streams.extend(rows(plans, Outcome::Skipped, "not moved, because the streams move together"));
        report.streams.retain(|row| !failed.contains(&row.key()));
        report.append(checked);
        let fenced = |plan: &Plan<'_>| {
            plan.streams
                .standbys
                .keys()
                .any(|name| plan.there.streams.get(name).is_some_and(|origin| origin.role == Role::Fenced))
        };
        report.notes.push(if plans.iter().any(fenced) {
            format!(
                "Nothing was changed, but an earlier run has fenced streams. {}",
                if_fenced(&self.options, have_moved)
            )
        } else {
            format!("Nothing was changed, and nothing was fenced in {from}.")
        });
        report.finish(&self.options)
    }
}

/// Reverses the rule of `protect --all`, unless this site has streams of its own. Those may be meant to stay here, and a
/// switchover back would move them.
async fn protect_later_streams(Plan { here, there, .. }: &Plan<'_>) -> Option<String> {
    if !protect::has_rule(here, there.name()) || protect::has_rule(there, here.name()) {
        return None;
    }
    let excluded = match exclusions::of_rule(here, there.name()) {
        Ok(excluded) => excluded,
        Err(record) => {
            return Some(format!(
                "{} In {}, {record}.",
                protect::missing_rule(there.name(), here.name()),
                here.name()
            ));
        }
    };
    Some(if here.own_streams().all(|name| there.streams.contains_key(name) || excluded.contains(name)) {
        protect::reverse_rule(there, here).await
    } else {
        protect::missing_rule(there.name(), here.name())
    })
}

/// The same row for each stream of the plans.
fn rows(plans: &[Plan<'_>], outcome: Outcome, detail: &str) -> Vec<Row> {
    let mut rows = Vec::new();
    for Plan { here, streams, .. } in plans {
        for name in streams.standbys.keys().chain(&streams.promoted) {
            rows.push(
                Row::new(name, outcome, detail).with_state(&here.streams[name]).in_account(here.account()),
            );
        }
    }
    rows
}

fn describe(plans: &[Plan<'_>], warnings: &[String], from: &str) -> String {
    let mut rows = Vec::new();
    for Plan { here, streams, .. } in plans {
        for name in streams.standbys.keys().chain(&streams.promoted) {
            let local = &here.streams[name];
            let (lag, note) = if streams.standbys.contains_key(name) {
                (
                    loss::lag(local, local.origins.first()),
                    if local.seeding { "rejoining".to_owned() } else { String::new() },
                )
            } else {
                (table::NONE.to_owned(), format!("promoted already; {from} has yet to rejoin"))
            };
            rows.push([
                here.account().to_owned(),
                name.clone(),
                local.last_seq.to_string(),
                local.consumers.to_string(),
                lag,
                note,
            ]);
        }
    }
    let table = table::render(["ACCOUNT", "STREAM", "LAST SEQ", "CONSUMERS", "LAG", "NOTE"], rows);
    let warnings: String = warnings.iter().map(|line| table::printable(line) + "\n").collect();
    format!(
        "{table}\n{warnings}Once the standbys have caught up, {from} will refuse writes to these streams.\n"
    )
}

/// `may_have_moved` says whether any stream may have been promoted. A promotion in the other site would then give it two origins.
fn if_fenced(options: &Options, may_have_moved: bool) -> String {
    let (from, promote) = (&options.from, options.suggest("promote"));
    let other_way = if may_have_moved {
        format!("or, if {from} is not reachable, run here: {promote}")
    } else {
        format!("or cancel the switchover in {from} with: {promote}")
    };
    format!(
        "A stream that is fenced in {from} and not promoted here accepts no writes. Run this command again, {other_way}"
    )
}
