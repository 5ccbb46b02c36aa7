//! Many streams, some with one slow publisher each: their cost and their publish latency.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::client::Client;
use crate::figures::{Figure, Meter, Outcome};
use crate::load::join;
use crate::load::one_at_a_time::{self, Publisher};
use crate::messages::{Messages, Subjects};
use crate::pace::Lasting;
use crate::servers::Servers;
use crate::setup;

/// Connections that create streams concurrently.
const CREATORS: u64 = 8;

/// Idle time between creation and load.
const REST: Duration = Duration::from_secs(1);

/// Parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of streams.
    pub streams: u64,
    /// Streams that are published to.
    pub active: u64,
    /// Messages per second into each active stream.
    pub per_second: u64,
    /// Body bytes.
    pub payload_bytes: usize,
}

/// Throughput is the acknowledged part of the offered rate; latency is measured on the same messages.
pub fn run(servers: &Servers, shape: Shape, lasting: Lasting) -> anyhow::Result<Outcome> {
    let created = create(servers, shape.streams)?;
    // Space the active streams evenly, so that their leaders are spread over all nodes.
    let step = shape.streams / shape.active;
    let publishers = (0..shape.active)
        .map(|at| {
            let stream = at * step;
            let address = setup::leader(servers, &name(stream))?;
            let text =
                Messages { subjects: Subjects::Stream(stream), ..Messages::plain(shape.payload_bytes, "") };
            Publisher::connect(address, stream, text)
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    std::thread::sleep(REST);
    let offered = shape.active * shape.per_second;
    let meter = Meter::start(servers)?;
    let mut outcome = one_at_a_time::latency(publishers, offered, lasting)?;
    let messages = lasting.messages(shape.per_second as f64) * shape.active;
    outcome.add(meter.finish(servers, messages)?);
    outcome.set(Figure::CreateSeconds, created.as_secs_f64());
    Ok(outcome)
}

/// Creates streams `S0`, `S1` and so on, replicated on every node. Returns how long that took.
pub fn create(servers: &Servers, streams: u64) -> anyhow::Result<Duration> {
    create_with(servers, streams, &json!({ "num_replicas": servers.nodes() }))
}

/// Like [`create`], with these configuration fields besides the name and the subject.
pub fn create_with(servers: &Servers, streams: u64, fields: &Value) -> anyhow::Result<Duration> {
    let start = Instant::now();
    std::thread::scope(|scope| {
        let threads = (0..CREATORS.min(streams))
            .map(|creator| {
                scope.spawn(move || -> anyhow::Result<()> {
                    let mut client = Client::connect(servers.address(creator as usize % servers.nodes()))?;
                    for stream in (creator..streams).step_by(CREATORS as usize) {
                        let mut config = fields.clone();
                        config["name"] = json!(name(stream));
                        config["subjects"] = json!([format!("stream.{stream}")]);
                        let endpoint = format!("STREAM.CREATE.{}", name(stream));
                        setup::api_patiently(&mut client, &endpoint, &config)?;
                    }
                    Ok(())
                })
            })
            .collect();
        join(threads)
    })?;
    Ok(start.elapsed())
}

/// The name of a stream that [`create`] makes.
#[must_use]
pub fn name(stream: u64) -> String {
    format!("S{stream}")
}
