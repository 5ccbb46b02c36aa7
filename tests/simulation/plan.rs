//! The parameters of one run: the stream's limits, the timing of the groups, and the faults. All are drawn
//! from the seed, so that a few seeds cover many combinations.

use std::time::Duration;

use levee_protocol::api::{
    AckPolicy, ConsumerConfig, DiscardPolicy, RetentionPolicy, SourceConsumer, StreamConfig, StreamSource,
};
use levee_protocol::time::Nanos;
use levee_raft::Config;

use crate::consumers;
use crate::faults::FaultKind;
use crate::model::WINDOW_BEYOND_RETRIES;
use crate::rng::Rng;
use crate::source_consumers;
use crate::streams::StreamKind;

/// A deliberately injected bug, to test that the oracle detects it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum InjectedBug {
    /// No bug.
    None,
    /// The log acknowledges entries before syncing them.
    AckBeforeSync,
    /// A publisher omits the message id when it retries.
    RetryWithoutId,
    /// One replica deletes a different message than the command names.
    OneReplicaDiffers,
    /// Stored blocks vanish from one disk.
    DiskForgetsBlocks,
    /// Readers skip the read barrier.
    ReadWithoutBarrier,
    /// The leader of the served stream answers gets without a quorum round.
    LeaderReadsAlone,
    /// Leaders confirm acks without processing them.
    AcksAreForgotten,
    /// Leaders mark some messages as delivered without sending them.
    DeliveriesAreSkipped,
    /// Dead letters are reported as stored, but are not.
    LettersAreLost,
    /// Leaders ignore keys, `max_deliver` and `max_ack_pending`.
    LeadersForgetOptions,
    /// Leaders ignore pauses and updates.
    ChangesAreForgotten,
    /// Leaders ignore resets.
    ResetsAreForgotten,
    /// A counter client retries under a new message id.
    RetriesCountAgain,
    /// Leaders treat part of a batch as the whole batch.
    BatchesAreTorn,
    /// Leaders do not chain the messages of a batch to their predecessors.
    ChainsAreLoose,
    /// Leaders ack messages of fast batches as soon as they are proposed.
    OutcomesAreAssumed,
    /// Leaders ignore schedules.
    SchedulesAreForgotten,
    /// Leaders allow only one outstanding message, regardless of the configuration.
    LeadersUnderDeliver,
    /// Origins omit messages from their responses.
    OriginForgets,
    /// The restoring client skips part of the archive.
    RestoreLeavesOut,
    /// Readers reply to flow control before they have stored the deliveries.
    AnswersAreEarly,
    /// Readers ignore gaps in the consumer sequence.
    GapsAreOverlooked,
    /// Some reads return a message with a flipped bit.
    ChecksumsAreIgnored,
}

impl InjectedBug {
    /// All variants.
    pub(crate) const ALL: [Self; 24] = [
        Self::None,
        Self::AckBeforeSync,
        Self::RetryWithoutId,
        Self::OneReplicaDiffers,
        Self::DiskForgetsBlocks,
        Self::ReadWithoutBarrier,
        Self::LeaderReadsAlone,
        Self::AcksAreForgotten,
        Self::DeliveriesAreSkipped,
        Self::LettersAreLost,
        Self::LeadersForgetOptions,
        Self::ChangesAreForgotten,
        Self::ResetsAreForgotten,
        Self::RetriesCountAgain,
        Self::BatchesAreTorn,
        Self::ChainsAreLoose,
        Self::OutcomesAreAssumed,
        Self::SchedulesAreForgotten,
        Self::LeadersUnderDeliver,
        Self::OriginForgets,
        Self::RestoreLeavesOut,
        Self::AnswersAreEarly,
        Self::GapsAreOverlooked,
        Self::ChecksumsAreIgnored,
    ];

    /// The name used in file names and the environment.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::AckBeforeSync => "ack-before-sync",
            Self::RetryWithoutId => "retry-without-id",
            Self::OneReplicaDiffers => "one-replica-differs",
            Self::DiskForgetsBlocks => "disk-forgets-blocks",
            Self::ReadWithoutBarrier => "read-without-barrier",
            Self::LeaderReadsAlone => "leader-reads-alone",
            Self::AcksAreForgotten => "acks-are-forgotten",
            Self::DeliveriesAreSkipped => "deliveries-are-skipped",
            Self::LettersAreLost => "letters-are-lost",
            Self::LeadersForgetOptions => "leaders-forget-options",
            Self::ChangesAreForgotten => "changes-are-forgotten",
            Self::ResetsAreForgotten => "resets-are-forgotten",
            Self::RetriesCountAgain => "retries-count-again",
            Self::BatchesAreTorn => "batches-are-torn",
            Self::ChainsAreLoose => "chains-are-loose",
            Self::OutcomesAreAssumed => "outcomes-are-assumed",
            Self::SchedulesAreForgotten => "schedules-are-forgotten",
            Self::LeadersUnderDeliver => "leaders-under-deliver",
            Self::OriginForgets => "origin-forgets",
            Self::RestoreLeavesOut => "restore-leaves-out",
            Self::AnswersAreEarly => "answers-are-early",
            Self::GapsAreOverlooked => "gaps-are-overlooked",
            Self::ChecksumsAreIgnored => "checksums-are-ignored",
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The stream's initial configuration.
    pub(crate) stream: StreamConfig,
    /// Its consumers.
    pub(crate) consumers: Vec<ConsumerConfig>,
    /// Whether consumers are reset, and deleted and recreated.
    pub(crate) begins_again: bool,
    /// Clients per consumer.
    pub(crate) subscribers: u64,
    /// Percentage of messages to and from consumers' clients that are lost during the fault phase.
    pub(crate) client_loss: u64,
    /// Whether there are streams that mirror and source others.
    pub(crate) copies: bool,
    /// User-created consumers through which some of the copies read the origin stream.
    pub(crate) attached: Vec<(StreamKind, ConsumerConfig)>,
    /// Streams with publishers of their own.
    pub(crate) further: Vec<StreamKind>,
    /// Increments retained per counter.
    counted: i64,
    /// Whether a stream is restored from an archive.
    pub(crate) restores: bool,
    /// Percentage of messages with a TTL or rollup header.
    pub(crate) asking: u64,
    /// Whether the nodes run the broker's real JetStream layer, with a stream that it serves.
    pub(crate) serves: bool,
    /// Whether bits flip in stored messages.
    pub(crate) bit_rot: bool,
    /// Timing and limits of the groups.
    pub(crate) raft: Config,
    /// The fault kinds to draw from; a kind that is listed twice is twice as likely.
    pub(crate) faults: Vec<FaultKind>,
    /// Duration of the fault phase.
    pub(crate) fault_phase: Duration,
    /// Longest pause between two faults, in milliseconds.
    pub(crate) fault_pause_ms: u64,
    /// Number of publishers, each of which waits for every reply.
    pub(crate) publishers: u64,
    /// Longest pause of a publisher between two batches, in milliseconds.
    pub(crate) publish_pause_ms: u64,
    /// Base delay of the network.
    pub(crate) delay: (Duration, Duration),
    /// Whether leaders timestamp commands regardless of the stream's clock, so that time can run backwards in
    /// the log.
    pub(crate) stamps_run_back: bool,
    /// Whether the run stays on one thread and so repeats byte for byte. Snapshots are read on separate
    /// threads, and the scheduler then decides the order of simultaneous events.
    pub(crate) repeats_exactly: bool,
    /// The injected bug.
    pub(crate) injected_bug: InjectedBug,
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn draw(seed: u64, injected_bug: InjectedBug) -> Self {
        let mut rng = Rng::new(seed, "plan");
        // Snapshots and stalled disks are mutually exclusive: an import waits for its writes on the only
        // thread that could resume the disk.
        let snapshots = rng.percent(50) || injected_bug == InjectedBug::LeaderReadsAlone;
        let kinds = if snapshots { FaultKind::with_snapshots() } else { FaultKind::with_slow_disks() };
        // Vary the number of kinds: a run with only power cuts finds different bugs than a run with every
        // fault.
        let mut faults: Vec<FaultKind> = (0..rng.between(2, 20)).map(|_| rng.pick(&kinds)).collect();
        faults.push(FaultKind::PowerCut);
        faults.push(FaultKind::Isolate);
        if injected_bug == InjectedBug::DiskForgetsBlocks {
            faults.extend([FaultKind::LostBlock; 20]);
        }
        if injected_bug == InjectedBug::AckBeforeSync {
            faults.extend([FaultKind::PowerCutOfAll; 20]);
        }
        let quick = rng.percent(50);
        let millis = Duration::from_millis;
        let delay = rng.pick(&[(0, 2), (1, 5), (5, 40)]);
        Self {
            stream: stream(&mut rng),
            raft: Config {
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
                purge_batch: if snapshots { rng.pick(&[4, 16, 64]) } else { 1 << 40 },
                snapshot_chunks_in_flight: rng.pick(&[1, 4]),
                snapshot_timeout: Duration::from_secs(5),
                ..Config::default()
            },
            faults,
            fault_phase: rng.millis(12_000, 30_000),
            fault_pause_ms: rng.pick(&[300, 1000, 3000]),
            publishers: rng.between(2, 5),
            publish_pause_ms: rng.pick(&[5, 40, 150]),
            delay: (millis(delay.0), millis(delay.1)),
            stamps_run_back: rng.percent(25),
            repeats_exactly: !snapshots,
            consumers: consumers::draw(&mut rng),
            begins_again: false,
            further: Vec::new(),
            counted: -1,
            subscribers: rng.between(1, 3),
            client_loss: rng.pick(&[0, 0, 2, 10]),
            asking: 0,
            serves: false,
            bit_rot: false,
            restores: rng.percent(40) || injected_bug == InjectedBug::RestoreLeavesOut,
            copies: rng.percent(50) || injected_bug == InjectedBug::OriginForgets || attaches(injected_bug),
            attached: Vec::new(),
            injected_bug,
        }
        .varied(&mut rng)
        .extended(&mut Rng::new(seed, "what else is in the plan"))
        .attached(&mut Rng::new(seed, "consumers made by hand"))
        .with_bit_rot(&mut Rng::new(seed, "bit rot"))
    }

    /// Adds bit rot to some runs.
    fn with_bit_rot(mut self, rng: &mut Rng) -> Self {
        // The broker's own reads wait for a repair by blocking their thread, which is the only one here.
        let is_drawn = rng.percent(35) && !self.serves && self.injected_bug == InjectedBug::None;
        if !is_drawn && self.injected_bug != InjectedBug::ChecksumsAreIgnored {
            return self;
        }
        // A repair may purge the log, so that snapshots are needed; see `draw`.
        self.faults.retain(|fault| *fault != FaultKind::SlowDisk);
        self.faults.extend(vec![FaultKind::BitRot; self.faults.len().div_ceil(2)]);
        // The counter client computes sums from the leader's store, and cannot retry a failed read.
        self.further.retain(|which| *which != StreamKind::Counters);
        Self { bit_rot: true, repeats_exactly: false, ..self }
    }

    /// Enables further features in some runs.
    fn extended(mut self, rng: &mut Rng) -> Self {
        self.begins_again = rng.percent(40) || self.injected_bug == InjectedBug::ResetsAreForgotten;
        let kinds = [
            (StreamKind::Counters, InjectedBug::RetriesCountAgain),
            (StreamKind::Batches, InjectedBug::BatchesAreTorn),
            (StreamKind::Batches, InjectedBug::ChainsAreLoose),
            (StreamKind::Batches, InjectedBug::OutcomesAreAssumed),
            (StreamKind::Schedules, InjectedBug::SchedulesAreForgotten),
        ];
        for (which, injected_bug) in kinds {
            let is_drawn = rng.percent(25) && self.injected_bug == InjectedBug::None;
            if (is_drawn || self.injected_bug == injected_bug) && !self.further.contains(&which) {
                self.further.push(which);
            }
        }
        self.counted = rng.pick(&[-1, 1, 5]);
        let drowsy = [Duration::from_millis(40), Duration::from_millis(400), Duration::from_secs(3)];
        if rng.percent(60) {
            self.raft.quiesce_after = rng.pick(&drowsy);
        }
        // The broker also uses other threads, and blocks this one on some writes.
        self.serves = rng.percent(70) && !self.repeats_exactly && self.injected_bug == InjectedBug::None;
        if self.injected_bug == InjectedBug::LeaderReadsAlone {
            // Far apart, because the end of one partition heals all.
            (self.serves, self.faults, self.fault_pause_ms) = (true, Vec::new(), 5000);
        }
        if self.serves {
            self.faults.push(FaultKind::IsolateServedLeader);
        }
        self
    }

    /// Makes copies read through user-created consumers in some runs.
    fn attached(mut self, rng: &mut Rng) -> Self {
        let is_drawn = rng.percent(60) && self.injected_bug == InjectedBug::None;
        // Readers reset their consumers to the ack floor, which the model of interest retention does not
        // track.
        let can_be = self.copies && self.stream.retention != RetentionPolicy::Interest;
        if !can_be || !(is_drawn || attaches(self.injected_bug)) {
            return self;
        }
        let mut copies = vec![StreamKind::Mirror, StreamKind::Sourced];
        match rng.below(3) {
            0 => drop(copies.pop()),
            1 => drop(copies.remove(0)),
            _ => {}
        }
        if self.stream.retention == RetentionPolicy::WorkQueue {
            copies.truncate(1);
            self.consumers.clear();
        }
        self.attached = copies.into_iter().map(|copy| (copy, source_consumers::config(copy, rng))).collect();
        if self.injected_bug == InjectedBug::GapsAreOverlooked {
            self.client_loss = 30;
        }
        self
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
            ..StreamSource::default()
        }
    }

    /// Enables further stream options in some runs.
    fn varied(mut self, rng: &mut Rng) -> Self {
        if rng.percent(40) {
            self.stream.allow_msg_ttl = true;
            self.stream.allow_rollup_hdrs = true;
            // Whether a rollup message fits within the limits is a separate rule.
            self.stream.discard = DiscardPolicy::Old;
            self.asking = rng.pick(&[2, 10, 30]);
        }
        if rng.percent(25) {
            self.stream.retention = RetentionPolicy::WorkQueue;
            let explicit = |config: &ConsumerConfig| config.ack_policy == AckPolicy::Explicit;
            // Work-queue consumers may not overlap, so one is enough.
            self.consumers.retain(explicit);
            self.consumers.truncate(1);
        } else if rng.percent(25) && self.injected_bug == InjectedBug::None {
            self.stream.retention = RetentionPolicy::Interest;
            self.consumers.retain(|config| config.ack_policy == AckPolicy::Explicit);
        }
        // Messages that are stored twice cannot be distinguished in copies.
        if rng.percent(20) && !self.copies && self.injected_bug == InjectedBug::None {
            self.stream.duplicate_window = Nanos::from_millis(rng.pick(&[200, 1000, 5000]));
        }
        self
    }

    /// The streams of the run.
    pub(crate) fn streams(&self) -> Vec<StreamKind> {
        let dies = |config: &ConsumerConfig| config.metadata.contains_key("levee.dead_letter");
        let dead = self.consumers.iter().any(dies).then_some(StreamKind::Dead);
        let copies = [StreamKind::Mirror, StreamKind::Sourced].into_iter().filter(|_| self.copies);
        let restored = self.restores.then_some(StreamKind::Restored);
        let first = [StreamKind::Origin].into_iter().chain(dead).chain(copies).chain(restored);
        first.chain(self.further.iter().copied()).collect()
    }

    /// A stream's initial configuration.
    pub(crate) fn config(&self, which: StreamKind) -> StreamConfig {
        match which {
            StreamKind::Origin => self.stream.clone(),
            StreamKind::Dead => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec![consumers::DEAD_LETTER_SUBJECT.to_owned()],
                num_replicas: 3,
                duplicate_window: Nanos::from_secs(3600),
                ..unlimited()
            },
            StreamKind::Mirror => StreamConfig {
                name: which.name().to_owned(),
                num_replicas: 3,
                mirror: Some(self.source(which, StreamKind::Origin)),
                ..unlimited()
            },
            StreamKind::Restored => StreamConfig {
                name: which.name().to_owned(),
                subjects: self.stream.subjects.clone(),
                num_replicas: 3,
                ..unlimited()
            },
            StreamKind::Sourced => StreamConfig {
                name: which.name().to_owned(),
                num_replicas: 3,
                sources: self
                    .streams()
                    .into_iter()
                    .filter(|it| which.may_copy().contains(it))
                    .map(|origin| self.source(which, origin))
                    .collect(),
                ..unlimited()
            },
            StreamKind::Counters => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec!["count.*".to_owned()],
                num_replicas: 3,
                duplicate_window: WINDOW_BEYOND_RETRIES,
                allow_msg_counter: true,
                max_msgs_per_subject: self.counted,
                ..unlimited()
            },
            StreamKind::Batches => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec!["batch.*".to_owned()],
                num_replicas: 3,
                duplicate_window: WINDOW_BEYOND_RETRIES,
                allow_atomic: true,
                allow_batched: true,
                ..unlimited()
            },
            StreamKind::Schedules => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec!["plan.>".to_owned(), "fired.>".to_owned()],
                num_replicas: 3,
                duplicate_window: WINDOW_BEYOND_RETRIES,
                allow_msg_schedules: true,
                allow_msg_ttl: true,
                allow_rollup_hdrs: true,
                ..unlimited()
            },
        }
    }
}

/// The configuration of the stream that the broker serves, as proposed to the meta group. It retains every
/// message.
pub(crate) fn served() -> StreamConfig {
    StreamConfig {
        name: "SERVED".to_owned(),
        subjects: vec!["served.>".to_owned()],
        num_replicas: 3,
        duplicate_window: WINDOW_BEYOND_RETRIES,
        allow_direct: true,
        ..unlimited()
    }
}

/// Whether the injected bug concerns copies that read through user-created consumers.
fn attaches(injected_bug: InjectedBug) -> bool {
    matches!(injected_bug, InjectedBug::AnswersAreEarly | InjectedBug::GapsAreOverlooked)
}

fn unlimited() -> StreamConfig {
    StreamConfig {
        max_consumers: -1,
        max_msgs: -1,
        max_bytes: -1,
        max_msgs_per_subject: -1,
        ..StreamConfig::default()
    }
}

fn stream(rng: &mut Rng) -> StreamConfig {
    let unlimited = [-1, -1, -1];
    let discard = if rng.percent(25) { DiscardPolicy::New } else { DiscardPolicy::Old };
    let mut config = StreamConfig {
        name: "SIM".to_owned(),
        subjects: vec!["sim.>".to_owned()],
        max_consumers: -1,
        max_msgs: rng.pick(&[-1, -1, 50, 400]),
        max_bytes: rng.pick(&[-1, -1, 20_000]),
        max_msgs_per_subject: rng.pick(&unlimited).max(rng.pick(&[-1, -1, 1, 5, 70])),
        discard,
        num_replicas: 3,
        // Longer than a run and all its clock jumps, so a retried publish always finds its id.
        duplicate_window: WINDOW_BEYOND_RETRIES,
        ..StreamConfig::default()
    };
    if discard == DiscardPolicy::Old {
        config.max_age = Nanos::from_millis(rng.pick(&[0, 0, 0, 2000, 8000]));
    }
    config
}
