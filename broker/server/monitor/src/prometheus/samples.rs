//! The state of this server's streams and consumers at one scrape, read once for all families.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use levee_config::levee::Levee;
use levee_jetstream::JetStream;
use levee_jetstream::health::is_quorum_at_risk;
use levee_protocol::api::{ConsumerInfo, StreamState};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Nanos;
use levee_raft::GroupStatus;
use levee_replica::stream::{Leader, Replica};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::backlog_age::BacklogAges;

/// How long a scrape may read messages for consumers' lags. Unfinished reads continue in the background or at the next scrape.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a scrape waits for the next consumer, whose read may never return. Prometheus waits 10 s by default.
const HUNG_AFTER: Duration = Duration::from_secs(4);

pub(super) struct Samples {
    /// Every replica on this server, oldest stream first.
    pub(super) streams: Vec<StreamSample>,
    /// How many of them have series of their own.
    reported_streams: usize,
    /// The consumers that have series of their own.
    pub(super) consumers: Vec<ConsumerSample>,
}

pub(super) struct StreamSample {
    pub(super) replica: Arc<Replica>,
    pub(super) assignment: Arc<StreamAssignment>,
    pub(super) state: StreamState,
    pub(super) status: GroupStatus,
    /// Set if this server leads the stream.
    pub(super) leader: Option<Arc<Leader>>,
    /// Only the leader can tell.
    pub(super) is_quorum_at_risk: bool,
}

pub(super) struct ConsumerSample {
    /// An index into [`Samples::reported_streams`].
    pub(super) stream: usize,
    pub(super) info: ConsumerInfo,
    /// The age of the oldest message that is undelivered or unacknowledged, unless that took too long to find.
    pub(super) backlog_age: Option<Nanos>,
}

impl Samples {
    pub(super) fn take(jetstream: &JetStream, config: &Levee, ages: &Arc<Mutex<BacklogAges>>) -> Self {
        let sample = |replica: Arc<Replica>| {
            let (status, leader) = (replica.group().status(), replica.leader());
            StreamSample {
                assignment: replica.assignment(),
                state: replica.read(|machine, _| machine.state()),
                is_quorum_at_risk: leader.is_some()
                    && is_quorum_at_risk(jetstream, config, replica.group(), &status),
                replica,
                status,
                leader,
            }
        };
        let streams: Vec<StreamSample> = jetstream.host.replicas().all().into_iter().map(sample).collect();
        let reported_streams = streams.len().min(config.metrics.max_streams);
        let chosen = choose_consumers(&streams[..reported_streams], config.metrics.max_consumers);
        let consumers = sample_consumers(&streams, chosen, ages);
        Self { streams, reported_streams, consumers }
    }

    /// The streams within `levee.metrics.max_streams`.
    pub(super) fn reported_streams(&self) -> &[StreamSample] {
        &self.streams[..self.reported_streams]
    }

    /// The streams and the consumers without series of their own.
    pub(super) fn omitted(&self) -> [(&'static str, u64); 2] {
        let consumers: u64 = self.led_streams().map(|stream| stream.state.consumer_count).sum();
        [
            ("stream", (self.streams.len() - self.reported_streams) as u64),
            ("consumer", consumers.saturating_sub(self.consumers.len() as u64)),
        ]
    }

    /// The streams that this server leads.
    pub(super) fn led_streams(&self) -> impl Iterator<Item = &StreamSample> {
        self.streams.iter().filter(|stream| stream.leader.is_some())
    }
}

/// Reads on another thread, and omits the remaining consumers if that hangs. Only the thread that has locked `ages` can hang.
fn sample_consumers(
    streams: &[StreamSample],
    chosen: Vec<(usize, ConsumerName)>,
    ages: &Arc<Mutex<BacklogAges>>,
) -> Vec<ConsumerSample> {
    if chosen.is_empty() {
        return Vec::new();
    }
    let with_driver = |(stream, name): (usize, ConsumerName)| {
        let StreamSample { replica, leader, .. } = &streams[stream];
        let driver = leader.as_ref()?.driver(&name)?;
        Some((stream, name, Arc::clone(replica), driver))
    };
    let chosen: Vec<_> = chosen.into_iter().filter_map(with_driver).collect();
    let (sender, samples) = mpsc::sync_channel(chosen.len());
    let ages = Arc::clone(ages);
    let read = move || {
        let Some(mut ages) = ages.try_lock_for(HUNG_AFTER) else { return };
        let deadline = clock::monotonic() + READ_TIMEOUT;
        for (stream, name, replica, driver) in chosen {
            let Some(info) = driver.info_by(&replica, Some(deadline)) else { continue };
            let backlog_age = ages.age(&replica, name, &info, deadline);
            // The next scrape uses the ages even if this one has stopped waiting.
            drop(sender.send(ConsumerSample { stream, info, backlog_age }));
        }
        ages.end_scrape();
        drop(sender);
    };
    // A simulation runs one thread at a time.
    if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
        tasks::spawn_blocking("consumer metrics", read);
    } else {
        read();
    }
    std::iter::from_fn(|| samples.recv_timeout(HUNG_AFTER).ok()).collect()
}

/// Chooses up to `max` consumers of the streams that this server leads. Durable ones come first, so that short-lived consumers
/// cannot displace them, and the order is otherwise stable from one scrape to the next.
fn choose_consumers(streams: &[StreamSample], max: usize) -> Vec<(usize, ConsumerName)> {
    let (mut durable, mut ephemeral) = (Vec::new(), Vec::new());
    for (index, stream) in streams.iter().enumerate().filter(|(_, stream)| stream.leader.is_some()) {
        stream.replica.read(|machine, _| {
            // Direct consumers serve mirrors, and the API hides them.
            for (name, ledger) in machine.consumers().filter(|(_, ledger)| !ledger.config().direct) {
                let kind =
                    if ledger.config().durable_name.is_empty() { &mut ephemeral } else { &mut durable };
                if kind.len() < max {
                    kind.push((index, name.clone()));
                }
            }
        });
    }
    durable.into_iter().chain(ephemeral).take(max).collect()
}
