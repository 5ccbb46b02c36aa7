//! Clients of the origin stream: publishers that retry, an operator that deletes and reconfigures, and readers that
//! expect to see everything acknowledged before the read began.

use std::sync::Arc;

use futures::future::join_all;
use levee_protocol::api::{DiscardPolicy, MessageDeleteRequest, PurgeRequest, call};
use levee_protocol::time::Nanos;

use crate::connection::Client;
use crate::injected_bug::InjectedBug;
use crate::publishing::{Answer, Publish, publish};
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;
use crate::{clock, consumers};

const STREAM: &str = StreamKind::Origin.name();

/// Optional headers that request a TTL or a rollup.
const ASKS: [&str; 5] = [
    "Nats-TTL: 1s\r\n",
    "Nats-TTL: 3s\r\n",
    "Nats-TTL: 3s\r\n",
    "Nats-Rollup: sub\r\n",
    "Nats-Rollup: all\r\n",
];

/// Publishes batches one at a time. Their messages must be stored in the order in which they were sent.
pub(crate) async fn publisher(world: Arc<World>, number: u64) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, &format!("publisher {number}")));
    let (mut next, mut last_known) = (0, 0);
    while !world.is_closing() {
        let mut batch = Vec::new();
        for _ in 0..rng.pick(&[1, 1, 1, 2, 2, 5, 15]) {
            next += 1;
            let mut message =
                Publish::new(format!("sim.{}", rng.below(12)), format!("p{number}-{next}"), &mut rng);
            message.has_id = rng.percent(80);
            if rng.percent(5) {
                message.headers += &format!("Nats-Expected-Last-Sequence: {last_known}\r\n");
            }
            if rng.percent(world.plan.asking) {
                message.headers += rng.pick(&ASKS);
            }
            batch.push(message);
        }
        publish(&client, StreamKind::Origin, &mut rng, batch, |message, answer| {
            if let Answer::Stored { seq, is_duplicate: false } = answer {
                if seq.0 <= last_known {
                    world
                        .oracle
                        .violated(format!("{} was stored as {seq}, after {last_known}", message.word));
                }
                last_known = seq.0;
            }
        })
        .await;
        tokio::time::sleep(world.plan.pause(&mut rng, world.plan.publish_pause_ms)).await;
    }
}

/// Deletes messages, purges, changes limits, pauses and updates consumers, and advances the stream's clock.
pub(crate) async fn operator(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "operator"));
    while !world.is_closing() {
        tokio::time::sleep(world.plan.pause(&mut rng, 600)).await;
        let totals = world.oracle.model().totals();
        let seq = rng.between(totals.first.min(totals.last), totals.last + 1);
        match (rng.below(100), rng.choose(world.plan.consumers.iter().collect())) {
            (0..50, _) => {
                let request = MessageDeleteRequest { seq, no_erase: rng.percent(70) };
                if client.call(&call::message_delete(STREAM, &request)).await.is_ok()
                    && world.oracle.model().live().contains_key(&seq)
                {
                    world
                        .oracle
                        .violated(format!("the deletion of {seq} was acknowledged, and it is still there"));
                }
            }
            (50..58, _) => purge(&client, &mut rng, seq).await,
            (58..64, _) => {
                let mut config = world.plan.config(StreamKind::Origin);
                config.max_msgs = rng.pick(&[-1, 30, 200, config.max_msgs]);
                let _ = client.call(&call::stream_update(&config)).await;
            }
            (64..72, Some(config)) => {
                let until = rng
                    .percent(75)
                    .then(|| clock::wall().plus(Nanos::from_millis(rng.pick(&[200, 600, 2000]))));
                let _ = client.call(&call::consumer_pause(STREAM, &config.name, until)).await;
            }
            (72..80, Some(config)) => {
                let bounds = (rng.pick(&[300, 1000, 4000]), rng.pick(&[1, 3, 10, 100]));
                let _ = client.call(&consumers::update(config, bounds)).await;
            }
            _ => world.leading(StreamKind::Origin).into_iter().for_each(|leader| leader.tick()),
        }
    }
}

async fn purge(client: &Client, rng: &mut Rng, seq: u64) {
    let request = match rng.below(4) {
        0 => PurgeRequest { seq, ..PurgeRequest::default() },
        1 => PurgeRequest { keep: rng.between(1, 30), ..PurgeRequest::default() },
        2 => PurgeRequest { filter: format!("sim.{}", rng.below(12)), ..PurgeRequest::default() },
        _ => PurgeRequest::default(),
    };
    send_purge(client, &request).await;
}

async fn send_purge(client: &Client, request: &PurgeRequest) {
    let before = client.world.oracle.last_index();
    if let Ok(count) = client.call(&call::stream_purge(STREAM, request)).await {
        client.world.oracle.purged_after(before, count);
    }
}

/// Sends a few purges and lower limits at a time, so that they meet each other's sweeps.
pub(crate) async fn remover(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "remover");
    loop {
        tokio::time::sleep(rng.millis(1000, 5000)).await;
        if world.is_closing() {
            return;
        }
        let requests: Vec<_> =
            (0..rng.between(1, 4)).map(|_| remove(&world, Rng::new(rng.draw(), "removal"))).collect();
        join_all(requests).await;
    }
}

async fn remove(world: &Arc<World>, mut rng: Rng) {
    tokio::time::sleep(rng.millis(0, 40)).await;
    let (client, mut config) = (Client::new(world), world.plan.config(StreamKind::Origin));
    // The model does not predict what a stream refuses while its subjects exceed their limit.
    if config.discard == DiscardPolicy::Old && rng.percent(40) {
        if rng.percent(50) {
            config.max_msgs = rng.pick(&[5, 15, 30]);
        }
        if rng.percent(50) {
            config.max_msgs_per_subject = rng.pick(&[1, 2, 3]);
        }
        let _ = client.call(&call::stream_update(&config)).await;
        return;
    }
    let filter = match rng.below(3) {
        0 => String::new(),
        1 => "sim.*".to_owned(),
        _ => format!("sim.{}", rng.below(12)),
    };
    let totals = world.oracle.model().totals();
    let request = match rng.below(3) {
        0 => PurgeRequest { filter, seq: 0, keep: 0 },
        1 => PurgeRequest { filter, seq: 0, keep: rng.pick(&[1, 2, 5, 10]) },
        _ => {
            PurgeRequest { filter, seq: rng.between(totals.first.min(totals.last), totals.last + 1), keep: 0 }
        }
    };
    send_purge(&client, &request).await;
}

/// Reads from a random replica and checks that it has everything acknowledged before the read.
pub(crate) async fn reader(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "reader");
    while !world.is_closing() {
        tokio::time::sleep(world.plan.pause(&mut rng, 200)).await;
        let (acknowledged, _) = world.oracle.acknowledged();
        let Some(stream) = world.any_replica(StreamKind::Origin, &mut rng) else { continue };
        let skips_barrier = world.plan.injected_bug == InjectedBug::ReadWithoutBarrier;
        let stream = if skips_barrier { Some(stream) } else { stream.after_barrier().await };
        if let Some(stream) = stream.filter(|stream| stream.replica.group().applied_next() <= acknowledged) {
            world.oracle.violated(format!(
                "{stream}: a read returned before entry {acknowledged}, which was acknowledged"
            ));
        }
    }
}
