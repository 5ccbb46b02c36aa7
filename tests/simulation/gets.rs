//! A stream that keeps every message, and is read by direct gets, which must be linearizable.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::Endpoint;
use levee_protocol::ids::Seq;
use levee_protocol::wire::headers::HeaderBlock;
use serde_json::{Value, json};

use crate::connection::Client;
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::publishing::{Publish, store};
use crate::rng::Rng;
use crate::streams::{Stream, StreamKind};
use crate::world::World;

const STREAM: StreamKind = StreamKind::Served;
/// Short, so that a reader meets a deposed leader several times.
const GET_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) async fn publisher(world: Arc<World>, number: u64) {
    let (client, mut rng) =
        (Client::new(&world), Rng::new(world.seed, &format!("publisher for gets {number}")));
    while !world.is_closing() {
        let message =
            Publish::new(format!("served.{}", rng.below(12)), format!("v{}", world.next_id()), &mut rng);
        store(&client, STREAM, &mut rng, message).await;
        tokio::time::sleep(world.plan.pause(&mut rng, 300)).await;
    }
}

/// Gets the last message or an acknowledged one, often from a server that believes it leads.
pub(crate) async fn reader(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "reader of gets"));
    while !world.is_closing() {
        tokio::time::sleep(rng.millis(5, 200)).await;
        let (_, acknowledged) = world.oracles[&STREAM].acknowledged();
        let leaders = world.replicas(Site::East, STREAM.name()).into_iter().filter(Stream::leads).collect();
        let mut local = None;
        match rng.choose(leaders).filter(|_| rng.percent(70)) {
            Some(leader) if world.plan.injected_bug == InjectedBug::LeaderReadsAlone => {
                local = Some(leader.replica.read(|machine, _| machine.last_seq()))
            }
            Some(leader) => client.connect_to(&leader.process),
            None => client.disconnect(),
        }
        let (wanted, request) = match rng.between(0, acknowledged.0) {
            seq if seq > 0 && rng.percent(30) => (Seq(seq), json!({ "seq": seq })),
            _ => (acknowledged, json!({ "last_by_subj": "served.>" })),
        };
        let found = if local.is_some() { local } else { get(&client, &request).await };
        if let Some(found) = found.filter(|found| *found < wanted) {
            world.oracle.violated(format!(
                "a direct get returned {found} for {request} after {acknowledged} was acknowledged"
            ));
        }
    }
}

/// Checks the message that a get returns, and returns its sequence. `None` if the get was refused or timed out.
async fn get(client: &Client, request: &Value) -> Option<Seq> {
    let subject = Endpoint::DirectGet.target(&[STREAM.name()]).subject();
    let response =
        client.request(subject.as_bytes(), "", request.to_string().as_bytes(), GET_TIMEOUT).await?;
    if response.header.starts_with(b"NATS/1.0 404") {
        return Some(Seq::NONE);
    }
    let seq = HeaderBlock(&response.header).get_str("Nats-Sequence")?.parse().ok()?;
    let oracle = &client.world.oracles[&STREAM];
    if oracle.model().ever(seq).is_none_or(|stored| stored.payload != response.payload) {
        oracle.violated(format!("a get of {seq} returned corrupt bytes: {response:?}"));
    }
    client.world.trace.count("gets");
    Some(Seq(seq))
}
