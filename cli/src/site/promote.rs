//! `levee site promote`: makes the standbys here writable, without the help of their origins.
//!
//! This is an emergency, so a stream that can not be promoted stops no other, and nothing waits for the other site.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::StreamExt as _;
use levee_client::BelowFloor;
use levee_failover::copies::is_standby_of;
use levee_failover::loss::{AcknowledgedLoss, torn_transactions};
use levee_failover::promote::{Included, follows};
use levee_failover::topology::Rank;
use levee_protocol::api::call;
use levee_protocol::api::site::{ConflictKind, PromoteRequest, Promoted, Replication, Role, SetAside};
use levee_protocol::graph::waves;
use levee_runtime::clock::Clock;

use crate::site::accounts::Accounts;
use crate::site::api::Snapshot;
use crate::site::check::{self, Findings};
use crate::site::clients::moves::{self, Candidate, Moves};
use crate::site::report::{Outcome, Report, Row};
use crate::site::{Options, accounts, loss, partitions, resources, topology};
use crate::{progress, table};

const SET_ASIDE_WAIT: Duration = Duration::from_secs(5);
const SET_ASIDE_POLL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct Promote {
    /// With --stream, move the clients too: the other site sends the account's NATS, Kafka and MQTT clients away, and turns new ones away,
    /// once it is reachable.
    #[arg(long, overrides_with = "keep_clients")]
    move_clients: bool,
    /// Also promote the standbys of streams that were deleted or created again in the other site.
    #[arg(long)]
    include_deleted: bool,
    /// Also promote standbys that are still rejoining, and have only a part of their messages.
    #[arg(long)]
    include_seeding: bool,
    /// Skip the sequences that the other site may have used, so that running clients miss no new message. This is the default.
    #[arg(long)]
    leave_gap: bool,
    /// Use those sequences again, except in buckets. Restart the clients afterwards.
    #[arg(long, conflicts_with = "leave_gap")]
    no_gap: bool,
    #[command(flatten)]
    options: Options,
}

/// The promotions in one account.
struct Plan<'a> {
    here: &'a Snapshot,
    standbys: Vec<Standby<'a>>,
    findings: Findings,
    /// See [`moves::left_behind`].
    left_behind: Option<String>,
    /// The streams that are not promoted, and warnings.
    report: Report,
}

struct Standby<'a> {
    here: &'a Snapshot,
    state: &'a Replication,
    rank: Rank,
    loss: AcknowledgedLoss,
    /// The consumers that will not continue.
    parked: Option<String>,
}

impl Promote {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (Accounts { snapshots: sites, without_jetstream, .. }, mut report) =
            self.options.connect().await?;
        let (options, from) = (&self.options, self.options.from.as_str());
        // A site that is lost for good may have been removed from the configuration.
        if !sites.iter().flat_map(|here| here.streams.values()).any(|stream| follows(stream, from)) {
            sites[0].check_remote(from)?;
        }
        let include_deleted = self.include_deleted || self.ask_about_deleted(&sites)?;
        let plans = futures::stream::iter(&sites).map(|here| self.plan(here, include_deleted));
        let plans: Vec<Plan<'_>> = plans.buffered(accounts::CONCURRENCY).collect().await;
        let mut clients = self.plan_clients(&plans, &without_jetstream).await?;
        report.notes.extend(clients.warnings.iter().cloned());
        // The accounts that have nothing to promote follow the others.
        let mut idle =
            accounts_where(&plans, |plan| plan.standbys.is_empty() && !plan.report.has(Outcome::Failed));
        idle.extend(without_jetstream.iter().map(Snapshot::account));
        // The accounts that this site has, also after a switchover that was interrupted before its first fence.
        let mut arrived = accounts_where(&plans, |plan| {
            plan.standbys.is_empty()
                && !plan.report.has(Outcome::Failed)
                && plan.here.streams.values().any(|stream| stream.role == Role::Origin)
        });
        // A stream that an interrupted run has promoted counts like one of this run, even if others fail.
        let promoted_earlier = accounts_where(&plans, |plan| plan.report.has(Outcome::Unchanged));
        arrived.extend(promoted_earlier.iter().copied().filter(|account| clients.is_under_way(account)));
        let (site, text) = (sites[0].name(), describe(&plans, from) + &clients.describe());
        let (mut standbys, mut count) = (Vec::new(), 0);
        for plan in plans {
            count +=
                plan.here.count_streams(plan.standbys.iter().map(|standby| standby.state.stream.as_str()));
            standbys.extend(plan.standbys);
            report.absorb(plan.here.account(), Ok(plan.report))?;
        }
        if standbys.is_empty() {
            let scope = accounts::scope(options.all_accounts);
            ensure!(
                !report.streams.is_empty() || clients.are_turned_away(),
                "site {site} has no standbys of {from} in {scope}; run this command in the site that is to take over"
            );
            if !arrived.is_empty() || !report.has(Outcome::Failed) {
                arrived.extend(idle);
            }
            clients.limit_to(&arrived);
            clients.without_streams(&mut report, options).await?;
            return report.finish(options);
        }

        options.confirm(&text, &format!("Promote {} in {site}?", table::count(count as u64, "stream")))?;
        if !options.dry_run
            && let Err(error) = clients.begin(false).await
        {
            report.notes.push(format!("The clients were not sent away before the promotion: {error:#}"));
        }
        let has = |loss| standbys.iter().any(|standby| standby.loss == loss);
        let is_zero_loss =
            has(AcknowledgedLoss::NoneInZeroLossMode) && !has(AcknowledgedLoss::PossibleInZeroLossMode);
        let (mut promoted, mut set_aside) = (Vec::new(), Vec::new());
        let mut by_account: BTreeMap<&str, Vec<(Replication, bool)>> = BTreeMap::new();
        for wave in waves(standbys, |standby| standby.rank) {
            let results = options.for_each("Promoting", wave, async |standby| {
                let outcome = promote(&standby, options, !self.no_gap).await;
                (standby, outcome)
            });
            for (Standby { here, state, loss, .. }, (row, result)) in results.await {
                let planned = options.dry_run.then(|| (state.clone(), loss.is_lossless()));
                let done = result.as_ref().map(|Promoted { replication, .. }| {
                    let fork = replication.lineage.as_ref().and_then(|lineage| lineage.promotions.last());
                    (replication.clone(), fork.is_some_and(|fork| fork.is_lossless))
                });
                by_account.entry(here.account()).or_default().extend(done.or(planned));
                let late = result.as_ref().and_then(|promoted| promoted.replication.set_aside.clone());
                set_aside.extend(late.map(|late| set_aside_note(here, row.stream.clone(), *late)));
                report.streams.push(row);
                arrived.extend(result.is_some().then(|| here.account()));
                promoted.extend(result);
            }
        }
        if !arrived.is_empty() {
            arrived.extend(idle);
        }
        let has_arrived = |here: &Snapshot| arrived.contains(here.account());
        let moved = if options.dry_run { Ok(()) } else { clients.end(has_arrived, &mut report).await };
        report.notes.extend(futures::future::join_all(set_aside).await);
        for (account, streams) in by_account {
            report.note(account, torn_transactions(&streams, from));
        }
        let is_zero_loss = is_zero_loss && report.streams.iter().all(|row| row.result != Outcome::Failed);
        report.notes.extend(is_zero_loss.then(|| AcknowledgedLoss::zero_loss_note(from)));
        if clients.is_empty() && !promoted.is_empty() {
            report.notes.push(format!("Point the clients at {site}."));
        }
        report.notes.extend(notes(&promoted, options));
        // The report is printed even if the clients could not be moved.
        let reported = report.finish(options);
        moved.and(reported)
    }

    async fn plan_clients<'a>(
        &'a self,
        plans: &[Plan<'a>],
        without_jetstream: &'a [Snapshot],
    ) -> Result<Moves<'a>> {
        let (options, mut candidates) = (&self.options, Vec::new());
        for Plan { here, standbys, left_behind, report, .. } in plans {
            let takes_over = !standbys.is_empty() || report.has(Outcome::Unchanged);
            if takes_over || options.selects_all() {
                let is_asked = options.includes_clients() || (self.move_clients && takes_over);
                candidates.push(Candidate { here, is_asked, takes_over, left_behind: left_behind.clone() });
            }
        }
        let candidate = |here| Candidate {
            here,
            is_asked: options.includes_clients(),
            takes_over: false,
            left_behind: None,
        };
        candidates.extend(without_jetstream.iter().map(candidate));
        Moves::new(candidates, options).await
    }

    /// Whether the operator wants the streams back that were deleted at the origin. Without a terminal, they stay standbys.
    fn ask_about_deleted(&self, sites: &[Snapshot]) -> Result<bool> {
        let options = &self.options;
        let mut rows = Vec::new();
        for here in sites {
            for stream in here.streams.values().filter(|stream| is_standby_of(stream, &options.from)) {
                let reason = stream.origin_loss.map(|loss| loss.describe(&options.from));
                rows.extend(reason.map(|reason| [here.account().to_owned(), stream.stream.clone(), reason]));
            }
        }
        if rows.is_empty()
            || options.is_bare
            || !options.selects_all()
            || options.yes
            || options.dry_run
            || !std::io::stdin().is_terminal()
        {
            return Ok(false);
        }
        let question = format!(
            "Bring back {} with the old messages?",
            table::count(rows.len() as u64, "deleted stream")
        );
        eprintln!("{}", table::render(["ACCOUNT", "STREAM", "NOTE"], rows));
        Ok(progress::ask(&question)?)
    }

    async fn plan<'a>(&'a self, here: &'a Snapshot, include_deleted: bool) -> Plan<'a> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let included = Included { deleted: include_deleted, seeding: self.include_seeding };
        let mut selected = levee_failover::promote::Plan::new(here, from, options.selected(), included);
        if selected.needs_other_site() {
            let refusal = match here.of_remote(from).await {
                Ok(there) => {
                    if !self.no_gap {
                        selected.refuse_overtaken(&there, Clock::system().now().0);
                    }
                    let count = selected.streams.len();
                    selected.refuse_taken_over(&there);
                    // The clients would follow the other fenced streams, away from those that have moved.
                    (options.includes_clients() && selected.streams.len() < count).then(|| {
                        format!(
                            "{from} has taken over other streams; finish with `levee site switchover` there"
                        )
                    })
                }
                // A site that is too old is not lost, and may have taken over.
                Err(error) => error.downcast_ref::<BelowFloor>().map(BelowFloor::to_string),
            };
            if let Some(reason) = refusal {
                selected.refuse(|stream| (stream.role == Role::Fenced).then(|| reason.clone()));
            }
        }
        let names = Vec::from_iter(selected.names());
        // The check of resources waits for a site that has just died, until its link times out.
        let is_urgent = options.yes && !options.dry_run && here.is_connected_to(from);
        let (mut findings, topology, resources) = tokio::join!(
            Findings::of_promotions_or_note(here, from, &names),
            topology::read(here, from, selected.streams_to_read().into_iter()),
            async {
                if is_urgent {
                    resources::Resources::default()
                } else {
                    resources::check(&here.api, from).await
                }
            }
        );
        // A stream without a leader may have one when its turn comes.
        let is_fatal =
            |kind| kind == ConflictKind::Promotion || (options.dry_run && kind == ConflictKind::NotReady);
        selected.refuse(|stream| findings.blockers_where(&stream.stream, is_fatal));

        let mut report = Report::new(here.name(), options);
        report.streams.extend(selected.left_out.iter().map(|stream| Row::left_out(stream, here)));
        let moving = selected.names();
        for conflict in topology
            .misdirected_readers(&moving, here)
            .into_iter()
            .chain(topology.zero_loss_conflicts(&moving))
        {
            findings.add(conflict.warning());
        }
        let cuts = topology.cuts(&moving, |_| true);
        report.note(
            here.account(),
            cuts.iter().map(|cut| format!("Warning: {}, and {} is not promoted.", cut.edge, cut.staying)),
        );
        let left_behind = moves::left_behind(here, from, here.name(), |name| moving.contains(name));
        report.add_findings(here.account(), &findings);
        report.add_resources(
            here.account(),
            resources.of_streams(|stream| partitions::covers(&moving, stream)),
        );
        let ranks = selected.ranks(&topology);
        let standby = |state: &'a Replication| {
            let name = state.stream.as_str();
            let loss = AcknowledgedLoss::of(topology.streams.get(name).unwrap_or(state), here.name());
            let parked = findings.blockers_where(name, |kind| kind == ConflictKind::Consumer);
            Standby { here, state, rank: ranks[name], loss, parked }
        };
        let standbys = selected.streams.into_iter().map(standby).collect();
        Plan { here, standbys, findings, left_behind, report }
    }
}

fn accounts_where<'a>(plans: &[Plan<'a>], is_wanted: impl Fn(&Plan<'a>) -> bool) -> BTreeSet<&'a str> {
    plans.iter().filter(|plan| is_wanted(plan)).map(|plan| plan.here.account()).collect()
}

/// The last known lag and what it means, and all else that the operator should know before confirming.
fn describe(plans: &[Plan<'_>], from: &str) -> String {
    let rows = plans.iter().flat_map(|plan| {
        plan.standbys.iter().map(move |Standby { state, loss: acknowledged, .. }| {
            let fenced = (state.role == Role::Fenced)
                .then(|| format!("fenced: it lacks everything that {from} has stored since then"));
            let conflicts = plan.findings.of(&state.stream).iter().filter(|conflict| !conflict.is_warning);
            let mut notes: Vec<String> = fenced.into_iter().chain(conflicts.map(check::describe)).collect();
            notes.push(acknowledged.label().to_owned());
            notes.extend(loss::late_note(state));
            notes.retain(|note| !note.is_empty());
            let (account, lag) = (plan.here.account().to_owned(), state.origins.first());
            let (last_seq, consumers) = (state.last_seq.to_string(), state.consumers.to_string());
            [
                account,
                state.stream.clone(),
                last_seq,
                consumers,
                table::lag(lag),
                table::last_contact(lag),
                notes.join("; "),
            ]
        })
    });
    let header = ["ACCOUNT", "STREAM", "LAST SEQ", "CONSUMERS", "LAST KNOWN LAG", "LAST CONTACT", "NOTE"];
    let mut text = table::render(header, rows) + "\n";
    let standbys = || plans.iter().flat_map(|plan| &plan.standbys);
    if standbys().any(|standby| standby.loss != AcknowledgedLoss::None) {
        text += &format!(
            "The lag is a lower bound: whatever {from} stored after sending the last update that arrived will be missing too.\n"
        );
    }
    let is_connected = |standby: &Standby<'_>| {
        standby.here.is_connected_to(from)
            && standby.state.origins.first().is_some_and(|origin| origin.connected)
    };
    if standbys().any(is_connected) {
        text += &format!(
            "The link to {from} is still up. If {from} works, `levee site switchover` loses nothing.\n"
        );
    }
    for Plan { here, report, .. } in plans {
        let left_out = report.streams.iter().filter(|row| row.result != Outcome::Unchanged);
        let left_out = left_out.map(|row| {
            accounts::note(here.account(), &format!("{} is left out: {}.", row.stream, row.detail))
        });
        text.extend(left_out.chain(report.notes.iter().cloned()).map(|line| table::printable(&line) + "\n"));
    }
    text
}

async fn promote(standby: &Standby<'_>, options: &Options, leaves_gap: bool) -> (Row, Option<Promoted>) {
    let (here, name) = (standby.here, &standby.state.stream);
    let (mut row, promoted) = if options.dry_run {
        (Row::new(name, Outcome::Planned, "would accept writes").with_state(standby.state), None)
    } else {
        let request = PromoteRequest { from: options.from.clone(), planned: false };
        let promotion = if leaves_gap { call::site_promote_with_gap } else { call::site_promote };
        match here.api.call(promotion(name, &request)).await {
            Ok(promoted) => {
                let was_zero_loss = standby.loss == AcknowledgedLoss::NoneInZeroLossMode;
                let mode = if promoted.left_zero_loss_mode || was_zero_loss {
                    "; zero-loss mode is off"
                } else {
                    ""
                };
                let row = Row::new(name, Outcome::Done, format!("accepts writes{mode}"));
                (row.with_state(&promoted.replication), Some(promoted))
            }
            Err(error) => (Row::failed(name, &error), None),
        }
    };
    if standby.loss == AcknowledgedLoss::PossibleInZeroLossMode && row.result != Outcome::Failed {
        row.detail = format!("{}; {}", row.detail, standby.loss.label());
    }
    if let Some(parked) = &standby.parked {
        row = row.failed_because(parked);
    }
    row.is_lag_lower_bound = Some(!standby.state.is_drained);
    (row.lag, row.acknowledged_loss) = (standby.state.origins.first().cloned(), Some(standby.loss));
    (row.in_account(here.account()), promoted)
}

/// Waits a moment for the copy of what a promotion has set aside, and says how far that has got.
async fn set_aside_note(here: &Snapshot, name: String, mut late: SetAside) -> String {
    let wait = async {
        while !late.is_stored && late.error.is_empty() {
            tokio::time::sleep(SET_ASIDE_POLL).await;
            let Ok(Replication { set_aside: Some(now), .. }) = here.api.info(&name).await else { return };
            late = *now;
        }
    };
    // The stream accepts writes already, and its leader goes on copying.
    let _ = tokio::time::timeout(SET_ASIDE_WAIT, wait).await;
    accounts::note(
        here.account(),
        &format!("{name} is at its last complete state: {}.", loss::set_aside_note(&late)),
    )
}

fn notes(promoted: &[Promoted], options: &Options) -> Vec<String> {
    if promoted.is_empty() {
        return Vec::new();
    }
    let from = &options.from;
    let mut notes = Vec::new();
    if promoted.iter().any(|promoted| !promoted.replication.unfenced_site.is_empty()) {
        notes.push(format!(
            "If {from} is running, it may accept writes until a link to it is up and fences it."
        ));
    }
    notes.push(format!("When {from} is back, run there: {}", options.suggest("rejoin")));
    if promoted.iter().any(|promoted| promoted.left_zero_loss_mode) {
        notes.push("That also turns zero-loss mode on again.".to_owned());
    }
    notes
}
