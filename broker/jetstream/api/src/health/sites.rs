//! The problems of links between sites, and of mirrors, sources and standbys. A restore fills a standby too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use levee_broker_core::meta::protection;
use levee_copies::replication::{self, Finding, RoleTasks};
use levee_protocol::api::StreamInfo;
use levee_protocol::api::site::records::RecordKind;
use levee_protocol::api::site::{InfoRequest, Lag, Unprotected};
use levee_protocol::ids::AccountName;
use levee_replica::stream::LeaderHandle;
use levee_reports::problemz::{Affected, Problem, inferred, kinds};

use crate::JetStream;

/// A new stream has this long to get its standby.
const STANDBY_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) fn add_server(jetstream: &JetStream, found: &mut Vec<Problem>) {
    for link in jetstream.server.links().status().into_iter().filter(|link| !link.connected) {
        let separator = if link.error.is_empty() { "" } else { ": " };
        let cause = format!("site {} is not reachable{separator}{}", link.site, link.error);
        found.push(kinds::LINK_DOWN.of(Affected { site: Some(link.site), ..Affected::default() }, cause));
    }
    let accounts: BTreeSet<AccountName> = jetstream
        .nodes
        .meta()
        .read(|meta| meta.protect_rules().map(|(account, _)| account.clone()).collect());
    for account in accounts {
        for Unprotected { site, stream, reason } in jetstream.replicator.shared.unprotected.of(&account) {
            let cause = format!("stream {stream} of site {site} has no standby here: {reason}");
            let (account, site, remote_stream) = (Some(account.to_string()), Some(site), Some(stream));
            let affected = Affected { account, site, remote_stream, ..Affected::default() };
            found.push(kinds::REPLICATION_LAGGING.of(affected, cause));
        }
    }
    add_unreadable_records(jetstream, found);
}

/// The records about one site make one problem, because they would have the same labels.
fn add_unreadable_records(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let mut causes = BTreeMap::<_, Vec<String>>::new();
    for record in jetstream.nodes.meta().read(|meta| meta.unreadable_site_records().collect::<Vec<_>>()) {
        let site = (record.kind != RecordKind::Home).then(|| record.name.clone());
        causes.entry((record.account.to_string(), site)).or_default().push(record.to_string());
    }
    for ((account, site), causes) in causes {
        let kind = if site.is_some() { kinds::STREAM_UNPROTECTED } else { kinds::CLIENTS_MISDIRECTED };
        found.push(
            kind.of(Affected { account: Some(account), site, ..Affected::default() }, causes.join("; ")),
        );
    }
}

pub(super) fn add_stream(
    jetstream: &JetStream,
    led: &LeaderHandle,
    stream: &Affected,
    found: &mut Vec<Problem>,
) {
    let LeaderHandle { replica, leader } = led;
    if let Some(site) = replica.read(|machine, _| machine.site().fenced_by().map(str::to_owned)) {
        let cause = format!("is fenced and refuses writes, because site {site} takes over");
        return found.push(kinds::STREAM_FENCED.of(Affected { site: Some(site), ..stream.clone() }, cause));
    }
    let assignment = replica.assignment();
    let config = &assignment.config;
    // The server cannot tell a restore that runs from one that was abandoned. Clients can use neither stream.
    if let Some(backup) = config.restoring_from() {
        let cause = format!("is unusable until its restore from backup {backup} is finished");
        return found.push(kinds::RESTORE_UNFINISHED.of(stream.clone(), cause));
    }
    if let Some(site) = config.sync_site().filter(|site| !leader.ingest.standbys.is_reachable(site)) {
        let cause =
            format!("refuses publishes in zero-loss mode, because no standby in site {site} is connected");
        found.push(kinds::STREAM_UNAVAILABLE.of(stream.clone(), cause));
    }
    add_findings(jetstream, led, stream, found);
    add_missing_standbys(jetstream, led, stream, found);
    if config.mirror.is_none()
        && config.sources.is_empty()
        && !replica.has_standbys()
        && replica.read(|machine, _| machine.site().late_arrivals().is_none())
    {
        return;
    }

    let mut info = StreamInfo { config: config.clone(), ..StreamInfo::default() };
    leader.describe_origins(&jetstream.server, &mut info);
    let state = replication::describe(&jetstream.server, led, &InfoRequest::default());
    if let Some(late) = state.set_aside.as_ref().filter(|late| !late.error.is_empty()) {
        let cause = format!(
            "can not move the messages that its promotion set aside to {}: {}",
            late.stream, late.error
        );
        found.push(kinds::REPLICATION_LAGGING.of(stream.clone(), cause));
    }
    for origin in info.mirror.iter().chain(&info.sources) {
        let Some(mut problem) = inferred::broken_origin(stream, origin) else { continue };
        let remote = state.origins.iter().find(|lag| lag.stream == origin.name && !lag.error.is_empty());
        problem.affected.site = remote.map(|lag| lag.site.clone());
        found.push(problem);
    }
    let lagging = |lag: &Lag, cause: String| {
        let (site, remote_stream) = (Some(lag.site.clone()), Some(lag.stream.clone()));
        kinds::REPLICATION_LAGGING.of(Affected { site, remote_stream, ..stream.clone() }, cause)
    };
    for lag in state.origins.iter().filter(|lag| lag.error.is_empty()) {
        let (origin, behind) = (format!("{} of site {}", lag.stream, lag.site), lag.time.to_std());
        if !lag.connected {
            found.push(lagging(lag, format!("is not connected to {origin}")));
        } else if lag.is_long() {
            found.push(lagging(lag, format!("is {} s behind {origin}", behind.as_secs())));
        }
    }
    for lag in state.standbys.iter().filter(|lag| lag.is_long()) {
        let behind = lag.time.to_std().as_secs();
        found.push(lagging(lag, format!("its standby in site {} is {behind} s behind", lag.site)));
    }
}

fn add_missing_standbys(
    jetstream: &JetStream,
    led: &LeaderHandle,
    stream: &Affected,
    found: &mut Vec<Problem>,
) {
    let assignment = led.replica.assignment();
    if jetstream.server.clock().now().since(assignment.created).to_std() < STANDBY_DELAY_MAX {
        return;
    }
    // `add_unreadable_records` reports the error once, instead of for each stream.
    let Ok(sites) = jetstream.nodes.meta().read(|meta| protection::standby_sites(meta, &assignment)) else {
        return;
    };
    for site in sites {
        let is_registered =
            led.replica.read(|machine, _| machine.site().standbys().iter().any(|one| one.site == site));
        let is_connected = is_registered.then(|| led.leader.ingest.standbys.is_reachable(&site));
        let is_down = is_connected == Some(false)
            && jetstream.server.links().status().iter().any(|link| link.site == site && !link.connected);
        if let Some(cause) = protection::shortfall(&site, is_connected, is_down) {
            found.push(kinds::STREAM_UNPROTECTED.of(Affected { site: Some(site), ..stream.clone() }, cause));
        }
    }
}

/// What the comparison with other sites could not resolve.
fn add_findings(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected, found: &mut Vec<Problem>) {
    for (site, Finding { rival, missing_readers }) in
        led.leader.duty::<RoleTasks>().findings(&jetstream.server)
    {
        let affected = Affected { site: Some(site.clone()), ..stream.clone() };
        for (consumer, reader) in missing_readers {
            let cause = format!(
                "keeps messages for {reader} of site {site}, which no longer reads it; restore that, or delete consumer {consumer}"
            );
            found.push(
                kinds::REPLICATION_LAGGING
                    .of(Affected { remote_stream: Some(reader), ..affected.clone() }, cause),
            );
        }
        if let Some(rival) = rival {
            found.push(
                kinds::TWO_ORIGINS.of(affected, Lag::rival(jetstream.nodes.domain(), site, rival).error),
            );
        }
    }
}
