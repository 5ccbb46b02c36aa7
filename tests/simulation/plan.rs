//! The parameters of one run: the stream's limits, the timing of the groups, and the faults. All are drawn
//! from the seed, so that a few seeds cover many combinations.

use std::time::Duration;

use levee_protocol::api::{
    AckPolicy, ConsumerConfig, DiscardPolicy, RetentionPolicy, SourceConsumer, StreamConfig, StreamSource,
};
use levee_protocol::time::Nanos;
use levee_raft::Config;

use crate::attached;
use crate::chance::Chance;
use crate::consumers;
use crate::faults::FaultKind;
use crate::model::WINDOW_BEYOND_RETRIES;
use crate::streams::Which;

/// A deliberately injected bug, to test that the oracle detects it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Breakage {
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
    LeadersAreMean,
    /// Origins omit messages from their responses.
    OriginForgets,
    /// The restoring client skips part of the archive.
    RestoreLeavesOut,
    /// Readers reply to flow control before they have stored the deliveries.
    AnswersAreEarly,
    /// Readers ignore gaps in the consumer sequence.
    GapsAreOverlooked,
}

impl Breakage {
    /// All variants.
    pub(crate) const ALL: [Self; 23] = [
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
        Self::LeadersAreMean,
        Self::OriginForgets,
        Self::RestoreLeavesOut,
        Self::AnswersAreEarly,
        Self::GapsAreOverlooked,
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
            Self::LeadersAreMean => "leaders-are-mean",
            Self::OriginForgets => "origin-forgets",
            Self::RestoreLeavesOut => "restore-leaves-out",
            Self::AnswersAreEarly => "answers-are-early",
            Self::GapsAreOverlooked => "gaps-are-overlooked",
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
    pub(crate) attached: Vec<(Which, ConsumerConfig)>,
    /// Streams with publishers of their own.
    pub(crate) further: Vec<Which>,
    /// Increments retained per counter.
    counted: i64,
    /// Whether a stream is restored from an archive.
    pub(crate) restores: bool,
    /// Percentage of messages with a TTL or rollup header.
    pub(crate) asking: u64,
    /// Whether the nodes run the broker's real JetStream layer, with a stream that it serves.
    pub(crate) serves: bool,
    /// Timing and limits of the groups.
    pub(crate) raft: Config,
    /// The fault kinds to draw from; a kind that is listed twice is twice as likely.
    pub(crate) faults: Vec<FaultKind>,
    /// Duration of the fault phase.
    pub(crate) trouble: Duration,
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
    pub(crate) breakage: Breakage,
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn draw(seed: u64, breakage: Breakage) -> Self {
        let mut chance = Chance::new(seed, "plan");
        // Snapshots and stalled disks are mutually exclusive: an import waits for its writes on the only
        // thread that could resume the disk.
        let snapshots = chance.percent(50) || breakage == Breakage::LeaderReadsAlone;
        let kinds = if snapshots { FaultKind::with_snapshots() } else { FaultKind::with_slow_disks() };
        // Vary the number of kinds: a run with only power cuts finds different bugs than a run with every
        // fault.
        let mut faults: Vec<FaultKind> = (0..chance.between(2, 20)).map(|_| chance.pick(&kinds)).collect();
        faults.push(FaultKind::PowerCut);
        faults.push(FaultKind::Isolate);
        if breakage == Breakage::DiskForgetsBlocks {
            faults.extend([FaultKind::LostBlock; 20]);
        }
        if breakage == Breakage::AckBeforeSync {
            faults.extend([FaultKind::PowerCutOfAll; 20]);
        }
        let quick = chance.percent(50);
        let millis = Duration::from_millis;
        let delay = chance.pick(&[(0, 2), (1, 5), (5, 40)]);
        Self {
            stream: stream(&mut chance),
            raft: Config {
                heartbeat: if quick { millis(60) } else { millis(200) },
                election_min: if quick { millis(250) } else { millis(600) },
                election_max: if quick { millis(400) } else { millis(900) },
                group_heartbeat: if quick { millis(500) } else { millis(5000) },
                quorum_lost_after: if quick { millis(900) } else { millis(1800) },
                append_timeout: chance.pick(&[millis(500), Duration::from_secs(3), Duration::from_secs(15)]),
                checkpoint_after: chance.pick(&[millis(50), millis(200), millis(1000)]),
                checkpoint_bytes: chance.pick(&[4 << 10, 16 << 20]),
                checkpoint_rows: if quick { 4 } else { 4096 },
                append_entries: chance.pick(&[4, 64, 1024]),
                append_bytes: chance.pick(&[512, 16 << 10, 1 << 20]),
                appends_in_flight: chance.pick(&[1, 4, 16]),
                keep_entries: if snapshots { chance.pick(&[1, 8, 64]) } else { 1 << 40 },
                keep_bytes: 1 << 40,
                keep_lagging_bytes: if snapshots { chance.pick(&[1 << 10, 32 << 10]) } else { 1 << 40 },
                purge_batch: if snapshots { chance.pick(&[4, 16, 64]) } else { 1 << 40 },
                snapshot_chunks_in_flight: chance.pick(&[1, 4]),
                snapshot_timeout: Duration::from_secs(5),
                ..Config::default()
            },
            faults,
            trouble: chance.millis(12_000, 30_000),
            fault_pause_ms: chance.pick(&[300, 1000, 3000]),
            publishers: chance.between(2, 5),
            publish_pause_ms: chance.pick(&[5, 40, 150]),
            delay: (millis(delay.0), millis(delay.1)),
            stamps_run_back: chance.percent(25),
            repeats_exactly: !snapshots,
            consumers: consumers::draw(&mut chance),
            begins_again: false,
            further: Vec::new(),
            counted: -1,
            subscribers: chance.between(1, 3),
            client_loss: chance.pick(&[0, 0, 2, 10]),
            asking: 0,
            serves: false,
            restores: chance.percent(40) || breakage == Breakage::RestoreLeavesOut,
            copies: chance.percent(50) || breakage == Breakage::OriginForgets || attaches(breakage),
            attached: Vec::new(),
            breakage,
        }
        .varied(&mut chance)
        .extended(&mut Chance::new(seed, "what else is in the plan"))
        .attached(&mut Chance::new(seed, "consumers made by hand"))
    }

    /// Enables further features in some runs.
    fn extended(mut self, chance: &mut Chance) -> Self {
        self.begins_again = chance.percent(40) || self.breakage == Breakage::ResetsAreForgotten;
        let kinds = [
            (Which::Counters, Breakage::RetriesCountAgain),
            (Which::Batches, Breakage::BatchesAreTorn),
            (Which::Batches, Breakage::ChainsAreLoose),
            (Which::Batches, Breakage::OutcomesAreAssumed),
            (Which::Schedules, Breakage::SchedulesAreForgotten),
        ];
        for (which, breakage) in kinds {
            let is_drawn = chance.percent(25) && self.breakage == Breakage::None;
            if (is_drawn || self.breakage == breakage) && !self.further.contains(&which) {
                self.further.push(which);
            }
        }
        self.counted = chance.pick(&[-1, 1, 5]);
        let drowsy = [Duration::from_millis(40), Duration::from_millis(400), Duration::from_secs(3)];
        if chance.percent(60) {
            self.raft.quiesce_after = chance.pick(&drowsy);
        }
        // The broker also uses other threads, and blocks this one on some writes.
        self.serves = chance.percent(70) && !self.repeats_exactly && self.breakage == Breakage::None;
        if self.breakage == Breakage::LeaderReadsAlone {
            // Far apart, because the end of one partition heals all.
            (self.serves, self.faults, self.fault_pause_ms) = (true, Vec::new(), 5000);
        }
        if self.serves {
            self.faults.push(FaultKind::IsolateServedLeader);
        }
        self
    }

    /// Makes copies read through user-created consumers in some runs.
    fn attached(mut self, chance: &mut Chance) -> Self {
        let is_drawn = chance.percent(60) && self.breakage == Breakage::None;
        // Readers reset their consumers to the ack floor, which the model of interest retention does not
        // track.
        let can_be = self.copies && self.stream.retention != RetentionPolicy::Interest;
        if !can_be || !(is_drawn || attaches(self.breakage)) {
            return self;
        }
        let mut copies = vec![Which::Mirror, Which::Sourced];
        match chance.below(3) {
            0 => drop(copies.pop()),
            1 => drop(copies.remove(0)),
            _ => {}
        }
        if self.stream.retention == RetentionPolicy::WorkQueue {
            copies.truncate(1);
            self.consumers.clear();
        }
        self.attached = copies.into_iter().map(|copy| (copy, attached::config(copy, chance))).collect();
        if self.breakage == Breakage::GapsAreOverlooked {
            self.client_loss = 30;
        }
        self
    }

    /// Every consumer of the origin stream.
    pub(crate) fn all_consumers(&self) -> impl Iterator<Item = &ConsumerConfig> {
        self.consumers.iter().chain(self.attached.iter().map(|(_, config)| config))
    }

    /// How a copy reads one of its origins.
    pub(crate) fn source(&self, copy: Which, origin: Which) -> StreamSource {
        let attached = self.attached.iter().find(|(of, _)| *of == copy && origin == Which::Origin);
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
    fn varied(mut self, chance: &mut Chance) -> Self {
        if chance.percent(40) {
            self.stream.allow_msg_ttl = true;
            self.stream.allow_rollup_hdrs = true;
            // Whether a rollup message fits within the limits is a separate rule.
            self.stream.discard = DiscardPolicy::Old;
            self.asking = chance.pick(&[2, 10, 30]);
        }
        if chance.percent(25) {
            self.stream.retention = RetentionPolicy::WorkQueue;
            let explicit = |config: &ConsumerConfig| config.ack_policy == AckPolicy::Explicit;
            // Work-queue consumers may not overlap, so one is enough.
            self.consumers.retain(explicit);
            self.consumers.truncate(1);
        } else if chance.percent(25) && self.breakage == Breakage::None {
            self.stream.retention = RetentionPolicy::Interest;
            self.consumers.retain(|config| config.ack_policy == AckPolicy::Explicit);
        }
        // Messages that are stored twice cannot be distinguished in copies.
        if chance.percent(20) && !self.copies && self.breakage == Breakage::None {
            self.stream.duplicate_window = Nanos::from_millis(chance.pick(&[200, 1000, 5000]));
        }
        self
    }

    /// The streams of the run.
    pub(crate) fn streams(&self) -> Vec<Which> {
        let dies = |config: &ConsumerConfig| config.metadata.contains_key("levee.dead_letter");
        let dead = self.consumers.iter().any(dies).then_some(Which::Dead);
        let copies = [Which::Mirror, Which::Sourced].into_iter().filter(|_| self.copies);
        let restored = self.restores.then_some(Which::Restored);
        let first = [Which::Origin].into_iter().chain(dead).chain(copies).chain(restored);
        first.chain(self.further.iter().copied()).collect()
    }

    /// A stream's initial configuration.
    pub(crate) fn config(&self, which: Which) -> StreamConfig {
        match which {
            Which::Origin => self.stream.clone(),
            Which::Dead => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec![consumers::DEAD_LETTER_SUBJECT.to_owned()],
                num_replicas: 3,
                duplicate_window: Nanos::from_secs(3600),
                ..unlimited()
            },
            Which::Mirror => StreamConfig {
                name: which.name().to_owned(),
                num_replicas: 3,
                mirror: Some(self.source(which, Which::Origin)),
                ..unlimited()
            },
            Which::Restored => StreamConfig {
                name: which.name().to_owned(),
                subjects: self.stream.subjects.clone(),
                num_replicas: 3,
                ..unlimited()
            },
            Which::Sourced => StreamConfig {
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
            Which::Counters => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec!["count.*".to_owned()],
                num_replicas: 3,
                duplicate_window: WINDOW_BEYOND_RETRIES,
                allow_msg_counter: true,
                max_msgs_per_subject: self.counted,
                ..unlimited()
            },
            Which::Batches => StreamConfig {
                name: which.name().to_owned(),
                subjects: vec!["batch.*".to_owned()],
                num_replicas: 3,
                duplicate_window: WINDOW_BEYOND_RETRIES,
                allow_atomic: true,
                allow_batched: true,
                ..unlimited()
            },
            Which::Schedules => StreamConfig {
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
fn attaches(breakage: Breakage) -> bool {
    matches!(breakage, Breakage::AnswersAreEarly | Breakage::GapsAreOverlooked)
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

fn stream(chance: &mut Chance) -> StreamConfig {
    let unlimited = [-1, -1, -1];
    let discard = if chance.percent(25) { DiscardPolicy::New } else { DiscardPolicy::Old };
    let mut config = StreamConfig {
        name: "SIM".to_owned(),
        subjects: vec!["sim.>".to_owned()],
        max_consumers: -1,
        max_msgs: chance.pick(&[-1, -1, 50, 400]),
        max_bytes: chance.pick(&[-1, -1, 20_000]),
        max_msgs_per_subject: chance.pick(&unlimited).max(chance.pick(&[-1, -1, 1, 5, 70])),
        discard,
        num_replicas: 3,
        // Longer than a run and all its clock jumps, so a retried publish always finds its id.
        duplicate_window: WINDOW_BEYOND_RETRIES,
        ..StreamConfig::default()
    };
    if discard == DiscardPolicy::Old {
        config.max_age = Nanos::from_millis(chance.pick(&[0, 0, 0, 2000, 8000]));
    }
    config
}
