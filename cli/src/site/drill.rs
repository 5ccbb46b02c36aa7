//! `levee site drill`: whether a promotion would work now, and what it would lose. It changes nothing in either site.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures::StreamExt as _;
use levee_client::BelowFloor;
use levee_failover::copies::is_standby_of;
use levee_failover::drill::{Evidence, StreamRow, Verdict, promotable};
use levee_failover::view::expand;
use levee_failover::{SiteView, Topology};
use levee_protocol::api::site::Role;
use levee_protocol::api::site::resources::MQTT_PREFIX;

pub(super) use self::report::Readiness;
use self::report::{Report, Row};
use crate::connection::AccountConnection;
use crate::exit::Exit;
use crate::site::accounts::{self, Accounts, InAccount, Scope};
use crate::site::api::Snapshot;
use crate::site::check::{Failover, Findings};
use crate::site::clients::moves::listed;
use crate::site::contents::{self, Pair};
use crate::site::loss::late_note;
use crate::site::{
    CONCURRENCY, exclusions, links, orphans, partitions, protect, resources, site_name, stream_name, topology,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Drill {
    /// The site whose loss is rehearsed. [default: the only linked one]
    #[arg(long, value_name = "SITE", value_parser = site_name)]
    from: Option<String>,
    /// Report only this stream; may be repeated.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name)]
    streams: Vec<String>,
    /// Report every account that the link lists. Needs a user of the system account.
    #[arg(long, conflicts_with_all = ["streams", "account"])]
    all_accounts: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

/// The loss of one site.
struct Rehearsal<'a> {
    from: &'a str,
    /// Empty for all.
    streams: &'a [String],
    timeout: Duration,
}

/// The verdict of a drill in these accounts.
pub(super) async fn readiness(sites: &[&Snapshot], from: &str, timeout: Duration) -> Result<Readiness> {
    Ok(Rehearsal { from, streams: &[], timeout }.in_accounts(sites).await?.readiness())
}

impl Drill {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let (scope, named) = (Scope::of(self.all_accounts, self.streams.is_empty()), self.from.as_deref());
        accounts::ensure_one_site(&self.connection, named).await?;
        let report =
            links::observe(&self.connection, scope, named, async |accounts| self.report(accounts).await)
                .await?;
        Ok(Exit::problem_if(!report.finish(self.json)?))
    }

    async fn report(&self, accounts: &Accounts) -> Result<Report> {
        let from = &accounts.other_site(self.from.as_deref())?;
        let Accounts { snapshots, notes, .. } = accounts;
        // A site that is lost for good may have been removed from the configuration.
        if !snapshots.iter().flat_map(|here| here.streams.values()).any(|stream| is_standby_of(stream, from))
        {
            snapshots[0].check_remote(from)?;
        }
        let rehearsal = Rehearsal { from, streams: &self.streams, timeout: self.connection.timeout() };
        let mut report = rehearsal.in_accounts(&Vec::from_iter(snapshots)).await?;
        report.notes.extend(notes.iter().cloned());
        report.notes.extend(wrong_site_note(snapshots, from));
        Ok(report)
    }
}

/// Says where the drill belongs, if only the other site has standbys.
fn wrong_site_note(sites: &[Snapshot], from: &str) -> Option<String> {
    let streams = || sites.iter().flat_map(|here| here.streams.values());
    let is_followed =
        streams().any(|stream| stream.standbys.iter().any(|lag| lag.site == from && !lag.is_rival()));
    (is_followed && !streams().any(|stream| is_standby_of(stream, from))).then(|| {
        format!(
            "This is site {}, and {from} stands by for it. To test that, run the drill with only the servers of {from} in --server \
             or NATS_URL.",
            sites[0].name()
        )
    })
}

impl Rehearsal<'_> {
    async fn in_accounts(&self, sites: &[&Snapshot]) -> Result<Report> {
        let mut report = Report::new(sites[0].name(), self.from);
        let parts = futures::stream::iter(sites).map(|here| self.in_account(here));
        for part in parts.buffered(accounts::CONCURRENCY).collect::<Vec<_>>().await {
            report.append(part?);
        }
        // After a failover both sites have the rule, but then this one has the streams.
        report.awaits_streams = self.streams.is_empty()
            && report.streams.is_empty()
            && sites.iter().any(|here| protect::has_rule(here, self.from))
            && sites.iter().all(|here| here.own_streams().next().is_none());
        Ok(report)
    }

    async fn in_account(&self, here: &Snapshot) -> Result<Report> {
        let (from, account) = (self.from, here.account());
        let mut report = Report::new(here.name(), from);
        let (there, resources) = tokio::join!(self.read_other_site(here), resources::check(&here.api, from));
        if let Err(error) = &there {
            // Such a site is not lost, and still takes writes that no standby gets.
            ensure!(!error.is::<BelowFloor>(), "{error}");
            let note = format!(
                "{from} can not be read, so its unprotected streams are unknown and lags are lower bounds: {error:#}"
            );
            report.notes.push(accounts::note(account, &note));
            report.is_reachable = false;
        }
        let mut there = there.ok();
        // A site that has lost its disks counts as lost, whatever it has now.
        if let Some(found) = &there
            && let Some(names) =
                listed(orphans::forgotten(here, found).await?.into_iter().map(|name| here.whole_name(name)))
        {
            let note = format!(
                "{from} has lost {names} without a record of deleting them, as after a loss of its disks."
            );
            report.notes.push(accounts::note(account, &note));
            (report.has_lost_streams, there) = (true, None);
        }
        let sites: Vec<&SiteView> = std::iter::once(here).chain(&there).map(|site| &**site).collect();
        let named = expand(self.streams.iter().map(String::as_str), &sites);
        let named: BTreeSet<String> =
            named.into_iter().map(str::to_owned).chain(self.streams.iter().cloned()).collect();
        let selects = |name: &str| named.is_empty() || named.contains(name);
        let (evidence, findings) = gather(here, from, there.as_ref(), selects).await?;
        let names: BTreeSet<&str> = evidence.names().filter(|name| selects(name)).collect();
        for name in self.streams {
            ensure!(
                partitions::covers(&names, name) || there.is_none(),
                "{from} is not the origin of a stream {name}"
            );
        }
        let patterns = exclusions::of_rule(here, from)?;
        let is_excluded = |name: &str| {
            named.is_empty()
                && there.as_ref().is_some_and(|there| exclusions::leaves_out(&patterns, here, there, name))
        };
        let rows = futures::stream::iter(names)
            .map(|name| row(name, &evidence, &findings, there.as_ref()))
            .buffered(CONCURRENCY)
            .map(|row| match is_excluded(&row.stream) {
                true => StreamRow::new(&row.stream, Verdict::Skipped, exclusions::DETAIL.to_owned()),
                false => row,
            })
            .map(Row::from);
        let whole = |row: &Row| sites.iter().find_map(|site| site.partition_of(&row.own.stream));
        let mut rows = partitions::fold(rows.collect().await, whole, |name, rows| {
            vec![report::of_partitions(name, rows)]
        });
        rows.sort_by(|one, other| one.own.stream.cmp(&other.own.stream));
        report.streams.extend(InAccount::all(account, rows));
        report.conflicts.extend(InAccount::all(account, findings.all().cloned()));
        // A consumer's warning is in its row.
        let warnings = findings.all().filter(|conflict| conflict.is_warning && conflict.consumer.is_empty());
        let warnings =
            warnings.map(|conflict| format!("Warning for {}: {}.", conflict.stream, conflict.reason));
        report
            .notes
            .extend(warnings.chain(findings.notes.clone()).map(|note| accounts::note(account, &note)));
        let resources = resources.of_streams(|name| selects(name) && !is_excluded(name));
        report.notes.extend(resources.trigger_warnings(&here.api).await);
        report.add_resources(account, resources);
        if let Some(there) = &there {
            let streams = promotable(here, from, Some(there)).filter(|name| selects(name));
            let (consumers, clients) = tokio::join!(
                super::staying_consumers::warning(there, streams),
                super::slow_clients::warning(there)
            );
            report
                .notes
                .extend(consumers.into_iter().chain(clients).map(|note| accounts::note(account, &note)));
        }
        Ok(report)
    }

    async fn read_other_site(&self, here: &Snapshot) -> Result<Snapshot> {
        ensure!(here.is_connected_to(self.from), "there is no connection to it");
        let read = tokio::time::timeout(self.timeout, here.of_remote(self.from)).await;
        read.unwrap_or_else(|_| Err(anyhow!("it does not respond")))
    }
}

/// Reads what the verdicts need, and checks the selected standbys for conflicts.
async fn gather<'a>(
    here: &'a Snapshot,
    from: &'a str,
    there: Option<&'a Snapshot>,
    selects: impl Fn(&str) -> bool,
) -> Result<(Evidence<'a>, Findings)> {
    let view = there.map(|there| &**there);
    let names: Vec<&str> = promotable(here, from, view).filter(|name| selects(name)).collect();
    let (findings, standbys) = tokio::join!(
        Findings::of_promotions(here, from, &names, Failover::Unplanned),
        topology::read(here, from, here.streams.values().filter(|stream| is_standby_of(stream, from)))
    );
    let (mut findings, mut origins) = (findings?, Topology::default());
    findings.note_differences(here.name());
    if let Some(there) = there {
        origins =
            topology::read(there, from, there.streams.values().filter(|stream| stream.role != Role::Standby))
                .await;
        match Findings::of_rejoins(there, here.name(), &names, Failover::Unplanned).await {
            Ok(rejoins) => findings.merge(rejoins.without_transient()),
            Err(error) => findings.notes.push(format!("Whether {from} could rejoin is unknown: {error:#}")),
        }
        // The row of any other says why it does not follow.
        let follows =
            |name: &&str| here.streams[*name].origins.first().is_some_and(|origin| origin.connected);
        let pairs = names.iter().copied().filter(follows).map(|name| Pair { here, there, name });
        contents::check(pairs, Failover::Unplanned, &mut findings).await;
    }

    let known = here.status.unprotected.iter().filter(|stream| stream.site == from);
    let mut obstacles: BTreeMap<_, _> =
        known.map(|stream| (stream.stream.clone(), stream.reason.clone())).collect();
    if here
        .streams
        .values()
        .any(|stream| stream.stream.starts_with(MQTT_PREFIX) && stream.role == Role::Origin)
    {
        let conflicts = resources::replace_mqtt_streams(&here.api, from, true).await;
        obstacles.extend(conflicts.into_iter().filter_map(|(name, result)| Some((name, result.err()?))));
    }
    let evidence = Evidence { here, from, there: view, standbys, origins, obstacles };
    evidence.warnings(&names.into_iter().collect()).into_iter().for_each(|warning| findings.add(warning));
    Ok((evidence, findings))
}

async fn row(
    name: &str,
    evidence: &Evidence<'_>,
    findings: &Findings,
    there: Option<&Snapshot>,
) -> StreamRow {
    let mut missing = None;
    if let Some((there, request)) = there.zip(evidence.count_request(name)) {
        missing = there.api.info_with(name, &request).await.ok().map(|origin| origin.messages_after);
    }
    let mut row = evidence.row(name, findings.blockers(name), missing);
    let standby = evidence.here.streams.get(name).filter(|_| row.acknowledged_loss.is_some());
    if let Some(note) = standby.and_then(late_note) {
        row.detail = if row.detail.is_empty() { note } else { format!("{}; {note}", row.detail) };
    }
    row
}
