//! `levee site status`: the links of a site, and its replicated streams.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use futures::StreamExt as _;
use indicatif::HumanBytes;
use levee_failover::copies::has_moved;
use levee_failover::view::expand;
use levee_protocol::api::site::protection::Protection;
use levee_protocol::api::site::resources::MQTT_PREFIX;
use levee_protocol::api::site::resources::ResourceStatus;
use levee_protocol::api::site::{
    Conflict, IMPORT_SITE, Lag, LinkStatus, ProtectRule, Replication, Role, SiteStatus, Unprotected,
};
use serde::Serialize;

use crate::connection::AccountConnection;
use crate::exit::Exit;
use crate::site::accounts::{self, Accounts, InAccount, Scope};
use crate::site::api::Snapshot;
use crate::site::check::{self, Findings};
use crate::site::drill::{self, Readiness};
use crate::site::resources::{self, Resources};
use crate::site::{clients, exclusions, links, loss, partitions, stream_name};
use crate::table::{self, NONE};

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Show only this stream; may be repeated.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name)]
    streams: Vec<String>,
    /// Also show the streams that are not replicated.
    #[arg(long, conflicts_with = "streams")]
    all: bool,
    /// Show every account that a link lists. Needs a user of the system account.
    #[arg(long, conflicts_with_all = ["streams", "account"])]
    all_accounts: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

/// The fields of [`SiteStatus`](levee_protocol::api::site::SiteStatus), for any number of accounts, and what the checks found.
#[derive(Default, Serialize)]
struct Summary {
    site: String,
    servers: usize,
    links: Vec<LinkStatus>,
    protects: Vec<InAccount<ProtectRule>>,
    total: usize,
    streams: Vec<InAccount<Replication>>,
    unprotected: Vec<InAccount<Unprotected>>,
    without_standby: Vec<InAccount<Unprotected>>,
    protection: Vec<InAccount<Protection>>,
    conflicts: Vec<InAccount<Conflict>>,
    resources: Vec<InAccount<ResourceStatus>>,
    notes: Vec<String>,
    /// One for each site of which this one has standbys.
    drills: Vec<Readiness>,
    /// The same resources as text.
    #[serde(skip)]
    resource_tables: Vec<String>,
    /// How many streams are not shown.
    #[serde(skip)]
    hidden: usize,
}

impl Status {
    pub(super) async fn run(&self) -> Result<()> {
        let scope = Scope::of(self.all_accounts, self.streams.is_empty());
        let summary =
            links::observe(&self.connection, scope, None, async |accounts| self.summary(accounts).await)
                .await?;
        table::print(&if self.json {
            serde_json::to_string_pretty(&summary)? + "\n"
        } else {
            text(&summary, &self.streams)
        });
        let rivals = summary.streams.iter().filter(|one| one.item.standbys.iter().any(Lag::is_rival)).count();
        // A lost site is no reason for another status: scripts run this before `promote`, and the drill tests readiness.
        Exit::Problem.ensure(
            rivals == 0,
            format!("two sites accept writes to {}", table::count(rivals as u64, "stream")),
        )
    }

    async fn summary(&self, accounts: &Accounts) -> Result<Summary> {
        let Accounts { snapshots, without_jetstream, notes, .. } = accounts;
        let SiteStatus { site, servers, links, .. } = snapshots[0].status.clone();
        for name in &self.streams {
            let exists =
                snapshots[0].streams.contains_key(name) || snapshots[0].partitions(name).next().is_some();
            ensure!(exists, "there is no stream {name}");
        }
        let mut summary = Summary { site, servers, links, notes: notes.clone(), ..Summary::default() };
        let parts = futures::stream::iter(snapshots).map(|here| self.of_account(here));
        let (parts, drills) =
            tokio::join!(parts.buffered(accounts::CONCURRENCY).collect::<Vec<_>>(), self.drills(accounts));
        for part in parts {
            summary.append(part);
        }
        // A standby notices a moment later than its link that the other site is gone.
        for lag in summary.streams.iter_mut().flat_map(|stream| &mut stream.item.origins) {
            lag.connected &= !summary.links.iter().any(|link| link.site == lag.site && !link.connected);
        }
        for here in without_jetstream {
            summary.notes.extend(clients::status_notes(here).await);
        }
        for drill in drills {
            match drill {
                Ok(readiness) => summary.drills.push(readiness),
                Err(error) => {
                    summary.notes.push(format!("Whether this site could take over is unknown: {error:#}"))
                }
            }
        }
        Ok(summary)
    }

    /// Rehearses the loss of each site of which this one has standbys, unless only some streams are shown.
    async fn drills(&self, accounts: &Accounts) -> Vec<Result<Readiness>> {
        let streams = accounts
            .snapshots
            .iter()
            .flat_map(|here| here.streams.values())
            .filter(|_| self.streams.is_empty());
        let standbys = streams.filter(|stream| stream.role == Role::Standby && stream.origin_loss.is_none());
        let others: BTreeSet<&str> = standbys.map(|stream| stream.site.as_str()).collect();
        let drill = async |from: &str| {
            drill::readiness(&accounts.concerning(from), from, self.connection.timeout()).await
        };
        futures::future::join_all(others.into_iter().filter(|site| *site != IMPORT_SITE).map(drill)).await
    }

    async fn of_account(&self, here: &Snapshot) -> Summary {
        let account = here.account();
        let mut named: BTreeSet<&str> = self.streams.iter().map(String::as_str).collect();
        named.extend(
            self.streams.iter().flat_map(|name| here.partitions(name)).map(|one| one.stream.as_str()),
        );
        let is_named = |name: &str| self.streams.is_empty() || named.contains(name);
        let is_chosen = |stream: &&Replication| self.all || is_replicated(stream);
        let chosen = here.streams.values().filter(is_chosen).map(|stream| stream.stream.as_str());
        let names = if self.streams.is_empty() { expand(chosen, &[here]) } else { named.clone() };
        let shown: Vec<&Replication> = names.iter().filter_map(|name| here.streams.get(*name)).collect();
        let hidden = here.streams.keys().map(String::as_str).filter(|name| !names.contains(name));
        let unprotected = here.status.unprotected.iter().filter(|stream| is_named(&stream.stream));
        let without_standby = here.without_standby.iter().filter(|stream| is_named(&stream.stream));
        let mut summary = Summary {
            without_standby: InAccount::all(account, without_standby.cloned()).collect(),
            protection: InAccount::all(account, [here.protection.clone()]).collect(),
            protects: InAccount::all(account, here.status.protects.clone()).collect(),
            total: here.status.total,
            hidden: if self.streams.is_empty() { here.count_streams(hidden) } else { 0 },
            streams: InAccount::all(account, shown.iter().copied().cloned()).collect(),
            unprotected: InAccount::all(account, unprotected.cloned()).collect(),
            ..Summary::default()
        };
        summary.notes.extend(clients::status_notes(here).await);
        // By the site that they follow. A promoted stream follows none, and may have consumers that are still parked.
        let mut checked: BTreeMap<&str, Vec<&str>> =
            here.status.protects.iter().map(|rule| (rule.from.as_str(), Vec::new())).collect();
        for stream in shown.iter().filter(|stream| stream.error.is_empty()) {
            if stream.role == Role::Standby || (stream.role == Role::Origin && has_moved(stream)) {
                checked.entry(&stream.site).or_default().push(&stream.stream);
            }
        }
        for (from, names) in checked {
            let findings = Findings::of_promotions_or_note(here, from, &names).await;
            summary.conflicts.extend(InAccount::all(account, findings.all().cloned()));
            summary.notes.extend(findings.notes);
            if !from.is_empty() && from != IMPORT_SITE {
                let excluded = exclusions::of_rule(here, from);
                // Exclusions that do not parse hide nothing, and have a note.
                let is_excluded = |name: &str| excluded.as_ref().is_ok_and(|all| all.contains(name));
                let is_shown = |name: &str| is_named(name) && (!is_excluded(name) || names.contains(&name));
                summary.add_resources(account, resources::check(&here.api, from).await.of_streams(is_shown));
                summary.explain_mqtt(here, from).await;
            }
        }
        summary
    }
}

impl Summary {
    fn add_resources(&mut self, account: &str, resources: Resources) {
        self.notes.extend(resources.warning.iter().map(|warning| accounts::note(account, warning)));
        if !resources.rows.is_empty() {
            self.resource_tables.push(format!(
                "{}\n{}",
                accounts::note(account, "Gateway resources"),
                resources.table()
            ));
        }
        self.resources.extend(InAccount::all(account, resources.rows));
    }

    /// Says what to do about MQTT streams of this site that are in the way.
    async fn explain_mqtt(&mut self, here: &Snapshot, from: &str) {
        if self.unprotected.iter().all(|stream| !stream.item.stream.starts_with(MQTT_PREFIX)) {
            return;
        }
        let conflicts = resources::replace_mqtt_streams(&here.api, from, true).await;
        for InAccount { item, .. } in self.unprotected.iter_mut().filter(|stream| stream.item.site == from) {
            if let Some(Err(reason)) = conflicts.get(&item.stream) {
                item.reason.clone_from(reason);
            }
        }
    }

    fn append(&mut self, other: Self) {
        self.protects.extend(other.protects);
        self.total += other.total;
        self.hidden += other.hidden;
        self.streams.extend(other.streams);
        self.unprotected.extend(other.unprotected);
        self.without_standby.extend(other.without_standby);
        self.protection.extend(other.protection);
        self.conflicts.extend(other.conflicts);
        self.resources.extend(other.resources);
        self.resource_tables.extend(other.resource_tables);
        self.notes.extend(other.notes);
        self.notes.dedup();
    }
}

/// A stream whose leader did not report counts too, so that it is not overlooked.
fn is_replicated(stream: &Replication) -> bool {
    matches!(stream.role, Role::Standby | Role::Fenced)
        || has_moved(stream)
        || !(stream.origins.is_empty() && stream.standbys.is_empty())
        || !(stream.sync_site.is_empty() && stream.error.is_empty())
}

/// One entry for each partitioned stream whose partitions are alike, unless one of those is named.
fn folded(streams: &[InAccount<Replication>], named: &[String]) -> Vec<InAccount<Replication>> {
    let whole = |InAccount { account, item }: &InAccount<Replication>| {
        let is_folded = !item.partition_of.is_empty() && !named.contains(&item.stream);
        is_folded.then(|| (account.clone(), item.partition_of.clone()))
    };
    let merge = |(account, _): (String, String), all: Vec<InAccount<Replication>>| match partitions::merged(
        all.iter().map(|one| &one.item),
    ) {
        Some(item) => vec![InAccount { account, item }],
        None => all,
    };
    let mut folded = partitions::fold(streams.to_vec(), whole, merge);
    folded.sort_by(|one, other| (&one.account, &one.item.stream).cmp(&(&other.account, &other.item.stream)));
    folded
}

fn text(status: &Summary, named: &[String]) -> String {
    let name = if status.site.is_empty() { "without a JetStream domain" } else { &status.site };
    let mut parts = vec![format!("Site {}\n", table::printable(name))];
    parts.push(if status.links.is_empty() {
        "No remote sites are configured.\n".to_owned()
    } else {
        table::render(
            ["LINK", "STATE", "ROUND TRIP", "SENDING", "RECEIVING", "ERROR"],
            status.links.iter().map(link_row),
        )
    });
    if !status.streams.is_empty() {
        let header =
            ["ACCOUNT", "STREAM", "ROLE", "EPOCH", "LAST SEQ", "PEER", "LAG", "LAST CONTACT", "NOTE"];
        parts.push(table::render(header, folded(&status.streams, named).iter().flat_map(stream_rows)));
    }
    if !(status.unprotected.is_empty() && status.without_standby.is_empty() && status.conflicts.is_empty()) {
        let unprotected = status.unprotected.iter().map(|InAccount { account, item }| {
            let reason = format!("the stream of {} has no standby here: {}", item.site, item.reason);
            [account.clone(), item.stream.clone(), "UNPROTECTED".to_owned(), reason]
        });
        let unprotected =
            unprotected.chain(status.without_standby.iter().map(|InAccount { account, item }| {
                [
                    account.clone(),
                    item.stream.clone(),
                    "UNPROTECTED".to_owned(),
                    format!("it {}", item.reason),
                ]
            }));
        let conflicts = status.conflicts.iter().map(|InAccount { account, item }| {
            let severity = if item.is_warning { "warning" } else { "CONFLICT" };
            [account.clone(), item.stream.clone(), severity.to_owned(), check::describe(item)]
        });
        parts.push(table::render(["ACCOUNT", "STREAM", "FAILOVER", "REASON"], unprotected.chain(conflicts)));
    }
    parts.extend(status.resource_tables.iter().cloned());
    let rules = status.protects.iter().map(|InAccount { account, item }| {
        accounts::note(account, &format!("New streams of {} get a standby here.", item.from))
    });
    let mut notes: Vec<String> =
        rules.chain(protection_notes(status)).chain(status.notes.iter().cloned()).collect();
    if status.hidden > 0 {
        notes.push(format!(
            "Not replicated: {} (--all shows them).",
            table::count(status.hidden as u64, "stream")
        ));
    }
    notes.extend(status.drills.iter().map(|drill| drill.verdict.clone()));
    parts.extend(
        (!notes.is_empty())
            .then(|| notes.iter().map(|note| table::printable(note) + "\n").collect::<String>()),
    );
    parts.join("\n")
}

fn protection_notes(status: &Summary) -> Vec<String> {
    let mut notes = Vec::new();
    for InAccount { account, item } in &status.protection {
        let excluded = item
            .excluded
            .iter()
            .map(|(site, all)| format!("Excluded streams of {site}: {}.", all.0.join(", ")));
        let protectors = item.protected_by.iter().map(|(site, patterns)| {
            format!("Each origin here is meant to have a standby in {site}{}.", exclusions::clause(patterns))
        });
        notes.extend(excluded.chain(protectors).map(|note| accounts::note(account, &note)));
    }
    // Each account lists the rules for later accounts.
    let unreadable: BTreeSet<String> =
        status.protection.iter().flat_map(|one| &one.item.unreadable).map(ToString::to_string).collect();
    notes.extend(unreadable.iter().map(|record| format!("Warning: {record}.")));
    let later = status.protection.iter().take(1).flat_map(|any| &any.item.later_accounts);
    notes
        .extend(later.map(|one| {
            format!("Accounts that the link to {} lists later are protected too.", one.rule.from)
        }));
    if status.streams.iter().any(|one| one.item.origin_loss.is_some()) {
        notes.push("`levee site prune` deletes the standbys of deleted streams.".to_owned());
    }
    notes
}

fn link_row(link: &LinkStatus) -> [String; 6] {
    let if_up = |text: String| if link.connected { text } else { NONE.to_owned() };
    [
        link.site.clone(),
        if link.connected { "up" } else { "DOWN" }.to_owned(),
        if_up(table::duration(link.rtt)),
        if_up(format!("{}/s", HumanBytes(link.send_rate))),
        if_up(format!("{}/s", HumanBytes(link.receive_rate))),
        link.error.clone(),
    ]
}

/// One row for each stream of another site that it is connected with, and at least one.
fn stream_rows(InAccount { account, item: stream }: &InAccount<Replication>) -> Vec<[String; 9]> {
    let origins = stream.origins.iter().map(|lag| Some(("from", lag)));
    let mut peers: Vec<_> = origins.chain(stream.standbys.iter().map(|lag| Some(("to", lag)))).collect();
    // The standby of a fenced stream has been promoted, or is about to be.
    if peers.is_empty() || stream.role == Role::Fenced {
        peers = vec![None];
    }
    let role = match stream.role {
        Role::Origin => "origin",
        Role::Standby => "standby",
        Role::Fenced => "FENCED",
        Role::Mirror => "mirror",
    };
    let if_known = |number: u64| if stream.error.is_empty() { number.to_string() } else { NONE.to_owned() };
    let row = |peer: Option<(&str, &Lag)>| {
        let [peer_name, lag, contact] = match peer {
            None => [NONE; 3].map(str::to_owned),
            Some((direction, lag)) => {
                let other =
                    if lag.stream == stream.stream { String::new() } else { format!("/{}", lag.stream) };
                [
                    format!("{direction} {}{other}", lag.site),
                    if direction == "from" { loss::lag(stream, Some(lag)) } else { table::lag(Some(lag)) },
                    table::last_contact(Some(lag)),
                ]
            }
        };
        let note = notes(stream, peer.map(|(_, lag)| lag)).join("; ");
        let (epoch, last_seq) = (if_known(stream.epoch), if_known(stream.last_seq));
        [
            account.clone(),
            stream.stream.clone(),
            role.to_owned(),
            epoch,
            last_seq,
            peer_name,
            lag,
            contact,
            note,
        ]
    };
    peers.into_iter().map(row).collect()
}

fn notes(stream: &Replication, peer: Option<&Lag>) -> Vec<String> {
    let mut notes = vec![stream.error.clone()];
    match peer {
        Some(lag) if !lag.error.is_empty() => notes.push(lag.error.clone()),
        Some(lag) if !lag.connected => notes.push("disconnected".to_owned()),
        None if stream.role == Role::Origin && stream.error.is_empty() => notes.push("no standby".to_owned()),
        _ => {}
    }
    if stream.role == Role::Fenced {
        notes.push(format!("handed over to {}; run `levee site rejoin`", stream.site));
    }
    if stream.partition_of == stream.stream {
        notes.push("sums of its partitions".to_owned());
    }
    if stream.seeding {
        notes.push("rejoining".to_owned());
    }
    notes.extend(stream.set_aside.as_deref().filter(|late| !late.is_stored).map(loss::set_aside_note));
    if !stream.sync_site.is_empty() {
        notes.push(format!("zero-loss with {}", stream.sync_site));
    }
    if !stream.unfenced_site.is_empty() && stream.role != Role::Fenced {
        notes.push(format!("the old origin in {} is not fenced yet", stream.unfenced_site));
    }
    notes.retain(|note| !note.is_empty());
    notes
}
