//! `levee site promote`: makes the standbys here writable, without the help of their origins.
//!
//! This is an emergency, so a stream that can not be promoted stops no other, and nothing waits for the other site.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use anyhow::{Result, ensure};
use futures::StreamExt as _;
use levee_protocol::api::call;
use levee_protocol::api::site::{ConflictKind, PromoteRequest, Promoted, Replication, Role};

use crate::site::api::Snapshot;
use crate::site::check::{self, Findings};
use crate::site::graph::{self, Graph};
use crate::site::loss::{self, AcknowledgedLoss};
use crate::site::report::{Outcome, Report, Row};
use crate::site::{Options, accounts, has_moved, is_same_stream, is_standby_of, partitions, resources};
use crate::{progress, table};

#[derive(Debug, clap::Args)]
pub(crate) struct Promote {
    /// With --all, also promote the standbys of streams that were deleted or created again in the other site.
    #[arg(long)]
    include_deleted: bool,
    /// With --all, also promote standbys that are still rejoining, and have only a part of their messages.
    #[arg(long)]
    include_seeding: bool,
    #[command(flatten)]
    options: Options,
}

/// The promotions in one account.
struct Plan<'a> {
    here: &'a Snapshot,
    standbys: Vec<Standby<'a>>,
    findings: Findings,
    /// The streams that are not promoted, and warnings.
    report: Report,
}

struct Standby<'a> {
    here: &'a Snapshot,
    state: &'a Replication,
    depth: usize,
    loss: AcknowledgedLoss,
    /// The consumers that will not continue.
    parked: Option<String>,
}

impl Promote {
    pub(super) async fn run(&self) -> Result<()> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let (sites, mut report) = options.connect().await?;
        // A site that is lost for good may have been removed from the configuration.
        if !sites.iter().flat_map(|here| here.streams.values()).any(|stream| follows(stream, from)) {
            sites[0].check_remote(from)?;
        }
        let include_deleted = self.include_deleted || self.ask_about_deleted(&sites)?;
        let plans = futures::stream::iter(&sites).map(|here| self.plan(here, include_deleted));
        let plans: Vec<Plan<'_>> = plans.buffered(accounts::CONCURRENCY).collect().await;
        let (site, text) = (sites[0].name(), describe(&plans, from));
        let (mut standbys, mut count) = (Vec::new(), 0);
        for plan in plans {
            count +=
                plan.here.count_streams(plan.standbys.iter().map(|standby| standby.state.stream.as_str()));
            standbys.extend(plan.standbys);
            report.absorb(plan.here.account(), Ok(plan.report))?;
        }
        if standbys.is_empty() {
            let scope = accounts::scope(options.all_accounts);
            ensure!(!report.streams.is_empty(), "site {site} has no standbys of {from} in {scope}");
            return report.finish(options);
        }

        options.confirm(&text, &format!("Promote {} in {site}?", table::count(count as u64, "stream")))?;
        let is_zero_loss =
            standbys.iter().any(|standby| standby.loss == AcknowledgedLoss::NoneInZeroLossMode);
        let mut promoted = Vec::new();
        // Downstream first, so that what a stream republishes finds its destination.
        let order =
            |standby: &Standby<'_>| (standby.depth, !standby.here.is_later_partition(&standby.state.stream));
        for wave in graph::waves(standbys, order).into_iter().rev() {
            for (row, result) in
                options.for_each("Promoting", wave, async |standby| promote(&standby, options).await).await
            {
                report.streams.push(row);
                promoted.extend(result);
            }
        }
        report.notes.extend(is_zero_loss.then(|| AcknowledgedLoss::zero_loss_note(from)));
        report.notes.extend(notes(site, &promoted, options));
        report.finish(options)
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

    async fn plan<'a>(&self, here: &'a Snapshot, include_deleted: bool) -> Plan<'a> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let mut report = Report::new(here.name(), options);
        let mut selected = self.select(here, include_deleted, &mut report);
        let taken_over = taken_over(here, from, &selected).await;
        for stream in selected.extract_if(.., |stream| taken_over.contains(&stream.stream)) {
            let reason = format!(
                "{from} has taken it over and accepts writes; run `levee site rejoin --from {from}`, and then a switchover"
            );
            report.streams.push(Row::new(&stream.stream, Outcome::Failed, reason));
        }
        let names: Vec<&str> = selected.iter().map(|stream| stream.stream.as_str()).collect();
        let is_wanted = |stream: &&Replication| {
            follows(stream, from)
                && (stream.origin_loss.is_none() || names.binary_search(&stream.stream.as_str()).is_ok())
        };
        // The check of resources waits for a site that has just died, until its link times out.
        let is_urgent = options.yes && !options.dry_run && here.is_connected_to(from);
        let (findings, graph, resources) = tokio::join!(
            Findings::of_promotions_or_note(here, from, &names),
            Graph::read(&here.api, here.streams.values().filter(is_wanted)),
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
        selected.retain(|stream| {
            let refusal = findings.blockers_where(&stream.stream, is_fatal);
            report
                .streams
                .extend(refusal.as_ref().map(|reason| Row::new(&stream.stream, Outcome::Failed, reason)));
            refusal.is_none()
        });

        hold_partitions(here, &mut selected, &mut report);

        let moving: BTreeSet<&str> = selected.iter().map(|stream| stream.stream.as_str()).collect();
        let cuts = graph.cuts(&moving, |_| true);
        report.note(
            here.account(),
            cuts.iter().map(|cut| format!("Warning: {}, and {} is not promoted.", cut.edge, cut.staying)),
        );
        report.add_findings(here.account(), &findings);
        report.add_resources(
            here.account(),
            resources.of_streams(|stream| partitions::covers(&moving, stream)),
        );
        let depths = graph.depths(&moving);
        let standby = |state: &'a Replication| {
            let name = state.stream.as_str();
            let loss = AcknowledgedLoss::of(graph.streams.get(name).unwrap_or(state), here.name());
            let parked = findings.blockers_where(name, |kind| kind == ConflictKind::Consumer);
            Standby { here, state, depth: depths[name], loss, parked }
        };
        let standbys = selected.into_iter().map(standby).collect();
        Plan { here, standbys, findings, report }
    }

    /// The streams to promote. The other selected ones get their rows.
    fn select<'a>(
        &self,
        here: &'a Snapshot,
        include_deleted: bool,
        report: &mut Report,
    ) -> Vec<&'a Replication> {
        let (options, from) = (&self.options, self.options.from.as_str());
        // A partition that was added since then has never moved itself.
        let was_promoted = |stream: &Replication| {
            let mut partitions = here.partitions(here.whole_name(&stream.stream));
            stream.role == Role::Origin
                && (has_moved(stream) || partitions.any(|one| has_moved(one) || follows(one, from)))
        };
        let mut selected = Vec::new();
        let candidates = here.streams.values().filter(|stream| follows(stream, from) || was_promoted(stream));
        for name in options.select(candidates, &[here]) {
            let failed = |reason: &str| Row::new(name, Outcome::Failed, reason);
            report.streams.push(match here.streams.get(name) {
                Some(stream) if follows(stream, from) => match stream.origin_loss {
                    Some(loss) if options.selects_all() && !include_deleted => {
                        let reason = format!("{}; --stream or --include-deleted promotes it", loss.describe(from));
                        Row::new(name, Outcome::Skipped, reason).with_state(stream)
                    }
                    _ if stream.seeding && options.selects_all() && !self.include_seeding => failed(
                        "it is still rejoining, and has only a part of its messages; --stream or --include-seeding promotes it",
                    ),
                    _ => {
                        selected.push(stream);
                        continue;
                    }
                },
                Some(stream) if was_promoted(stream) => Row::new(name, Outcome::Unchanged, "accepts writes").with_state(stream),
                Some(stream) if !stream.error.is_empty() => failed(&stream.error),
                Some(_) => failed(&format!("it is not a standby of {from}")),
                None => failed("there is no such stream here"),
            });
        }
        selected
    }
}

/// Leaves out the streams of which a partition has failed, because promoting any other would promote that one too.
fn hold_partitions(here: &Snapshot, selected: &mut Vec<&Replication>, report: &mut Report) {
    let failed = report.streams.iter().filter(|row| row.result == Outcome::Failed);
    let held: BTreeSet<&str> = failed.filter_map(|row| here.partition_of(&row.stream)).collect();
    for stream in selected.extract_if(.., |stream| held.contains(stream.partition_of.as_str())) {
        report.streams.push(Row::new(
            &stream.stream,
            Outcome::Skipped,
            "the partitions are promoted together",
        ));
    }
}

/// The fenced streams whose copy in `from` accepts writes. Promoting one would fence that copy and displace its messages. Empty if
/// that site does not respond, because it may be lost.
async fn taken_over(here: &Snapshot, from: &str, selected: &[&Replication]) -> BTreeSet<String> {
    let mut fenced = selected.iter().filter(|stream| stream.role == Role::Fenced).peekable();
    if fenced.peek().is_none() || !here.is_connected_to(from) {
        return BTreeSet::new();
    }
    let Ok(there) = here.of_remote(from).await else { return BTreeSet::new() };
    let is_taken = |stream: &Replication| {
        there
            .streams
            .get(&stream.stream)
            .is_some_and(|other| other.role == Role::Origin && is_same_stream(stream, other))
    };
    fenced.filter(|stream| is_taken(stream)).map(|stream| stream.stream.clone()).collect()
}

fn follows(stream: &Replication, from: &str) -> bool {
    matches!(stream.role, Role::Standby | Role::Fenced) && stream.site == from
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
            notes.retain(|note| !note.is_empty());
            let (account, lag) = (plan.here.account().to_owned(), state.origins.first());
            let (last_seq, consumers) = (state.last_seq.to_string(), state.consumers.to_string());
            [
                account,
                state.stream.clone(),
                last_seq,
                consumers,
                loss::lag(state, lag),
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

async fn promote(standby: &Standby<'_>, options: &Options) -> (Row, Option<Promoted>) {
    let (here, name) = (standby.here, &standby.state.stream);
    let (mut row, promoted) = if options.dry_run {
        (Row::new(name, Outcome::Planned, "would accept writes").with_state(standby.state), None)
    } else {
        let request = PromoteRequest { from: options.from.clone(), planned: false };
        match here.api.call(call::site_promote(name, &request)).await {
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
    if let Some(parked) = &standby.parked {
        row = row.failed_because(parked);
    }
    row.is_lag_lower_bound = Some(!standby.state.is_drained);
    (row.lag, row.acknowledged_loss) = (standby.state.origins.first().cloned(), Some(standby.loss));
    (row.in_account(here.account()), promoted)
}

fn notes(site: &str, promoted: &[Promoted], options: &Options) -> Vec<String> {
    if promoted.is_empty() {
        return Vec::new();
    }
    let (from, selection) = (&options.from, options.selection());
    let mut notes = vec![format!("Point the clients at {site}.")];
    if promoted.iter().any(|promoted| !promoted.replication.unfenced_site.is_empty()) {
        notes.push(format!(
            "If {from} is running, it may accept writes until a link to it is up and fences it."
        ));
    }
    notes.push(format!("When {from} is back, run there: levee site rejoin --from {site} {selection}"));
    if promoted.iter().any(|promoted| promoted.left_zero_loss_mode) {
        notes.push(format!(
            "After that, the stream metadata levee.sync_site={from} turns zero-loss mode on again."
        ));
    }
    notes
}
