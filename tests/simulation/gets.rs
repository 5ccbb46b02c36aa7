//! A stream that keeps every message, and is read by gets of both kinds, which must be linearizable.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::{ApiError, Endpoint, ResponseError, call};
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

/// Gets the last message or an acknowledged one, often from a server that believes it leads, or from one that
/// forwards to a leader which the others have replaced.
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
            None => match rng.choose(misled_followers(&world)) {
                Some(follower) => client.connect_to(&follower.process),
                None => client.disconnect(),
            },
        }
        let (wanted, request) = match rng.between(0, acknowledged.0) {
            seq if seq > 0 && rng.percent(30) => (Seq(seq), json!({ "seq": seq })),
            _ => (acknowledged, json!({ "last_by_subj": "served.>" })),
        };
        let (kind, found) = match local {
            Some(_) => ("a direct get", local),
            None if rng.percent(70) => ("a direct get", get(&client, &request).await),
            None => ("a message get", get_through_api(&client, &request).await),
        };
        if let Some(found) = found.filter(|found| *found < wanted) {
            world.oracle.violated(format!(
                "{kind} returned {found} for {request} after {acknowledged} was acknowledged"
            ));
        }
    }
}

/// The followers whose servers would forward a get to another node than the leader with the latest term.
fn misled_followers(world: &World) -> Vec<Stream> {
    let mut replicas = world.replicas(Site::East, STREAM.name());
    let leaderships = replicas.iter().map(|stream| *stream.replica.group().leadership().borrow());
    let latest = leaderships.max_by_key(|now| (now.raft_term, now.leading)).and_then(|now| now.leader);
    replicas.retain(|stream| {
        let known = stream.process.jetstream.server.directory().leader(stream.replica.group_id());
        !stream.leads() && known.is_some() && known != latest
    });
    replicas
}

/// The sequence that a direct get returns. `None` if the get was refused or timed out.
async fn get(client: &Client, request: &Value) -> Option<Seq> {
    let subject = Endpoint::DirectGet.target(&[STREAM.name()]).subject();
    let response =
        client.request(subject.as_bytes(), "", request.to_string().as_bytes(), GET_TIMEOUT).await?;
    if response.header.starts_with(b"NATS/1.0 404") {
        return Some(Seq::NONE);
    }
    let seq = HeaderBlock(&response.header).get_str("Nats-Sequence")?.parse().ok()?;
    Some(checked(&client.world, seq, &response.payload))
}

/// The same for a `STREAM.MSG.GET`.
async fn get_through_api(client: &Client, request: &Value) -> Option<Seq> {
    let request = serde_json::from_value(request.clone()).expect("both kinds of gets take this request");
    let get = call::message_get(STREAM.name(), &request);
    let response = client.request(get.target.subject().as_bytes(), "", &get.body, GET_TIMEOUT).await?;
    match get.decode(&response.payload) {
        Ok(message) => Some(checked(&client.world, message.seq.0, &message.payload)),
        Err(ResponseError::Api(error)) if error == ApiError::no_message_found() => Some(Seq::NONE),
        Err(_) => None,
    }
}

/// Checks the message that a get has returned, and returns its sequence.
fn checked(world: &World, seq: u64, payload: &[u8]) -> Seq {
    let oracle = &world.oracles[&STREAM];
    if oracle.model().ever(seq).is_none_or(|stored| stored.payload != payload) {
        oracle.violated(format!("a get of {seq} returned corrupt bytes: {payload:?}"));
    }
    world.trace.count("gets");
    Seq(seq)
}
