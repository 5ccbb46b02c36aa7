//! Key-value gets, creates and updates are linearizable while keys expire, and servers are killed, paused and partitioned,
//! and replicas move.
//!
//! `LEVEE_HISTORY_SEED=17` runs another seed, `LEVEE_HISTORY_ROUNDS=50` a longer history.

mod checker;
mod clients;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::{Client, jetstream};
use futures::future::{join, join_all};
use levee_tests::client::{api_ok, holders, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::history::{self, Action, Operation, Verdict, Written};
use levee_tests::network::{self, Network};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::timeout;

use self::clients::{Recorder, revision};

const STREAM: &str = "KV_LINEAR";
/// Client `n` stays with server `n % nodes`. Besides these, each server has one that only reads, so that gets keep arriving
/// at a deposed leader while its writes time out.
const WRITERS: usize = 9;
/// The writes that must succeed during a fault, and again after it.
const WRITES_PER_PHASE: usize = 5;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fault {
    Kill,
    Pause,
    Partition,
    /// The leader is replaced, and still reaches one follower.
    Depose,
    /// The same, just after a follower's replica has begun to move to another server.
    DeposeDuringMove,
}

#[derive(Clone, Copy)]
struct Scenario {
    test: &'static str,
    nodes: usize,
    replicas: usize,
    /// The faults of each round.
    faults: &'static [Fault],
}

#[tokio::test]
async fn key_value_histories_are_linearizable_under_kills_pauses_and_partitions() -> Result<()> {
    let test = "linearizability::key_value_histories_are_linearizable_under_kills_pauses_and_partitions";
    let faults = &[Fault::Kill, Fault::Pause, Fault::Partition, Fault::Depose];
    check(Scenario { test, nodes: 3, replicas: 3, faults }).await
}

#[tokio::test]
async fn histories_are_linearizable_when_two_of_five_voters_are_cut_off() -> Result<()> {
    let test = "linearizability::histories_are_linearizable_when_two_of_five_voters_are_cut_off";
    check(Scenario { test, nodes: 5, replicas: 5, faults: &[Fault::Depose; 2] }).await
}

#[tokio::test]
async fn histories_are_linearizable_when_the_leader_is_deposed_during_a_change_of_members() -> Result<()> {
    let test =
        "linearizability::histories_are_linearizable_when_the_leader_is_deposed_during_a_change_of_members";
    check(Scenario { test, nodes: 4, replicas: 3, faults: &[Fault::DeposeDuringMove; 2] }).await
}

async fn check(scenario: Scenario) -> Result<()> {
    let Scenario { test, nodes, .. } = scenario;
    let Some(checker) = tools::history_checker() else {
        return skip::missing(test, "check-history is not built; run deploy/test");
    };
    if !network::is_within() {
        return tokio::task::spawn_blocking(move || network::run_within(test)).await?;
    }
    let (seed, rounds) = (variable("LEVEE_HISTORY_SEED", 1)?, variable("LEVEE_HISTORY_ROUNDS", 1)?);
    let mut network = Network::new(nodes)?;
    let mut cluster = Cluster::with(Setup { nodes, hosts: network.hosts(), ..Setup::default() }).await?;

    let history = record(&mut cluster, &mut network, scenario, seed, rounds).await?;

    println!("seed {seed}: {}", summary(&history));
    let file = cluster.dir().join("history");
    if let Verdict::Violation(output) = history::check(&checker, &history, &file).await? {
        if cluster.program().is_levee() {
            bail!("{output}\nLEVEE_TESTS_KEEP=1 keeps the history and the diagram");
        }
        skip::not_claimed(test, "nats-server lets any replica answer, and this history is not linearizable");
        return Ok(());
    }
    let stale = with_stale_read(history).context("no get follows a write")?;
    let verdict = history::check(&checker, &stale, &file.with_extension("stale")).await?;
    ensure!(verdict != Verdict::Linearizable, "the checker accepts this history with a stale read");
    Ok(())
}

/// Runs the clients during `rounds` rounds of faults.
async fn record(
    cluster: &mut Cluster,
    network: &mut Network,
    scenario: Scenario,
    seed: u64,
    rounds: u64,
) -> Result<Vec<Operation>> {
    let Scenario { nodes, replicas, .. } = scenario;
    // The client library allows TTLs only together with delete markers, which would be writes that no client has made.
    let config = json!({
        "name": STREAM, "subjects": ["$KV.LINEAR.>"], "num_replicas": replicas, "max_msgs_per_subject": 1,
        "discard": "new", "allow_direct": true, "allow_msg_ttl": true,
    });
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.KV_LINEAR", &config).await?;
    let mut stores = Vec::new();
    for client in 0..nodes + WRITERS {
        let context = jetstream::new(cluster.client(client % nodes).await?);
        let open = async || Ok(Some(context.get_key_value("LINEAR").await?));
        let store = wait_until("the server knows the bucket", PATIENCE, open).await?;
        stores.push((context, store));
    }
    let recorder = Recorder::new();
    let clients = stores.iter().enumerate().map(|(client, store)| {
        recorder.run_client(client, store, if client < nodes { 0.0 } else { 0.6 }, seed)
    });
    let faults = async {
        let injected = inject(cluster, network, &recorder, scenario, seed, rounds).await;
        recorder.stop();
        injected
    };
    join(faults, join_all(clients)).await.0?;
    let read_all = async || Ok(recorder.read_all(0, &stores[0].1).await.then_some(()));
    wait_until("all keys are read", PATIENCE, read_all).await?;
    Ok(recorder.into_history())
}

/// Each round has each of the scenario's faults. The first round hits the leader, later ones sometimes a follower.
async fn inject(
    cluster: &mut Cluster,
    network: &mut Network,
    recorder: &Recorder,
    scenario: Scenario,
    seed: u64,
    rounds: u64,
) -> Result<()> {
    let (mut rng, nodes) = (StdRng::seed_from_u64(seed), scenario.nodes);
    let observer = cluster.any_client().await?;
    wait_for_writes(recorder, nodes, |_| true).await?;
    for round in 0..rounds {
        let mut faults = scenario.faults.to_vec();
        faults.shuffle(&mut rng);
        for fault in faults {
            let leading = cluster.index_of(&leader(&observer, STREAM).await?)?;
            let may_hit_follower = round > 0 && !matches!(fault, Fault::Depose | Fault::DeposeDuringMove);
            let node =
                if may_hit_follower && rng.random_bool(0.25) { (leading + 1) % nodes } else { leading };
            let what = format!("{fault:?} of n{}, while n{} leads", node + 1, leading + 1);
            println!("{:?}: {what}", recorder.now());
            let leaving = match fault {
                Fault::DeposeDuringMove => Some(begin_move(&observer, cluster.node(node).name()).await?),
                _ => None,
            };
            let mut affected = vec![node];
            match fault {
                Fault::Kill => drop(cluster.kill(node)?),
                Fault::Pause => cluster.pause(node)?,
                Fault::Partition => network.isolate(node)?,
                Fault::Depose | Fault::DeposeDuringMove => {
                    affected = depose(cluster, network, scenario, node).await?;
                }
            }
            wait_for_writes(recorder, nodes, |other| !affected.contains(&other))
                .await
                .with_context(|| format!("during {what}"))?;
            // Varies which of the affected server's timeouts have expired when it returns.
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..1000))).await;
            match fault {
                Fault::Kill => cluster.start(node)?,
                Fault::Pause => cluster.resume(node)?,
                Fault::Partition | Fault::Depose | Fault::DeposeDuringMove => network.heal()?,
            }
            wait_for_writes(recorder, nodes, |other| other == node)
                .await
                .with_context(|| format!("after {what}"))?;
            if let Some(leaving) = leaving {
                let has_left =
                    async || Ok((!holders(&observer, STREAM).await?.contains(&leaving)).then_some(()));
                wait_until("the replica has moved", PATIENCE, has_left).await?;
                replicas_current(&observer, STREAM, scenario.replicas).await?;
            }
        }
    }
    wait_until("an expired lock is taken over", PATIENCE, async || Ok(recorder.has_takeover().then_some(())))
        .await
}

/// Begins to move a follower's replica, and returns the name of its server.
async fn begin_move(client: &Client, leading: &str) -> Result<String> {
    let follower = holders(client, STREAM).await?.into_iter().find(|holder| holder != leading);
    let follower = follower.context("the stream has no follower")?;
    wait_until("the move is accepted", PATIENCE, async || {
        // An attempt without a response may have succeeded.
        if holders(client, STREAM).await?.contains(&follower) {
            api_ok(client, &format!("STREAM.PEER.REMOVE.{STREAM}"), &json!({ "peer": follower })).await?;
        }
        Ok(Some(()))
    })
    .await?;
    Ok(follower)
}

/// Has the leader replaced while it reaches a follower, and returns the servers that cannot reach its successor.
async fn depose(
    cluster: &Cluster,
    network: &mut Network,
    scenario: Scenario,
    old: usize,
) -> Result<Vec<usize>> {
    let Scenario { nodes, replicas, .. } = scenario;
    let neighbor = (old + 1) % nodes;
    if replicas >= 5 {
        for other in (0..nodes).filter(|other| ![old, neighbor].contains(other)) {
            network.cut(old, other)?;
            network.cut(neighbor, other)?;
        }
        return Ok(vec![old, neighbor]);
    }
    // Among three voters, a follower that reaches its leader prevents the election.
    let client = cluster.client(neighbor).await?;
    network.isolate(old)?;
    let next = wait_until("another server leads", PATIENCE, async || {
        // A request may wait for the old leader.
        let Ok(next) = timeout(Duration::from_millis(100), leader(&client, STREAM)).await else {
            return Ok(None);
        };
        Ok(Some(cluster.index_of(&next?)?).filter(|next| *next != old))
    })
    .await?;
    network.heal()?;
    network.cut(old, next)?;
    Ok(vec![old])
}

/// Waits until new writes succeed through the selected servers.
async fn wait_for_writes(
    recorder: &Recorder,
    nodes: usize,
    is_selected: impl Fn(usize) -> bool,
) -> Result<()> {
    let since = recorder.now();
    let counts = |operation: &Operation| {
        operation.called >= since && is_selected(operation.client % nodes) && is_stored(&operation.action)
    };
    wait_until("writes succeed", PATIENCE, async || {
        Ok((recorder.count(counts) >= WRITES_PER_PHASE).then_some(()))
    })
    .await
}

fn is_stored(action: &Action) -> bool {
    !matches!(action, Action::Get(_)) && revision(action).is_some()
}

/// Changes the last get that was called after an update had returned, so that it returns the replaced entry.
fn with_stale_read(mut history: Vec<Operation>) -> Option<Vec<Operation>> {
    let replaced_entry = |get: &Operation| {
        let of_key = || history.iter().filter(|other| other.key == get.key && other.returned < get.called);
        let replaced = of_key().rev().find_map(|other| match other.action {
            Action::Update(_, expected, Written::Revision(_)) => Some(expected),
            _ => None,
        })?;
        of_key().find_map(|other| match &other.action {
            Action::Get(Some((value, revision)))
            | Action::Create(value, Written::Revision(revision))
            | Action::Update(value, _, Written::Revision(revision)) => {
                (*revision == replaced).then(|| (value.clone(), replaced))
            }
            _ => None,
        })
    };
    let gets = history.iter().enumerate().filter(|(_, operation)| matches!(operation.action, Action::Get(_)));
    let (at, entry) = gets.rev().find_map(|(at, get)| Some((at, replaced_entry(get)?)))?;
    history[at].action = Action::Get(Some(entry));
    Some(history)
}

fn summary(history: &[Operation]) -> String {
    let (mut gets, mut stored, mut conflicts, mut unknown) = (0, 0, 0, 0);
    for operation in history {
        match &operation.action {
            Action::Get(_) => gets += 1,
            Action::Create(_, written) | Action::Update(_, _, written) => match written {
                Written::Revision(_) => stored += 1,
                Written::Conflict => conflicts += 1,
                Written::Unknown => unknown += 1,
            },
        }
    }
    format!("{gets} gets; writes: {stored} stored, {conflicts} conflicts, {unknown} unknown")
}

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name}={text}")))
}
