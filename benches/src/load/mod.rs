//! Load generators, one kind per file. Throughput is measured in a closed loop, and latency in an open loop
//! at the same rate for both sides.

use std::time::Duration;

use serde_json::json;

use crate::disk;
use crate::figures::{Figure, Meter, Outcome};
use crate::load::one_at_a_time::Publisher;
use crate::messages::{Header, Messages, Subjects};
use crate::pace::Lasting;
use crate::rows::Row;
use crate::servers::{Servers, Side};
use crate::setup::{self, STREAM, Storage};

pub mod application;
pub mod batches;
pub mod compression;
pub mod core;
pub mod delivery;
pub mod durables;
pub mod ephemerals;
pub mod expiry;
pub mod fast_ingest;
pub mod fetch;
pub mod filtered;
pub mod floor;
pub mod get;
pub mod idle;
pub mod key_value;
pub mod many_consumers;
pub mod many_streams;
pub mod one_at_a_time;
pub mod probe;
pub mod publish;
pub mod push;
pub mod recovery;
pub mod replay;
pub mod request_reply;
pub mod resting;
pub mod rolling_restart;
pub mod space;
pub mod subjects;

/// A kind of load.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Slow streams, each with a waiting publisher and a pull consumer.
    Application {
        /// Number of streams.
        streams: u64,
        /// The rate of each.
        rate: application::Rate,
    },
    /// Core publish and subscribe on one subject: every subscriber gets every message.
    Core {
        /// Connections that publish.
        publishers: u64,
        /// Connections that subscribe.
        subscribers: u64,
    },
    /// Core requests, one responder.
    RequestReply {
        /// Connections that send requests, each waiting for its reply.
        requesters: u64,
        /// Members of the responding queue group.
        members: u64,
        /// How replies are received.
        inbox: request_reply::Inbox,
    },
    /// Publishes into a stream on one connection.
    Publish {
        /// Maximum unacknowledged publishes.
        window: u64,
        /// The header of each message.
        header: Header,
        /// The subjects to publish to.
        subjects: Subjects,
    },
    /// Publishes on one connection into a stream that has reached its limit, and so frees as much as it writes.
    AtLimit {
        /// Maximum unacknowledged publishes.
        window: u64,
        /// The stream's limit.
        max_bytes: u64,
    },
    /// Publishes on one connection at the row's offered rate, without waiting for acknowledgements.
    Steady,
    /// Publishes JSON events into a stream on one connection.
    Compression(compression::Codec),
    /// Publishers that wait for every acknowledgement.
    OneAtATime {
        /// Connections that publish.
        publishers: u64,
    },
    /// Streams with a slow publisher each, which waits for every acknowledgement.
    ManyStreams {
        /// Number of streams.
        streams: u64,
        /// Streams that are published to.
        active: u64,
        /// Messages per second into each active stream.
        per_second: u64,
    },
    /// A pull consumer on a filled stream.
    Fetch {
        /// Batch size of a pull request.
        batch: u64,
        /// How messages are acknowledged.
        acks: fetch::Acks,
    },
    /// Replay from an arbitrary sequence of a large stream.
    Replay {
        /// Messages in the stream.
        messages: u64,
    },
    /// Crash recovery: SIGKILL and restart.
    Recovery {
        /// Number of streams.
        streams: u64,
        /// Messages per stream.
        messages_each: u64,
    },
    /// Each server is stopped and started in turn, at the row's offered rate of publishes.
    RollingRestart {
        /// Messages in the stream beforehand.
        stored: u64,
    },
    /// Disk use of a stream whose messages are removed.
    Space {
        /// How messages are removed.
        loss: space::Loss,
        /// Messages published.
        messages: u64,
    },
    /// One stream with very many subjects, a message for each.
    ManySubjects {
        /// Number of subjects.
        subjects: u64,
    },
    /// Many streams and no load.
    Idle {
        /// Number of streams.
        streams: u64,
    },
    /// Batches that are stored whole or not at all.
    AtomicBatches {
        /// Messages per batch.
        batch: u64,
        /// Maximum unacknowledged batches.
        at_once: u64,
    },
    /// One long batch that is acknowledged at intervals.
    FastIngest,
    /// Messages that expire.
    Expiry {
        /// Whether they leave delete markers.
        leaves: expiry::Leaves,
        /// Messages published.
        messages: u64,
    },
    /// Direct gets.
    Get {
        /// The kind of request.
        get: get::Get,
        /// Connections that read, each waiting for its answer.
        readers: u64,
    },
    /// A key-value bucket.
    KeyValue {
        /// The operation under test.
        what: key_value::Use,
        /// Connections, each waiting for its answer.
        clients: u64,
    },
    /// A push consumer on a filled stream.
    Push {
        /// How messages are acknowledged.
        acks: fetch::Acks,
    },
    /// Messages through a stream to a consumer that waits.
    Delivery {
        /// The delivery mode.
        mode: delivery::Mode,
    },
    /// Many consumers on a filled stream.
    ManyConsumers {
        /// Number of consumers.
        consumers: u64,
        /// How messages are distributed among them.
        share: many_consumers::Share,
    },
    /// A consumer whose filter matches a hundredth of a stream.
    Filtered {
        /// Number of subjects, each with one message.
        subjects: u64,
    },
    /// Creation and failover of durable consumers.
    Durables {
        /// Number of consumers.
        consumers: u64,
    },
    /// Idle durable consumers that wait for acks or messages.
    Resting {
        /// Number of consumers.
        consumers: u64,
        /// The event that they wait for.
        what: resting::For,
    },
    /// Consumers that are used once.
    Ephemerals {
        /// Total number of consumers.
        consumers: u64,
        /// How they end.
        ending: ephemerals::Ending,
    },
}

/// The scale of a run.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// Messages of a row are divided by this.
    pub divide_by: u64,
    /// Duration of the latency measurement.
    pub latency: Lasting,
    /// How long servers may take to settle before written bytes are read.
    pub settle_within: Duration,
    /// Time limit for creating consumers, and for waiting until messages or consumers are removed.
    pub limit: Duration,
}

impl Effort {
    /// Full size, for reliable figures.
    pub const FULL: Self = Self {
        divide_by: 1,
        latency: Lasting { warm: Duration::from_secs(2), recorded: Duration::from_secs(10) },
        settle_within: Duration::from_secs(30),
        limit: Duration::from_secs(180),
    };
    /// All ordinary rows in a few minutes.
    pub const QUICK: Self = Self {
        divide_by: 5,
        latency: Lasting { warm: Duration::from_millis(500), recorded: Duration::from_secs(1) },
        settle_within: Duration::from_secs(1),
        limit: Duration::from_secs(10),
    };
    /// A smoke test.
    pub const TINY: Self = Self {
        divide_by: 100,
        latency: Lasting { warm: Duration::from_millis(100), recorded: Duration::from_millis(200) },
        settle_within: Duration::from_millis(500),
        limit: Duration::from_secs(5),
    };
}

/// Runs a row once, on servers that were just started.
pub fn run(row: &Row, servers: &mut Servers, effort: &Effort) -> anyhow::Result<Outcome> {
    let messages = (row.messages / effort.divide_by).max(1);
    let payload_bytes = row.payload_bytes;
    let mut outcome = match row.load {
        Load::Application { streams, rate } => {
            application::run(servers, streams, rate, payload_bytes, effort.latency)?
        }
        Load::Core { publishers, subscribers } => {
            let shape = core::Shape { publishers, subscribers, payload_bytes };
            let mut outcome = core::latency(servers, shape, row.offered, effort)?;
            outcome.add(core::throughput(servers, shape, messages)?);
            outcome
        }
        Load::RequestReply { requesters, members, inbox } => {
            let service = request_reply::Service { members, inbox };
            request_reply::run(servers, requesters, service, payload_bytes, messages, row.offered, effort)?
        }
        Load::Publish { window, header, subjects } => {
            let more =
                if header == Header::Increment { json!({ "allow_msg_counter": true }) } else { json!({}) };
            setup::create_stream(servers, row.storage, more)?;
            let address = setup::leader(servers, STREAM)?;
            let text = Messages { subjects, header, ..Messages::plain(payload_bytes, "_INBOX.acks.a") };
            let (latency, first) = publish::latency(address, &text, row.offered, effort)?;
            let outcome = stored(servers, messages, payload_bytes, effort, || {
                publish::windowed(address, &text, first..first + messages, window)
            })?;
            setup::expect_stored(servers, first + messages)?;
            with(latency, with_disk_rate(outcome, row, servers)?)
        }
        Load::AtLimit { window, max_bytes } => {
            setup::create_stream(servers, row.storage, json!({ "max_bytes": max_bytes }))?;
            let address = setup::leader(servers, STREAM)?;
            let text = Messages::plain(payload_bytes, "_INBOX.acks.a");
            publish::windowed(address, &text, 0..messages, window)?;
            let meter = Meter::start(servers)?;
            publish::windowed(address, &text, messages..2 * messages, window)?;
            let outcome = meter.finish(servers, messages)?;
            setup::expect_stored(servers, 2 * messages)?;
            servers.wait_until_quiet(effort.settle_within)?;
            with_disk_rate(outcome, row, servers)?
        }
        Load::Steady => {
            setup::create_stream(servers, row.storage, json!({}))?;
            let text = Messages::plain(payload_bytes, "_INBOX.acks.a");
            let load = |address: &str| publish::latency(address, &text, row.offered, effort);
            let floor = floor::measure(servers, Figure::LatencyP50Us, |address| Ok(load(address)?.0))?;
            let (latency, sent) = load(setup::leader(servers, STREAM)?)?;
            setup::expect_stored(servers, sent)?;
            with(latency, floor)
        }
        Load::Compression(codec) => compression::run(servers, codec, messages, effort)?,
        Load::OneAtATime { publishers } => {
            setup::create_stream(servers, row.storage, json!({}))?;
            let address = setup::leader(servers, STREAM)?;
            let clients = || Publisher::connect_all(address, publishers, payload_bytes);
            let latency = one_at_a_time::latency(clients()?, row.offered, effort.latency)?;
            let (each, clients) = ((messages / publishers).max(1), clients()?);
            let mut answers = Outcome::default();
            let mut outcome = stored(servers, each * publishers, payload_bytes, effort, || {
                answers = one_at_a_time::throughput(clients, each)?;
                Ok(())
            })?;
            setup::expect_stored(servers, each * publishers)?;
            if publishers == 1 && row.storage == Storage::File {
                outcome.add(floor::measure(servers, Figure::AnswerP50Us, |address| {
                    one_at_a_time::throughput(Publisher::connect_all(address, 1, payload_bytes)?, each)
                })?);
            }
            with(latency, with(outcome, answers))
        }
        Load::ManyStreams { streams, active, per_second } => {
            let shape = many_streams::Shape { streams, active, per_second, payload_bytes };
            let lasting = Lasting { recorded: effort.latency.recorded * 4, ..effort.latency };
            many_streams::run(servers, shape, lasting)?
        }
        Load::Fetch { batch, acks } => {
            let shape = fetch::Shape { batch, acks, payload_bytes };
            fetch::run(servers, row.storage, shape, messages, row.offered, effort)?
        }
        Load::Replay { messages } => replay::run(servers, messages, payload_bytes)?,
        Load::Recovery { streams, messages_each } => {
            recovery::run(servers, recovery::Shape { streams, messages_each, payload_bytes })?
        }
        Load::RollingRestart { stored } => {
            let (offered, away) = (row.offered, effort.latency.recorded * 3);
            rolling_restart::run(servers, rolling_restart::Shape { stored, payload_bytes, offered, away })?
        }
        Load::Space { loss, messages } => space::run(servers, loss, messages, payload_bytes, effort)?,
        Load::ManySubjects { subjects } => subjects::run(servers, subjects, payload_bytes, effort)?,
        Load::Idle { streams: 0 } => idle::empty(servers)?,
        Load::Idle { streams } => idle::run(servers, streams, effort.latency.recorded * 6)?,
        Load::AtomicBatches { batch, at_once } => {
            let shape = batches::Shape { batch, at_once, payload_bytes };
            batches::run(servers, shape, messages, effort)?
        }
        Load::FastIngest => fast_ingest::run(servers, payload_bytes, messages, effort)?,
        Load::Expiry { leaves, messages } => expiry::run(servers, leaves, payload_bytes, messages, effort)?,
        Load::Get { get, readers } => get::run(servers, get, readers, payload_bytes, messages)?,
        Load::KeyValue { what, clients } => {
            let shape = key_value::Shape { what, clients, payload_bytes };
            key_value::run(servers, shape, messages, row.offered, effort)?
        }
        Load::Push { acks } => push::run(servers, acks, payload_bytes, messages, row.offered, effort)?,
        Load::Delivery { mode } => delivery::run(servers, mode, payload_bytes, row.offered, effort)?,
        Load::ManyConsumers { consumers, share } => {
            many_consumers::run(servers, consumers, share, payload_bytes, messages)?
        }
        Load::Filtered { subjects } => filtered::run(servers, subjects, payload_bytes)?,
        Load::Durables { consumers } => durables::run(servers, consumers, payload_bytes, effort)?,
        Load::Resting { consumers, what } => {
            resting::run(servers, consumers, what, payload_bytes, row.offered, effort)?
        }
        Load::Ephemerals { consumers, ending } => {
            ephemerals::run(servers, ending, consumers, payload_bytes, effort)?
        }
    };
    if outcome.get(Figure::PeakMemoryMib).is_none() {
        outcome.set(Figure::PeakMemoryMib, mib(servers.peak_memory()?));
    }
    Ok(outcome)
}

/// Converts bytes to MiB.
#[must_use]
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Runs work that stores `messages` messages, and measures its cost, including bytes written.
fn stored(
    servers: &Servers,
    messages: u64,
    payload_bytes: usize,
    effort: &Effort,
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Outcome> {
    // The latency phase leaves background writes, which are not a cost of these messages.
    servers.wait_until_quiet(effort.settle_within)?;
    let meter = Meter::start(servers)?;
    work()?;
    let mut outcome = meter.finish(servers, messages)?;
    let payload = messages * payload_bytes as u64;
    meter.settle(servers, &mut outcome, messages, payload, effort.settle_within)?;
    Ok(outcome)
}

/// Adds the payload's rate and, beside Levee, the disk's, if the row's messages are so large that one disk bounds it.
fn with_disk_rate(mut outcome: Outcome, row: &Row, servers: &Servers) -> anyhow::Result<Outcome> {
    let is_disk_bound = row.nodes == 1 && row.storage == Storage::File && row.payload_bytes >= 16 << 10;
    if is_disk_bound && let Some(rate) = outcome.get(Figure::Rate) {
        outcome.set(Figure::PayloadRate, rate * row.payload_bytes as f64 / 1e6);
        if servers.side() == Side::Levee {
            outcome.set(Figure::DiskRate, disk::best_synced_rate(&servers.beside("disk.probe"))?);
        }
    }
    Ok(outcome)
}

fn with(mut first: Outcome, second: Outcome) -> Outcome {
    first.add(second);
    first
}

/// Joins the load threads and returns their results or the first error.
pub(crate) fn join<T>(
    threads: Vec<std::thread::ScopedJoinHandle<'_, anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    let results: Vec<_> = threads.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
    results.into_iter().map(|result| result.map_err(|_| anyhow::anyhow!("a load thread panicked"))?).collect()
}
