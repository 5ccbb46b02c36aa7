//! The parameters of one run. A seed turns on a random subset of the features and of the faults, because in a fixed mix
//! some keep others from reaching their rare states.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_protocol::api::{
    AckPolicy, Compression, ConsumerConfig, DiscardPolicy, RetentionPolicy, SourceConsumer, StreamConfig,
    StreamSource,
};
use levee_protocol::time::Nanos;
use levee_raft::Config;

use crate::faults::FaultKind;
use crate::generated::topology::Topology;
use crate::host::Site;
use crate::injected_bug::InjectedBug;
use crate::model::WINDOW_BEYOND_RETRIES;
use crate::network::Conditions;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::{consumers, thresholds};

/// A part of the product that a run may use.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Feature {
    /// Consumers of the origin stream.
    Consumers,
    /// They are reset, and deleted and recreated.
    Resets,
    /// The origin stream is a work queue.
    WorkQueue,
    /// Otherwise, it has interest retention.
    Interest,
    /// It has TTLs and rollups.
    Expiry,
    /// A stream mirrors it.
    Mirror,
    /// A stream sources it and the dead letters.
    Sources,
    /// Those two read through user-created consumers.
    CopiesByConsumers,
    /// Its archive is restored.
    Restore,
    /// A stream is read by direct gets.
    Gets,
    Counters,
    AtomicBatches,
    FastBatches,
    Schedules,
    /// A [partitioned stream](crate::partitions) grows.
    Partitions,
    /// All streams have `compression: s2`.
    Compression,
    /// All streams are compressed with zstd.
    Zstd,
    /// Streams keep their older messages in the object store.
    Tier,
    /// Logs are purged early, so that followers need snapshots.
    Snapshots,
    /// The east has a server more than a stream has replicas.
    FourServers,
    /// Servers spread the leaders.
    Balancing,
    /// Scrubs run throughout, and on request at the end.
    Scrub,
    /// The cluster loses its quorum at the end, and is recovered.
    Recovery,
    /// A [pipeline](crate::transactions) takes the place of all other clients. Only [`Plan::transactional`] has it.
    Transactions,
    /// The [liveness check](crate::liveness) takes the place of all clients and faults. Only [`Plan::lasting`] has it.
    Liveness,
    /// Streams with [early acks](crate::early_acks) take the place of all clients. Only [`Plan::early`] has it.
    EarlyAcks,
    /// A [script](crate::scripted) takes the place of all clients and faults. Only [`Plan::scripted`] has it.
    Script,
    /// There is a second site, with an [application](crate::failover). The remaining features belong to it.
    Sites,
    /// The west has three servers instead of one.
    ClusteredWest,
    ZeroLoss,
    /// Some failovers are unplanned.
    Promotions,
    Republishing,
    Keys,
    SourcedQueue,
}

/// Each feature, and the percentage of runs that draw it.
const FEATURES: &[(Feature, u64)] = &[
    (Feature::Consumers, 65),
    (Feature::Resets, 40),
    (Feature::WorkQueue, 20),
    (Feature::Interest, 25),
    (Feature::Expiry, 40),
    (Feature::Mirror, 30),
    (Feature::Sources, 30),
    (Feature::CopiesByConsumers, 40),
    (Feature::Restore, 25),
    (Feature::Gets, 30),
    (Feature::Counters, 20),
    (Feature::AtomicBatches, 20),
    (Feature::FastBatches, 20),
    (Feature::Schedules, 20),
    (Feature::Partitions, 25),
    (Feature::Compression, 40),
    (Feature::Zstd, 15),
    (Feature::Tier, 30),
    (Feature::Snapshots, 50),
    (Feature::FourServers, 30),
    (Feature::Balancing, 15),
    (Feature::Scrub, 30),
    (Feature::Recovery, 15),
    (Feature::Sites, 30),
    (Feature::ClusteredWest, 35),
    (Feature::ZeroLoss, 50),
    (Feature::Promotions, 60),
    (Feature::Republishing, 40),
    (Feature::Keys, 50),
    (Feature::SourcedQueue, 40),
];

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) features: BTreeSet<Feature>,
    /// The fault kinds to draw from; a kind that is listed twice is twice as likely.
    pub(crate) faults: Vec<FaultKind>,
    /// Duration of the fault phase.
    pub(crate) fault_phase: Duration,
    /// Longest pause between two faults, in milliseconds.
    pub(crate) fault_pause_ms: u64,
    /// The network without faults.
    pub(crate) network: Conditions,
    /// The origin stream's initial configuration.
    pub(crate) stream: StreamConfig,
    /// Its consumers.
    pub(crate) consumers: Vec<ConsumerConfig>,
    /// User-created consumers through which copies read it.
    pub(crate) attached: Vec<(StreamKind, ConsumerConfig)>,
    /// Clients per consumer.
    pub(crate) subscribers: u64,
    /// Percentage of messages that the clients of consumers and of fast batches drop.
    pub(crate) client_loss: u64,
    /// Increments retained per counter.
    counted: i64,
    /// What tiered streams keep on their servers.
    local_retention: &'static str,
    /// Percentage of messages with a TTL or rollup header.
    pub(crate) asking: u64,
    /// Number of publishers, each of which waits for every reply.
    pub(crate) publishers: u64,
    /// Longest pause of a publisher between two batches, in milliseconds.
    pub(crate) publish_pause_ms: u64,
    /// Whether [thresholds] are lowered, and a client makes large removals.
    pub(crate) has_low_thresholds: bool,
    /// What the stores are sized for. With many cores, they write their rounds in parts.
    pub(crate) cores: usize,
    /// Timing and limits of the groups.
    pub(crate) raft: Config,
    pub(crate) injected_bug: InjectedBug,
    /// Takes the place of the streams, clients and faults above in a [generated](crate::generated) run.
    pub(crate) topology: Option<Topology>,
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn draw(seed: u64, injected_bug: InjectedBug) -> Self {
        let rng = &mut Rng::new(seed, "plan");
        let (features, faults) = if injected_bug == InjectedBug::None {
            let features = draw_features(seed);
            let faults = FaultKind::draw(&features, &mut Rng::new(seed, "kinds of faults"));
            (features, faults)
        } else {
            (injected_bug.features().iter().copied().collect(), injected_bug.faults().to_vec())
        };
        let mut plan = Self {
            raft: raft(rng, features.contains(&Feature::Snapshots)),
            asking: if features.contains(&Feature::Expiry) { rng.pick(&[2, 10, 30]) } else { 0 },
            features,
            faults,
            fault_phase: rng.millis(6000, 12_000),
            fault_pause_ms: rng.pick(&[300, 1000, 3000]),
            network: Conditions {
                delay: rng.pick(&[(0, 0), (0, 4), (5, 30)]),
                link_delay: rng.pick(&[(2, 3), (30, 35)]),
                link_loss: 0,
            },
            stream: StreamConfig::default(),
            consumers: Vec::new(),
            attached: Vec::new(),
            subscribers: rng.between(1, 2),
            client_loss: rng.pick(&[0, 0, 2, 10]),
            counted: rng.pick(&[-1, 1, 5]),
            local_retention: rng.pick(&["1s", "4KB"]),
            cores: if injected_bug == InjectedBug::None { Rng::new(seed, "cores").pick(&[2, 32]) } else { 2 },
            publishers: rng.between(1, 3),
            publish_pause_ms: rng.pick(&[200, 400, 600]),
            has_low_thresholds: injected_bug == InjectedBug::None && thresholds::are_drawn(seed),
            injected_bug,
            topology: None,
        };
        plan.stream = plan.draw_stream(rng);
        plan.draw_consumers(rng);
        plan
    }

    /// The plan of a seed that generates its topology.
    pub(crate) fn generate(seed: u64, injected_bug: InjectedBug) -> Self {
        let rng = &mut Rng::new(seed, "network of the topology");
        Self {
            features: [Feature::Sites].into(),
            faults: Vec::new(),
            network: Conditions {
                delay: rng.pick(&[(0, 0), (0, 4)]),
                link_delay: rng.pick(&[(2, 3), (20, 22)]),
                link_loss: 0,
            },
            has_low_thresholds: injected_bug == InjectedBug::None && thresholds::are_drawn(seed),
            injected_bug,
            topology: Some(Topology::draw(seed)),
            ..Self::draw(seed, InjectedBug::None)
        }
    }

    /// The plan of a seed for Kafka transactions. It keeps the features of the servers, and has a second site more often.
    pub(crate) fn transactional(seed: u64, injected_bug: InjectedBug) -> Self {
        let mut plan = Self::draw(seed, injected_bug);
        if injected_bug == InjectedBug::None {
            let kept = [
                Feature::Compression,
                Feature::Tier,
                Feature::Snapshots,
                Feature::FourServers,
                Feature::Balancing,
            ];
            plan.features.retain(|feature| kept.contains(feature));
            let rng = &mut Rng::new(seed, "sites of the transactions");
            if rng.percent(60) {
                let optional =
                    [(Feature::ClusteredWest, 35), (Feature::ZeroLoss, 50), (Feature::Promotions, 85)];
                plan.features.insert(Feature::Sites);
                plan.features.extend(
                    optional.into_iter().filter(|(_, share)| rng.percent(*share)).map(|(feature, _)| feature),
                );
            }
            plan.faults = FaultKind::draw(&plan.features, rng);
        }
        plan.features.insert(Feature::Transactions);
        (plan.consumers, plan.attached) = (Vec::new(), Vec::new());
        // A transaction takes a dozen requests, and few would finish between denser faults.
        (plan.fault_phase, plan.fault_pause_ms) = (2 * plan.fault_phase, 2000 + plan.fault_pause_ms);
        plan
    }

    /// The plan of a seed for one lasting fault. Its bounds hold for the default timeouts.
    pub(crate) fn lasting(seed: u64, injected_bug: InjectedBug) -> Self {
        let mut plan = Self::draw(seed, injected_bug);
        plan.features.retain(|feature| *feature == Feature::FourServers);
        plan.features.insert(Feature::Liveness);
        (plan.faults, plan.consumers, plan.attached) = (Vec::new(), Vec::new(), Vec::new());
        plan.stream = plan.draw_stream(&mut Rng::new(seed, "stream without features"));
        plan.raft = Config { quiesce_after: plan.raft.quiesce_after, ..Config::default() };
        plan
    }

    /// The plan of a seed with early acks.
    pub(crate) fn early(seed: u64, injected_bug: InjectedBug) -> Self {
        let mut plan = Self::draw(seed, injected_bug);
        plan.features.retain(|feature| matches!(feature, Feature::FourServers | Feature::Sites));
        plan.features.insert(Feature::EarlyAcks);
        // A stream with one replica would survive neither.
        plan.faults.retain(|kind| !matches!(kind, FaultKind::BitRot | FaultKind::EmptyDisk));
        (plan.consumers, plan.attached, plan.has_low_thresholds) = (Vec::new(), Vec::new(), false);
        plan.stream = plan.draw_stream(&mut Rng::new(seed, "stream without features"));
        plan
    }

    /// The plan for a script: two sites with the default settings.
    pub(crate) fn scripted(seed: u64, injected_bug: InjectedBug) -> Self {
        Self {
            features: [Feature::Script, Feature::Sites].into(),
            faults: Vec::new(),
            network: Conditions { delay: (0, 0), link_delay: (2, 3), link_loss: 0 },
            raft: Config::default(),
            has_low_thresholds: false,
            ..Self::draw(seed, injected_bug)
        }
    }

    pub(crate) fn topology(&self) -> &Topology {
        self.topology.as_ref().expect("the run is a generated one")
    }

    fn draw_stream(&self, rng: &mut Rng) -> StreamConfig {
        let mut config = StreamConfig {
            max_msgs: rng.pick(&[-1, -1, 50, 200]),
            max_bytes: rng.pick(&[-1, -1, 20_000]),
            max_msgs_per_subject: rng.pick(&[-1, -1, 1, 5, 20]),
            allow_msg_ttl: self.has(Feature::Expiry),
            allow_rollup_hdrs: self.has(Feature::Expiry),
            ..self.plain_stream(StreamKind::Origin.name(), &["sim.>"])
        };
        if self.has(Feature::WorkQueue) {
            config.retention = RetentionPolicy::WorkQueue;
        } else if self.has(Feature::Interest) {
            config.retention = RetentionPolicy::Interest;
        }
        // Whether a rollup message fits within the limits is a separate rule.
        if rng.percent(25) && !self.has(Feature::Expiry) {
            config.discard = DiscardPolicy::New;
        } else if rng.percent(30) {
            config.max_age = Nanos::from_secs(rng.pick(&[2, 8]));
            config.duplicate_window = config.max_age;
        }
        if rng.percent(10) {
            config.duplicate_window = Nanos::from_millis(rng.pick(&[200, 1000]));
        }
        self.tiered(config)
    }

    fn draw_consumers(&mut self, rng: &mut Rng) {
        let retention = self.stream.retention;
        let copies: Vec<_> =
            self.streams().into_iter().filter(|which| !which.may_copy().is_empty()).collect();
        if self.has(Feature::Consumers) {
            self.consumers = consumers::draw(rng);
        }
        self.consumers.retain(|config| {
            retention == RetentionPolicy::Limits || config.ack_policy == AckPolicy::Explicit
        });
        if retention == RetentionPolicy::WorkQueue {
            // The readers of a work queue may not overlap.
            self.consumers.truncate(usize::from(copies.is_empty()));
        }
        // Copies reset their consumers to the ack floor, which the model of interest retention does not track.
        if self.has(Feature::CopiesByConsumers) && retention != RetentionPolicy::Interest {
            for copy in copies {
                let mut config = consumers::for_copy(copy, rng);
                if self.injected_bug == InjectedBug::GapsAreOverlooked {
                    config.filter_subject = "sim.1".to_owned();
                }
                self.attached.push((copy, config));
            }
        }
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// A client's pause between two steps. It grows with the number of streams, so that all runs cost about the same.
    pub(crate) fn pause(&self, rng: &mut Rng, most_ms: u64) -> Duration {
        let load = self.streams().len() + self.consumers.len() / 2 + self.servers(Site::West);
        rng.millis(0, most_ms * (1 + load as u64) / 2)
    }

    pub(crate) fn injects(&self, fault: FaultKind) -> bool {
        self.faults.contains(&fault)
    }

    pub(crate) fn servers(&self, site: Site) -> usize {
        if let Some(topology) = &self.topology {
            return topology.servers(site);
        }
        match site {
            Site::Leaf => 0,
            Site::East if self.has(Feature::Script) => 1,
            Site::East => 3 + usize::from(self.has(Feature::FourServers)),
            Site::West if self.has(Feature::ClusteredWest) => 3,
            Site::West => usize::from(self.has(Feature::Sites)),
        }
    }

    /// Every consumer of the origin stream.
    pub(crate) fn all_consumers(&self) -> impl Iterator<Item = &ConsumerConfig> {
        self.consumers.iter().chain(self.attached.iter().map(|(_, config)| config))
    }

    /// How a copy reads one of its origins.
    pub(crate) fn source(&self, copy: StreamKind, origin: StreamKind) -> StreamSource {
        let attached = self.attached.iter().find(|(of, _)| *of == copy && origin == StreamKind::Origin);
        StreamSource {
            name: origin.name().to_owned(),
            consumer: attached.map(|(_, config)| SourceConsumer {
                name: config.name.clone(),
                deliver_subject: config.deliver_subject.clone(),
            }),
            filter_subject: if self.injected_bug == InjectedBug::OriginForgets {
                "sim.1".to_owned()
            } else {
                String::new()
            },
            ..StreamSource::default()
        }
    }

    /// The streams that have an oracle, in the order of their creation.
    pub(crate) fn streams(&self) -> Vec<StreamKind> {
        let streams = [
            (
                StreamKind::Dead,
                self.consumers.iter().any(|config| config.metadata.contains_key("levee.dead_letter")),
            ),
            (StreamKind::Origin, true),
            (StreamKind::Mirror, self.has(Feature::Mirror)),
            (StreamKind::Sourced, self.has(Feature::Sources)),
            (StreamKind::Restored, self.has(Feature::Restore)),
            (StreamKind::Served, self.has(Feature::Gets)),
            (StreamKind::Counters, self.has(Feature::Counters)),
            (StreamKind::Batches, self.has(Feature::AtomicBatches) || self.has(Feature::FastBatches)),
            (StreamKind::Schedules, self.has(Feature::Schedules)),
        ];
        streams.into_iter().filter_map(|(which, exists)| exists.then_some(which)).collect()
    }

    /// The streams that a copy reads.
    pub(crate) fn origins(&self, copy: StreamKind) -> impl Iterator<Item = StreamKind> {
        self.streams().into_iter().filter(move |origin| copy.may_copy().contains(origin))
    }

    /// A stream's initial configuration.
    pub(crate) fn config(&self, which: StreamKind) -> StreamConfig {
        let plain = |subjects: &[&str]| self.plain_stream(which.name(), subjects);
        let copy = || self.tiered(StreamConfig { duplicate_window: Nanos::ZERO, ..plain(&[]) });
        match which {
            StreamKind::Origin => self.stream.clone(),
            StreamKind::Dead => plain(&[consumers::DEAD_LETTER_SUBJECT]),
            StreamKind::Mirror => {
                StreamConfig { mirror: Some(self.source(which, StreamKind::Origin)), ..copy() }
            }
            StreamKind::Sourced => StreamConfig {
                sources: self.origins(which).map(|origin| self.source(which, origin)).collect(),
                ..copy()
            },
            StreamKind::Restored => plain(&["restored"]),
            StreamKind::Served => self.tiered(StreamConfig { allow_direct: true, ..plain(&["served.>"]) }),
            StreamKind::Counters => StreamConfig {
                allow_msg_counter: true,
                max_msgs_per_subject: self.counted,
                ..plain(&["count.*"])
            },
            StreamKind::Batches => {
                StreamConfig { allow_atomic: true, allow_batched: true, ..plain(&["batch.*"]) }
            }
            StreamKind::Schedules => StreamConfig {
                allow_msg_schedules: true,
                allow_msg_ttl: true,
                allow_rollup_hdrs: true,
                ..plain(&["plan.>", "fired.>"])
            },
        }
    }

    /// A stream without limits, in which a retried publish always finds its id.
    pub(crate) fn plain_stream(&self, name: &str, subjects: &[&str]) -> StreamConfig {
        StreamConfig {
            name: name.to_owned(),
            subjects: subjects.iter().map(ToString::to_string).collect(),
            num_replicas: 3,
            duplicate_window: WINDOW_BEYOND_RETRIES,
            compression: if self.has(Feature::Compression) { Compression::S2 } else { Compression::None },
            metadata: self
                .has(Feature::Zstd)
                .then(|| ("levee.compression".to_owned(), "zstd".to_owned()))
                .into_iter()
                .collect(),
            ..StreamConfig::default()
        }
    }

    /// Makes a stream tiered, if the run has a tier.
    pub(crate) fn tiered(&self, mut config: StreamConfig) -> StreamConfig {
        if self.has(Feature::Tier) {
            config.metadata.insert("levee.local_retention".to_owned(), self.local_retention.to_owned());
        }
        config
    }
}

fn draw_features(seed: u64) -> BTreeSet<Feature> {
    // One generator each, so that a new feature leaves the others of a seed as they are.
    let is_drawn =
        |(feature, share): &&(Feature, u64)| Rng::new(seed, &format!("{feature:?}")).percent(*share);
    let mut features: BTreeSet<Feature> =
        FEATURES.iter().filter(is_drawn).map(|(feature, _)| *feature).collect();
    if features.contains(&Feature::Sites) {
        // A recovery makes the operator choose between the histories of the two sites.
        features.remove(&Feature::Recovery);
    } else {
        features.retain(|feature| *feature < Feature::Sites);
    }
    if features.contains(&Feature::WorkQueue) && features.contains(&Feature::Sources) {
        features.remove(&Feature::Mirror);
    }
    features
}

fn raft(rng: &mut Rng, snapshots: bool) -> Config {
    let (quick, millis) = (rng.percent(50), Duration::from_millis);
    Config {
        heartbeat: if quick { millis(60) } else { millis(200) },
        failure_timeout: if quick { millis(250) } else { millis(700) },
        election_min: if quick { millis(250) } else { millis(600) },
        election_max: if quick { millis(400) } else { millis(900) },
        group_heartbeat: if quick { millis(500) } else { millis(5000) },
        quorum_lost_after: if quick { millis(900) } else { millis(1800) },
        append_timeout: rng.pick(&[millis(500), Duration::from_secs(3), Duration::from_secs(15)]),
        checkpoint_after: rng.pick(&[millis(50), millis(200), millis(1000)]),
        checkpoint_bytes: rng.pick(&[4 << 10, 16 << 20]),
        checkpoint_rows: if quick { 4 } else { 4096 },
        append_entries: rng.pick(&[4, 64, 1024]),
        append_bytes: rng.pick(&[512, 16 << 10, 1 << 20]),
        appends_in_flight: rng.pick(&[1, 4, 16]),
        keep_entries: if snapshots { rng.pick(&[1, 8, 64]) } else { 1 << 40 },
        keep_bytes: 1 << 40,
        keep_lagging_bytes: if snapshots { rng.pick(&[1 << 10, 32 << 10]) } else { 1 << 40 },
        keep_lagging_for: millis(if snapshots { rng.pick(&[100, 1000, 1_800_000]) } else { 1 << 40 }),
        purge_batch: if snapshots { rng.pick(&[4, 16, 64]) } else { 1 << 40 },
        snapshot_chunks_in_flight: rng.pick(&[1, 4]),
        snapshot_timeout: Duration::from_secs(5),
        quiesce_after: millis(rng.pick(&[40, 400, 3000, 20_000, 20_000])),
        ..Config::default()
    }
}
