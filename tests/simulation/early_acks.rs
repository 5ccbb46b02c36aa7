//! Streams that acknowledge publishes before their sync, under power cuts that are aimed at them and under the usual faults.
//!
//! Such a stream may lose messages, so it has no [oracle](crate::oracle). The [checks] compare its PubAcks with what it holds at
//! the end, and with what each power cut has really taken from each disk. Readers use disposable consumers meanwhile, also on
//! streams without the option, which must lose nothing for that.

pub(crate) mod checks;

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::site::standby_config;
use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ConsumerCreateRequest, DeliverPolicy, StreamConfig, StreamSource, call, fsync,
};
use levee_protocol::ids::Seq;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::checks::Ack;
use crate::connection::Client;
use crate::faults;
use crate::host::{Host, Site};
use crate::injected_bug::InjectedBug;
use crate::plan::Feature;
use crate::rng::Rng;
use crate::world::{Loss, World, eventually, in_time};

/// The streams, with their numbers of replicas.
const STREAMS: [(&str, usize); 5] =
    [("EARLY_1", 1), ("EARLY_2", 2), ("EARLY_3", 3), ("SYNCED_1", 1), ("SYNCED_3", 3)];
/// The stream at which the power cuts are aimed. It has the mirror and the standby.
const TARGET: &str = "EARLY_3";
const MIRROR: &str = "EARLY_MIRROR";
const ACK_TIMEOUT: Duration = Duration::from_millis(300);
/// After so long without a publish, a power cut must go unreported.
const IDLE: Duration = Duration::from_secs(3);

pub(crate) async fn run(world: Arc<World>) -> Result<(), String> {
    let world = &world;
    let client = Client::new(world);
    for (name, replicas) in STREAMS {
        let option = if is_synced(name) { fsync::ALWAYS } else { fsync::BACKGROUND };
        client.require(&call::stream_create(&config(name, replicas, option))).await?;
    }
    let mirror = Some(StreamSource { name: TARGET.to_owned(), ..StreamSource::default() });
    let mirror = StreamConfig { name: MIRROR.to_owned(), mirror, num_replicas: 3, ..StreamConfig::default() };
    client.require(&call::stream_create(&mirror)).await?;
    if world.plan.has(Feature::Sites) {
        let standby = standby_config(&config(TARGET, 3, fsync::BACKGROUND), Site::East.name(), 1);
        Client::of(world, Site::West).require(&call::stream_create(&standby)).await?;
    }
    let (mut working, mut watching) = (JoinSet::new(), JoinSet::new());
    watching.spawn(checks::collect_reports(Arc::clone(world)));
    let mut reading = JoinSet::new();
    let mut start_clients = |synced: bool| {
        for (stream, _) in STREAMS.into_iter().filter(|(stream, _)| is_synced(stream) == synced) {
            working.spawn(publish(Arc::clone(world), stream));
            reading.spawn(read(Arc::clone(world), stream));
        }
    };
    start_clients(false);

    let mut rng = Rng::new(world.seed, "power cuts");
    for _ in 0..rng.between(1, 4) {
        sleep(rng.millis(500, 1500)).await;
        cut_power(world, &mut rng).await?;
    }
    // Their syncs cover all streams of a server, and would have left little for the aimed cuts to take.
    start_clients(true);
    if rng.percent(50) {
        working.spawn(toggle(Arc::clone(world)));
    }
    faults::inject(world).await;
    world.trace.note(format_args!("everything has healed"));
    world.close();
    in_time("the clients' work", async { Ok(working.join_all().await) }).await?;
    in_time("the last publishes", publish_to_each(&client)).await?;
    eventually(|| checks::have_converged(world)).await?;
    checks::check(world)?;

    // Neither a stream that is only read nor one that was stopped in order is at risk.
    let reports = checks::reports(world)?;
    sleep(IDLE).await;
    restart_all(world, async |host| world.crash(host, Loss::AllBut(0))).await;
    in_time("the publishes after a power cut", publish_to_each(&client)).await?;
    restart_all(world, async |host| {
        world.stop(host).await;
        host.disk().crash();
    })
    .await;
    // A killed process loses nothing.
    in_time("the publishes after a stop", publish_to_each(&client)).await?;
    restart_all(world, async |host| world.crash(host, Loss::Nothing)).await;
    in_time("the publishes after a kill", publish_to_each(&client)).await?;
    eventually(|| checks::have_converged(world)).await?;
    if checks::reports(world)? != reports {
        return Err("a loss is reported although no server has lost unsynced writes".to_owned());
    }
    if let Some(ended) = reading.try_join_next() {
        return Err(ended.map_err(|error| error.to_string())?);
    }
    checks::check(world)
}

fn is_synced(stream: &str) -> bool {
    stream.starts_with("SYNCED")
}

fn config(name: &str, num_replicas: usize, option: &str) -> StreamConfig {
    StreamConfig {
        name: name.to_owned(),
        subjects: vec![name.to_owned()],
        num_replicas: num_replicas.try_into().expect("it is small"),
        metadata: [(fsync::KEY.to_owned(), option.to_owned())].into(),
        ..StreamConfig::default()
    }
}

async fn restart_all(world: &Arc<World>, end: impl AsyncFn(&Host)) {
    for host in &world.hosts {
        end(host).await;
    }
    world.hosts.iter().for_each(|host| world.start(host));
}

async fn publish(world: Arc<World>, stream: &'static str) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, stream));
    while !world.is_closing() {
        if !publish_once(&client, stream, rng.percent(3)).await {
            client.disconnect();
            sleep(ACK_TIMEOUT / 3).await;
        }
        sleep(rng.millis(1, if stream == TARGET { 25 } else { 80 })).await;
    }
}

/// Reads a stream's last message through one disposable consumer after another. Returns only with a complaint.
async fn read(world: Arc<World>, stream: &'static str) -> String {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, &format!("reader of {stream}")));
    loop {
        let (name, inbox) = (format!("reader{}", world.next_id()), client.inbox());
        let _deliveries = client.subscribe(&inbox);
        let config = ConsumerConfig {
            name: name.clone(),
            deliver_subject: inbox,
            deliver_policy: DeliverPolicy::Last,
            ack_policy: AckPolicy::None,
            mem_storage: true,
            ..ConsumerConfig::default()
        };
        let request = ConsumerCreateRequest {
            stream_name: stream.to_owned(),
            config,
            ..ConsumerCreateRequest::default()
        };
        let acked = world.early_acks.last_synced(stream);
        if let Ok(info) = client.call(&call::consumer_create(&request)).await {
            // A create that a new leader has repeated shows no position.
            let before_last = info.delivered.stream_seq.0;
            if before_last > 0 && before_last + 1 < acked.0 {
                return format!(
                    "a consumer of {stream} starts after {before_last}, although {acked} was acknowledged"
                );
            }
            world.trace.count("disposable consumers");
            // Its progress gets an entry if it lives long enough.
            sleep(rng.millis(0, 150)).await;
            // Its inactivity ends it otherwise.
            let _ = client.call(&call::consumer_delete(stream, &name)).await;
        }
        sleep(rng.millis(1, 600)).await;
    }
}

/// The second message of each stream is acknowledged before its sync.
async fn publish_to_each(client: &Client) -> Result<(), String> {
    for (stream, _) in STREAMS.into_iter().flat_map(|stream| [stream; 2]) {
        while !publish_once(client, stream, false).await {
            sleep(ACK_TIMEOUT).await;
        }
    }
    Ok(())
}

/// Returns whether the message was acknowledged.
async fn publish_once(client: &Client, stream: &'static str, needs_sync: bool) -> bool {
    let (world, sent) = (&client.world, Instant::now());
    let id = world.next_id().to_string();
    let sync = if needs_sync { format!("{}: {}\r\n", fsync::HEADER, fsync::ALWAYS) } else { String::new() };
    let headers = format!("Nats-Msg-Id: {id}\r\n{sync}");
    let Some(response) = client.request(stream.as_bytes(), &headers, id.as_bytes(), ACK_TIMEOUT).await else {
        return false;
    };
    let ack: serde_json::Value = serde_json::from_slice(&response.payload).unwrap_or_default();
    let Some(seq) = ack["seq"].as_u64().filter(|_| ack.get("error").is_none()) else { return false };
    world
        .early_acks
        .note_ack(world, Ack { stream, seq: Seq(seq), id, sent, is_synced: needs_sync || is_synced(stream) });
    true
}

/// Turns the option of the target off and on again.
async fn toggle(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "toggle"));
    for option in [fsync::ALWAYS, fsync::BACKGROUND].into_iter().cycle() {
        sleep(rng.millis(200, 1500)).await;
        let (asked, is_last) = (Instant::now(), world.is_closing());
        let updated = client.call(&call::stream_update(&config(TARGET, 3, option))).await;
        if updated.is_ok() && option == fsync::ALWAYS {
            world.early_acks.note_synced_before(TARGET, asked);
            world.trace.count("options turned off");
        }
        if is_last {
            return;
        }
    }
}

/// One round of power cuts while the target has unsynced messages.
async fn cut_power(world: &Arc<World>, rng: &mut Rng) -> Result<(), String> {
    let leader =
        eventually(|| world.leader(Site::East, TARGET).ok_or_else(|| format!("{TARGET} has no leader")))
            .await?;
    let holders = leader.replica.assignment().replicas.clone();
    let mut hosts: Vec<_> = world.hosts.iter().filter(|host| holders.contains(&host.node())).collect();
    drop(leader);
    // Lets the acks become early again after the last round.
    sleep(rng.millis(600, 1200)).await;
    hosts.rotate_left(rng.below(3) as usize);
    let [first, second, third] = hosts[..] else { return Err(format!("{TARGET} lacks a replica")) };
    let isolate = |host: &Host| world.isolate(|any| any.ip == host.ip);
    let kind = if world.plan.injected_bug == InjectedBug::None { rng.below(4) } else { 0 };
    world.trace.note(format_args!("power cuts of kind {kind}: {first}, {second}, {third}"));
    if kind == 0 {
        // One server loses power while another lags, and the two elect a leader. That must lose nothing.
        let lagging = isolate(third);
        if world.plan.injected_bug == InjectedBug::QuorumOfReceiptsCommits {
            world.fault_rates.forge_receipts_of(Some(third.node()));
        }
        sleep(rng.millis(1, 120)).await;
        world.fault_rates.forge_receipts_of(None);
        let _survivor = isolate(second);
        world.crash(first, Loss::AllBut(0));
        world.start(first);
        drop(lagging);
        sleep(rng.millis(2000, 9000)).await;
        return Ok(());
    }
    // A quorum loses power right after a PubAck. The third server survives with more, and is away for a while, or loses its
    // power too.
    publish_once(&Client::new(world), TARGET, false).await;
    let away = (kind == 1).then(|| isolate(third));
    let victims = if kind == 2 { &hosts[..] } else { &hosts[..2] };
    victims.iter().for_each(|host| world.crash(host, Loss::AllBut(rng.pick(&[0, 0, 50]))));
    for host in victims {
        sleep(rng.millis(1, 300)).await;
        world.start(host);
    }
    if kind == 1
        && rng.percent(60)
        && let Some(leader) = leader_of_a_blank_term(world).await
    {
        // Both end before the record arrives. The survivor then votes for the follower, whose log ends in a later term but
        // lacks messages.
        victims.iter().for_each(|host| world.crash(host, Loss::Nothing));
        sleep(rng.millis(50, 300)).await;
        world.start(if first.node() == leader.node() { second } else { first });
        world.trace.count("votes of survivors");
        drop(away);
        sleep(rng.millis(7000, 9000)).await;
        world.start(&leader);
        return Ok(());
    }
    if rng.percent(60) {
        interrupt_recovery(world, rng).await;
    }
    sleep(rng.millis(1000, 8000)).await;
    drop(away);
    Ok(())
}

/// Ends a leader that knows of a possible loss, at about the moment at which it records that.
async fn interrupt_recovery(world: &Arc<World>, rng: &mut Rng) {
    let is_recovering = |stream: &crate::streams::Stream| {
        let group = stream.replica.group();
        group.may_have_lost_entries()
            && group.leadership().borrow().leader == Some(stream.process.host.node())
    };
    let until = Instant::now() + Duration::from_secs(8);
    while Instant::now() < until {
        let found = world.replicas(Site::East, TARGET).into_iter().find(is_recovering);
        if let Some(host) = found.map(|stream| Arc::clone(&stream.process.host)) {
            sleep(rng.millis(0, 12)).await;
            world.crash(&host, rng.pick(&[Loss::Nothing, Loss::AllBut(0)]));
            world.trace.count("interrupted recoveries");
            sleep(rng.millis(1, 7000)).await;
            return world.start(&host);
        }
        sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until a suspect replica has committed the first entry of its term, and is about to record the loss.
async fn leader_of_a_blank_term(world: &World) -> Option<Arc<Host>> {
    let is_about_to_record = |stream: &crate::streams::Stream| {
        let group = stream.replica.group();
        group.may_have_lost_entries() && group.leadership().borrow().leading
    };
    let until = Instant::now() + Duration::from_secs(12);
    while Instant::now() < until {
        if let Some(stream) = world.replicas(Site::East, TARGET).into_iter().find(is_about_to_record) {
            return Some(Arc::clone(&stream.process.host));
        }
        sleep(Duration::from_millis(1)).await;
    }
    None
}
