//! The state of this server's streams and consumers at one scrape, read once for all families.

use std::sync::Arc;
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
use levee_runtime::clock;

use super::backlog_age::BacklogAges;

/// How long a scrape may read messages for consumers' lags. Unfinished reads continue in the background or at the next scrape.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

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
    pub(super) fn take(jetstream: &JetStream, config: &Levee, ages: &mut BacklogAges) -> Self {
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

        let deadline = clock::monotonic() + READ_TIMEOUT;
        let sample = |(stream, name): (usize, ConsumerName)| {
            let StreamSample { replica, leader, .. } = &streams[stream];
            let info = leader.as_ref()?.driver(&name)?.info_by(replica, Some(deadline))?;
            let backlog_age = ages.age(replica, name, &info, deadline);
            Some(ConsumerSample { stream, info, backlog_age })
        };
        let consumers = chosen.into_iter().filter_map(sample).collect();
        ages.end_scrape();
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
