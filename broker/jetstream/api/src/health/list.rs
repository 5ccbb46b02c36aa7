//! JetStream's part of the server's list of problems (broker/design/operations.md). It reads local state only, and
//! resumes no quiesced group.

use std::time::Duration;

use levee_config::format_duration;
use levee_config::levee::Levee;
use levee_protocol::api::backup::Verification;
use levee_protocol::api::{StorageType, key_token};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId, REMOVED_SERVER};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::in_effect;
use levee_raft::{Group, GroupStatus, ReplicaStatus};
use levee_replica::stream::LeaderHandle;
use levee_reports::problemz::{Affected, Problem, inferred, kinds};

use super::machines::{self, Connectivity};
use super::{
    CheckedStream, DISK_FULL, HealthQuery, NO_LEADER, buckets, clients, fsync, memory, partitions,
    replica_failure, server_failure, sites, tier,
};
use crate::JetStream;

/// A voter counts as responsive for at least this long, so that a short pause does not show as a quorum at risk.
const SILENCE_TOLERATED_MIN: Duration = Duration::from_secs(2);
/// A server that is connected and has missed this many seconds of heartbeats counts as offline.
const SERVER_SILENCE_MAX: Duration = Duration::from_secs(10);
/// A disk or a limit with less than this share free gets a warning.
const FREE_PERCENT_MIN: u64 = 10;
/// Twice the default timeout of Kafka's producers, so that a crashed one is not reported.
const TRANSACTION_AGE_MAX: Nanos = Nanos::from_secs(120);
/// The same difference is tolerated between the clocks of servers.
const TIME_AHEAD_MAX: Nanos = Nanos::from_secs(60);
const CATCHING_UP: &str = "is catching up";

/// The problems that this server knows of, in any order. May block on the disk.
#[must_use]
pub fn list(jetstream: &JetStream, config: &Levee) -> Vec<Problem> {
    let (connectivity, mut found) = (Connectivity::of(jetstream), Vec::new());
    machines::add_links(jetstream, &connectivity, &mut found);
    machines::add_disks(jetstream, &mut found);
    add_cluster(jetstream, config, &connectivity, &mut found);
    add_server(jetstream, &mut found);
    found.extend(super::missing_accounts(jetstream));
    add_space(jetstream, &mut found);
    found.extend(memory::problem(&jetstream.host));
    add_replicas(jetstream, &connectivity, &mut found);
    fsync::add_forbidden(jetstream, &mut found);
    tier::add_server(&jetstream.host, &mut found);
    sites::add_server(jetstream, &mut found);
    for replica in jetstream.host.replicas().all() {
        let assignment = replica.assignment();
        let Some(leader) = replica.leader().filter(|_| !assignment.restoring) else { continue };
        let (stream, led) = (affected(&assignment), LeaderHandle { replica, leader });
        found.extend(inferred::missing_replicas(&stream, assignment.replicas.len(), &assignment.config));
        add_followers(jetstream, config, &connectivity, led.replica.group(), &stream, &mut found);
        found.extend(ineffective_setting(&led, &stream));
        found.extend(buckets::problem(jetstream, &assignment));
        found.extend(waiting_dead_letters(&led, &stream));
        found.extend(waiting_copies(jetstream, &led, &stream));
        found.extend(blocking_transaction(jetstream, &led, &stream));
        found.extend(time_ahead(jetstream, &led, &stream));
        found.extend(fsync::possible_loss(jetstream, &led, &stream));
        clients::add_stream(jetstream, &led.replica, &stream, &mut found);
        tier::add_stream(&jetstream.host, &led, &stream, &mut found);
        sites::add_stream(jetstream, &led, &stream, &mut found);
    }
    found
}

/// Whether a group that this server leads has a voter that is missing, down or behind, and none to spare.
#[must_use]
pub fn is_quorum_at_risk(jetstream: &JetStream, config: &Levee, group: &Group, status: &GroupStatus) -> bool {
    let voting = status.replicas.iter().filter(|follower| status.voters.contains(&follower.node));
    let impaired = voting.filter(|follower| impairment(jetstream, config, group, follower).is_some()).count();
    let voters = status.voters.len();
    // A stream with one or two replicas has none to spare by its owner's choice.
    let replica = jetstream.host.replica(group.id());
    let lacks_voters = replica.is_some_and(|replica| voters < replica.assignment().config.replica_count());
    (impaired > 0 || lacks_voters) && voters - impaired <= voters / 2 + 1
}

fn impairment(
    jetstream: &JetStream,
    config: &Levee,
    group: &Group,
    follower: &ReplicaStatus,
) -> Option<&'static str> {
    let silence_max = config.failure_timeout.max(SILENCE_TOLERATED_MIN);
    if !jetstream.nodes.is_connected(follower.node) {
        Some("is offline")
    } else if follower.since_contact.is_none_or(|silence| silence > silence_max) {
        Some("does not respond")
    } else {
        (!group.is_caught_up(follower.node)).then_some(CATCHING_UP)
    }
}

fn affected(stream: &StreamAssignment) -> Affected {
    Affected::stream(stream.account.as_str(), &stream.config.name)
}

/// What every server finds in the meta state.
fn add_cluster(
    jetstream: &JetStream,
    config: &Levee,
    connectivity: &Connectivity<'_>,
    found: &mut Vec<Problem>,
) {
    let nodes = &jetstream.nodes;
    let is_online = |node: NodeId| {
        node == nodes.node()
            || connectivity.is_behind_broken_link(node)
            || (nodes.is_connected(node) && nodes.peers().silent_for(node) < SERVER_SILENCE_MAX)
    };
    let last_backup = jetstream.nodes.meta().read(|meta| {
        let offline = meta.nodes().filter(|node| !is_online(node.id));
        found.extend(offline.map(|node| inferred::server_offline(&node.name)));
        found.extend(meta.all_streams().filter_map(|stream| connectivity.missing_quorum(meta, stream)));
        partitions::add(meta, found);
        found.extend(meta.last_verification().as_ref().and_then(damaged_backup));
        meta.last_backup()
    });
    if let Some(last) = last_backup
        && jetstream.server.clock().now().since(last).to_std() > config.backup_max_age
    {
        let limit = format_duration(config.backup_max_age);
        let cause =
            format!("no backup of all accounts has been complete since {last}, for more than {limit}");
        found.push(kinds::BACKUP_TOO_OLD.of(Affected::default(), cause));
    }
    match jetstream.nodes.meta().group().and_then(|group| Some((group, group.leader_seen()?))) {
        None => found.push(inferred::no_meta_leader()),
        Some((group, leader)) => {
            if leader == nodes.node() && is_quorum_at_risk(jetstream, config, group, &group.status()) {
                let cause = "the meta group loses its quorum if one more voter fails";
                found.push(kinds::QUORUM_AT_RISK.of(Affected::default(), cause));
            }
        }
    }
}

fn damaged_backup(Verification { started, damaged }: &Verification) -> Option<Problem> {
    let cause = || format!("the backup of {started} has unreadable, missing or corrupt objects: {damaged}");
    (*damaged > 0).then(|| kinds::BACKUP_DAMAGED.of(Affected::default(), cause()))
}

/// Whether the local replica of a group is damaged, and is not simply being rebuilt.
fn is_corrupt(jetstream: &JetStream, group: GroupId) -> bool {
    jetstream.rebuilds.is_blocked(group) || jetstream.scrubber.unresolved_problem(group).is_some()
}

/// What `/healthz` finds in the server itself.
fn add_server(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let Some(mut failure) = server_failure(jetstream, &HealthQuery::default()) else { return };
    let kind = if failure == DISK_FULL {
        failure = format!("{failure}; {}", reclaimable(jetstream));
        kinds::DISK_FULL
    } else if is_corrupt(jetstream, GroupId::META) {
        kinds::CORRUPTION
    } else {
        kinds::SERVER_UNHEALTHY
    };
    found.push(kind.of(Affected::server(&jetstream.nodes.identity().name), failure));
}

/// What `/healthz` finds in the local replicas, also while a failure of the server keeps it from looking.
fn add_replicas(jetstream: &JetStream, connectivity: &Connectivity<'_>, found: &mut Vec<Problem>) {
    let (node, server) = (jetstream.nodes.node(), &jetstream.nodes.identity().name);
    let streams: Vec<CheckedStream> = jetstream.nodes.meta().read(|meta| {
        let here = meta.all_streams().filter(|stream| stream.replicas.contains(&node) && !stream.restoring);
        here.map(CheckedStream::of).collect()
    });
    for CheckedStream { group, account, name } in streams {
        let Some(failure) = replica_failure(jetstream, group) else { continue };
        let stream = Affected::stream(account.as_str(), &name);
        let leaderless =
            jetstream.host.replica(group).filter(|replica| replica.group().leader_seen().is_none());
        if !failure.ends_with(NO_LEADER) {
            let kind = if is_corrupt(jetstream, group) { kinds::CORRUPTION } else { kinds::SERVER_UNHEALTHY };
            found.push(kind.of(stream.on(server), format!("{server} {failure}")));
        }
        let announced = jetstream.server.directory().ready_leader(group);
        found.extend(leaderless.map(|replica| connectivity.missing_leader(&replica.assignment(), announced)));
    }
}

fn add_followers(
    jetstream: &JetStream,
    config: &Levee,
    connectivity: &Connectivity<'_>,
    group: &Group,
    stream: &Affected,
    found: &mut Vec<Problem>,
) {
    let status = group.status();
    let is_at_risk = is_quorum_at_risk(jetstream, config, group, &status);
    let mut has_impaired_voter = false;
    for follower in status.replicas.iter().filter(|follower| follower.node != jetstream.nodes.node()) {
        let Some(state) = impairment(jetstream, config, group, follower) else { continue };
        let state =
            if connectivity.is_behind_broken_link(follower.node) { "is behind a broken link" } else { state };
        let votes = status.voters.contains(&follower.node);
        has_impaired_voter |= votes;
        let kind = if is_at_risk && votes { kinds::QUORUM_AT_RISK } else { kinds::STREAM_DEGRADED };
        let server = jetstream.nodes.name(follower.node);
        let progress = if state == CATCHING_UP { progress(group, follower) } else { String::new() };
        let cause = match server.as_str() {
            REMOVED_SERVER => "one of its servers was removed".to_owned(),
            _ => format!("{server} {state}{progress}"),
        };
        found.push(kind.of(stream.clone().on(&server), cause));
    }
    if is_at_risk && !has_impaired_voter {
        let voters: Vec<String> = status.voters.iter().map(|node| jetstream.nodes.name(*node)).collect();
        let cause = format!("needs all of its voters: {}", voters.join(", "));
        found.push(kinds::QUORUM_AT_RISK.of(stream.clone(), cause));
    }
}

/// How far a follower that is catching up has come.
fn progress(group: &Group, follower: &ReplicaStatus) -> String {
    match group.snapshot_progress_of(follower.node) {
        Some(snapshot) => format!(
            ": {}% of a snapshot of {} MiB, {} MiB sent",
            snapshot.percent(),
            snapshot.total_bytes.div_ceil(1 << 20),
            snapshot.received_bytes >> 20
        ),
        None => format!(": {} log entries behind", follower.lag),
    }
}

/// Names the first key of a stream or its consumers that no subject has, or else the topic configs that are ignored. The subjects
/// may have changed since a key was set.
fn ineffective_setting(led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let cause = led.replica.read(|machine, _| {
        let config = machine.config()?;
        let impossible_key = key_token::of_stream(config).or_else(|| {
            machine.consumers().find_map(|(name, ledger)| {
                Some(format!(
                    "consumer {name} orders nothing: {}",
                    key_token::of_consumer(ledger.config(), config)?
                ))
            })
        });
        impossible_key.or_else(|| {
            // All reasons would exceed the length of a cause.
            let mut ignored = in_effect::ignored(config).into_iter();
            let first = ignored.next()?.to_string();
            Some(ignored.fold(first, |cause, other| format!("{cause}; nor is {}", other.name)))
        })
    })?;
    // All partitions have the setting, so their problems merge into one.
    let whole = Some(led.replica.assignment().config.whole_name().to_owned());
    Some(kinds::SETTING_INEFFECTIVE.of(Affected { stream: whole, ..stream.clone() }, cause))
}

/// Names the first consumer of a stream whose dead letters are refused.
fn waiting_dead_letters(led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    // Copied, so that no driver is locked under the stream's lock.
    let waiting: Vec<_> = led.replica.read(|machine, _| {
        let consumers = machine.consumers().filter(|(_, ledger)| ledger.ack_state().num_dead() > 0);
        consumers.map(|(name, _)| name.clone()).collect()
    });
    let mut drivers = waiting.iter().filter_map(|name| led.leader.consumers.driver(name));
    let failing = drivers.find(|driver| driver.retries_dead_letters())?;
    let cause = format!("consumer {} cannot store its dead letters", failing.name());
    Some(kinds::DEAD_LETTERS_WAITING.of(stream.clone(), cause))
}

/// Names the first stream that has not confirmed a stream's republished copies.
fn waiting_copies(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let (destination, from) =
        led.replica.read(|machine, _| machine.unconfirmed_copies().clone()).pop_first()?;
    let name = jetstream.server.directory().name(destination)?;
    let cause = format!("stream {name} has not confirmed the republished copies from sequence {from} on");
    Some(kinds::COPIES_WAITING.of(stream.clone(), cause))
}

/// Names the oldest open transaction of a stream, if readers have been waiting for it for long. A standby has its origin's.
fn blocking_transaction(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let now = jetstream.server.clock().now();
    let cause = led.replica.read(|machine, _| {
        let oldest = machine.open_transactions().next().filter(|_| !machine.site().is_frozen())?;
        let age = now.since(Timestamp(oldest.opened_at));
        (age > TRANSACTION_AGE_MAX).then(|| {
            let (name, first, seconds) = (&oldest.name, oldest.first_seq(), age.to_std().as_secs());
            format!("transaction {name:?} has been open for {seconds} s, and holds back readers from sequence {first} on")
        })
    })?;
    Some(kinds::TRANSACTION_BLOCKING.of(stream.clone(), cause))
}

/// A stream's time never goes back, so it stays ahead after a clock that was ahead has been corrected.
fn time_ahead(jetstream: &JetStream, led: &LeaderHandle, stream: &Affected) -> Option<Problem> {
    let (time, ahead) = (led.replica.now(jetstream.server.clock()), led.leader.clock().ahead());
    (ahead > TIME_AHEAD_MAX).then(|| {
        let seconds = ahead.to_std().as_secs();
        let cause = format!("its time is {seconds} s ahead of the clocks, so a new message is dated {time}");
        kinds::STREAM_TIME_AHEAD.of(stream.clone(), cause)
    })
}

/// Says whether waiting for the store's cleaning will free space.
fn reclaimable(jetstream: &JetStream) -> String {
    format!(
        "{} MiB of removed messages can be reclaimed",
        jetstream.server.storage().reclaimable_bytes() >> 20
    )
}

/// The disk and the limits of streams.
fn add_space(jetstream: &JetStream, found: &mut Vec<Problem>) {
    let name = &jetstream.nodes.identity().name;
    let is_low = |free: u64, size: u64| free < size / 100 * FREE_PERCENT_MIN;
    if jetstream.server.storage().disk_usage().is_ok_and(|disk| is_low(disk.free, disk.total)) {
        let cause = format!(
            "server {name} has less than {FREE_PERCENT_MIN}% of its disk free; {}",
            reclaimable(jetstream)
        );
        found.push(kinds::DISK_FILLING.of(Affected::server(name), cause));
    }
    let replicas = jetstream.host.replicas().all();
    for (storage, option) in [(StorageType::File, "max_file"), (StorageType::Memory, "max_mem")] {
        for account in jetstream.host.quota().full_accounts(storage) {
            let cause =
                format!("account {account} has reached its {option}, and its streams refuse publishes");
            let affected = Affected { account: Some(account.to_string()), ..Affected::default() };
            found.push(kinds::ACCOUNT_LIMIT_REACHED.of(affected, cause));
        }
        let Some(max) = jetstream.host.quota().max(storage).filter(|max| *max > 0) else { continue };
        let counted = replicas.iter().filter(|replica| replica.assignment().config.storage == storage);
        let used: u64 = counted.map(|replica| replica.bytes()).sum();
        if !jetstream.host.quota().has_room(storage) {
            let cause =
                format!("its streams have reached {option}, and those that it leads refuse publishes");
            found.push(kinds::STORAGE_LIMIT_REACHED.of(Affected::server(name), cause));
        } else if is_low(max.saturating_sub(used), max) {
            let cause = format!("its streams use more than {}% of {option}", 100 - FREE_PERCENT_MIN);
            found.push(kinds::STORAGE_LIMIT_NEAR.of(Affected::server(name), cause));
        }
    }
}
