//! `levee site rejoin`: turns the former origins here into standbys of the site that took over.

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use levee_failover::loss::missed_commits;
use levee_failover::rejoin::{Plan, Step, namesakes};
use levee_protocol::api::call;
use levee_protocol::api::site::{FenceRequest, RejoinRequest, Rejoined, Replication, diverged_name};

use crate::site::accounts::Accounts;
use crate::site::api::Snapshot;
use crate::site::check::resource_blockers;
use crate::site::clients::moves::listed;
use crate::site::protect::{create_standby, has_rule, reverse_rule};
use crate::site::report::{Outcome, Report, Row};
use crate::site::{
    Options, accounts, catch_up, clients, exclusions, partitions, republish, resources, zero_loss,
};
use crate::table;

#[derive(Debug, clap::Args)]
pub(crate) struct Rejoin {
    /// Wait only for the standbys that return to zero-loss mode.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    options: Options,
}

impl Rejoin {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (Accounts { snapshots: sites, .. }, mut report) = self.options.connect().await?;
        let (options, from) = (&self.options, self.options.from.as_str());
        // Each account has its own question.
        let concurrency = if options.yes || options.dry_run { accounts::CONCURRENCY } else { 1 };
        let results = futures::stream::iter(&sites).map(|here| self.in_account(here)).buffered(concurrency);
        for (here, result) in sites.iter().zip(results.collect::<Vec<_>>().await) {
            report.absorb(here.account(), result)?;
        }
        let scope = accounts::scope(options.all_accounts);
        ensure!(
            !report.streams.is_empty(),
            "site {from} is the origin of no stream in {scope}; run this command in the site that is to follow"
        );
        if self.republishes() {
            republish::offer(&sites[0], options, &mut report).await;
        } else {
            report.note_divergence(sites[0].name());
            if !options.dry_run && report.streams.iter().any(Row::has_diverged) {
                let user = if options.all_accounts { ", as a user of their account" } else { "" };
                report.notes.push(format!(
                    "To publish them again, run in {from}{user}: {}",
                    options.suggest("republish")
                ));
            }
        }
        if report.has(Outcome::Done) {
            report.notes.push(format!("To fail back, run here: {}", options.suggest("switchover")));
        }
        report.finish(options)
    }

    /// Whether the command offers to publish the diverged messages again.
    const fn republishes(&self) -> bool {
        !self.no_wait && !self.options.dry_run && self.options.is_bare && !self.options.all_accounts
    }

    async fn in_account(&self, here: &Snapshot) -> Result<Report> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let there = here.of_remote(from).await?;
        let mut namesakes = namesakes(here, &there);
        if !namesakes.is_empty() && !clients::belong_to(from, here).await? {
            namesakes.clear();
        }
        let Plan { selected: mut names, steps: mut work, mut left_out } =
            Plan::replacing(here, &there, options.selected(), &namesakes);
        if options.selects_all() {
            let patterns = exclusions::of_failover(here, &there)?;
            let is_excluded = |name: &str| exclusions::leaves_out(&patterns, here, &there, name);
            names.retain(|name| !is_excluded(name));
            exclusions::excuse(&patterns, here, &there, &mut left_out);
            left_out.extend(
                work.extract_if(.., |(name, _)| is_excluded(name)).map(|(name, _)| exclusions::skipped(name)),
            );
        }
        let mut report = Report::new(here.name(), options);
        report.learn_partitions(&there);
        report.streams.extend(left_out.iter().map(|stream| Row::left_out(stream, here)));
        let mut standbys = Vec::new();
        let selected = here.streams.iter().filter(|(name, _)| partitions::covers(&names, name));
        let warnings: Vec<String> = selected
            .filter_map(|(name, local)| missed_commits(local, there.streams.get(name)?, from))
            .collect();
        report.note(here.account(), warnings.iter().cloned());

        let zero_loss = zero_loss::ended(here, &there, &names);
        let zero_loss_plan = listed(zero_loss.iter().copied()).map(|names| {
            format!("Zero-loss mode will be on again for {names}, once this site has caught up.")
        });
        report.note(here.account(), zero_loss_plan.clone().filter(|_| options.dry_run));

        let apply = async |(name, step): (&str, Step), dry_run| match step {
            Step::Protect => create_standby(here, &there, name, None, dry_run, options).await,
            Step::Rejoin => {
                let parts = namesakes.iter().filter(|part| **part == name || here.whole_name(part) == name);
                let parts: Vec<_> = parts.map(|part| &here.streams[*part]).collect();
                replace(here, &there, name, &parts, dry_run).await
            }
        };
        let mut planned =
            options.for_each("Comparing", work.clone(), async |stream| apply(stream, true).await).await;
        standbys.extend(planned.extract_if(.., |row| row.result == Outcome::Unchanged));
        standbys = standbys.into_iter().flat_map(Row::unfolded).collect();
        // Otherwise the offer to republish names them.
        if !self.republishes() {
            report
                .note(here.account(), standbys.iter().flat_map(|row| earlier_divergence(here, &row.stream)));
        }
        report.streams.extend(planned.extract_if(.., |row| row.result != Outcome::Planned));
        if options.dry_run {
            standbys.extend(planned);
        } else if !planned.is_empty() {
            planned.sort_by(|one, other| one.stream.cmp(&other.stream));
            let plan =
                planned.iter().map(|row| [here.account().to_owned(), row.stream.clone(), row.detail.clone()]);
            let question =
                format!("Make {} here follow {from}?", table::count(planned.len() as u64, "stream"));
            let mut plan = table::render(["ACCOUNT", "STREAM", "PLAN"], plan);
            plan.extend(warnings.iter().chain(&zero_loss_plan).flat_map(|line| ["\n", line.as_str(), "\n"]));
            options.confirm(&plan, &question)?;
            let plan_of = |name: &str| planned.binary_search_by(|row| row.stream.as_str().cmp(name)).ok();
            work.retain(|(name, _)| plan_of(name).is_some());
            let rows = options.for_each("Rejoining", work, async |stream| apply(stream, false).await).await;
            // A request that was retried finds its work done, and no longer reports what diverged.
            standbys.extend(rows.into_iter().map(|row| match plan_of(&row.stream) {
                Some(index) if row.result == Outcome::Unchanged => planned[index].clone().carried_out(),
                _ => row,
            }));
        } else if let Some(plan) = zero_loss_plan {
            options.confirm(&(accounts::note(here.account(), &plan) + "\n"), "Continue?")?;
        }

        standbys = standbys.into_iter().flat_map(Row::unfolded).collect();
        if !options.dry_run {
            let is_awaited = |row: &Row| !self.no_wait || zero_loss.contains(there.whole_name(&row.stream));
            let awaited: Vec<Row>;
            (awaited, standbys) = standbys.into_iter().partition(is_awaited);
            standbys.extend(catch_up::wait_for_all(&here.api, awaited, &there, options).await);
        }
        report.streams.extend(standbys);
        if !options.dry_run {
            let note = zero_loss::restore(here, &there, zero_loss, &mut report.streams, options).await;
            report.note(here.account(), note);
            // A conflict is a change that was made here and never reached the other site.
            let resources = resources::check(&here.api, from)
                .await
                .of_streams(|stream| partitions::covers(&names, stream));
            if !self.no_wait {
                report.fail_where(|stream| resource_blockers(&resources, stream));
            }
            report.add_resources(here.account(), resources);
        }
        if options.selects_all() && report.has(Outcome::Done) && !has_rule(here, there.name()) {
            let note = if has_rule(&there, here.name()) {
                reverse_rule(here, &there).await
            } else {
                format!("To protect streams that {from} creates later, run here: levee site protect")
            };
            report.note(here.account(), [note]);
        }
        Ok(report)
    }
}

/// A run that was interrupted may not have reported the streams that it set aside.
fn earlier_divergence(here: &Snapshot, name: &str) -> Vec<String> {
    let prefix = format!("{name}_DIVERGED_");
    let diverged = here.streams.range(prefix.clone()..).take_while(|(other, _)| other.starts_with(&prefix));
    diverged
        .map(|(other, _)| {
            format!("An earlier promotion or rejoin set messages of {name} aside in the stream {other}.")
        })
        .collect()
}

/// Has a stream rejoin, of which `namesakes` are no copies of those in the other site. The server sets those aside once they are fenced.
async fn replace(
    here: &Snapshot,
    there: &Snapshot,
    name: &str,
    namesakes: &[&Replication],
    dry_run: bool,
) -> Row {
    let from = there.name();
    if dry_run && !namesakes.is_empty() {
        let planned = |local: &Replication| {
            let diverged_stream =
                if local.messages > 0 { diverged_name(&local.stream, local.epoch) } else { String::new() };
            let rejoined = Rejoined {
                changed: true,
                diverged_messages: local.messages,
                diverged_stream,
                ..Rejoined::default()
            };
            let messages = table::count(local.messages, "message");
            let detail =
                format!("standby of {from}; the different stream of that name is set aside with {messages}");
            Row::new(&local.stream, Outcome::Planned, detail).with_divergence(&rejoined)
        };
        return match here.streams.get(name) {
            Some(local) => planned(local),
            None => Row::of_partitions(name, here.partitions(name).map(planned).collect()),
        };
    }
    for local in namesakes {
        let identity = local.lineage.as_ref().map(|lineage| lineage.identity.clone()).unwrap_or_default();
        let epoch = there.streams[&local.stream].epoch;
        let request = FenceRequest { site: from.to_owned(), identity, epoch, planned: true };
        if let Err(error) = here.api.call(call::site_fence(&local.stream, &request)).await.context("fence it")
        {
            return Row::failed(name, &error);
        }
    }
    rejoin(here, there, name, dry_run).await
}

async fn rejoin(here: &Snapshot, there: &Snapshot, name: &str, dry_run: bool) -> Row {
    let request = RejoinRequest { from: there.name().to_owned(), dry_run };
    match here.api.call(call::site_rejoin(name, &request)).await {
        Ok(rejoined) if rejoined.partitions.is_empty() => row(name, &rejoined, here, there, dry_run),
        Ok(Rejoined { partitions, .. }) => {
            let rows = partitions.iter().map(|(name, rejoined)| row(name, rejoined, here, there, dry_run));
            Row::of_partitions(name, rows.collect())
        }
        Err(error) => Row::failed(name, &error),
    }
}

fn row(name: &str, rejoined: &Rejoined, here: &Snapshot, there: &Snapshot, dry_run: bool) -> Row {
    let from = there.name();
    if !rejoined.changed {
        return Row::new(name, Outcome::Unchanged, format!("standby of {from}"));
    }
    let role = if there.streams.contains_key(name) {
        format!("standby of {from}")
    } else {
        format!("{from} lacks it")
    };
    // What is set aside although the lineages share it may merely be unproven.
    let shared = here.streams.get(name).zip(there.streams.get(name)).and_then(|(local, origin)| {
        Some(origin.lineage.as_ref()?.locate(&local.position()?).resume_after(local.last_seq))
    });
    let doubt = shared.filter(|seq| *seq > rejoined.common_seq).map_or_else(String::new, |seq| {
        format!("; {from} may have had and removed those up to {seq}, so check before you publish them again")
    });
    let diverged = match rejoined.diverged_messages {
        0 => "nothing diverged".to_owned(),
        messages => {
            format!(
                "{} diverged after sequence {}{doubt}",
                table::count(messages, "message"),
                rejoined.common_seq
            )
        }
    };
    let outcome = if dry_run { Outcome::Planned } else { Outcome::Done };
    Row::new(name, outcome, format!("{role}; {diverged}")).with_divergence(rejoined)
}
