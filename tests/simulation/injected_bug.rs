//! Bugs that a run can inject into its clients, disks and probes, to test that the checks notice them.

use crate::faults::FaultKind;
use crate::plan::Feature;

/// A deliberately injected bug, to test that the oracle detects it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum InjectedBug {
    /// No bug.
    None,
    /// Disks lose synced writes in a power cut.
    AckBeforeSync,
    /// A publisher omits the message id when it retries.
    RetryWithoutId,
    /// One replica deletes a different message than the command names.
    OneReplicaDiffers,
    /// Stored blocks vanish from one disk.
    DiskForgetsBlocks,
    /// Readers skip the read barrier.
    ReadWithoutBarrier,
    /// A reader takes the last message from a leader without a quorum round.
    LeaderReadsAlone,
    /// Leaders confirm acks without processing them.
    AcksAreForgotten,
    /// Leaders mark some messages as delivered without sending them.
    DeliveriesAreSkipped,
    /// Leaders end pull requests without their statuses.
    StatusesAreDropped,
    /// Dead letters end up in another stream.
    LettersAreLost,
    /// Leaders ignore keys, `max_deliver` and `max_ack_pending`.
    LeadersForgetOptions,
    /// Leaders ignore pauses and updates.
    ChangesAreForgotten,
    /// Leaders ignore resets.
    ResetsAreForgotten,
    /// A counter client retries under a new message id.
    RetriesCountAgain,
    /// A client commits half of a batch.
    BatchesAreTorn,
    /// A client that must have no gaps in its fast batches allows them.
    ChainsAreLoose,
    /// A client takes the messages of fast batches for acked as soon as they are sent.
    OutcomesAreAssumed,
    /// Schedules are due only after the end of the run.
    SchedulesAreForgotten,
    /// Leaders allow only one outstanding message, regardless of the configuration.
    LeadersUnderDeliver,
    /// Copies have a filter that the checks do not know of.
    OriginForgets,
    /// The restoring client removes a part of the restored stream.
    RestoreLeavesOut,
    /// A client replies to flow control before the copy has stored the deliveries.
    AnswersAreEarly,
    /// The consumers of copies leave out messages.
    GapsAreOverlooked,
    /// Some reads return a message with a flipped bit.
    ChecksumsAreIgnored,
    /// The operator does not turn on the zero-loss mode that the checks expect.
    StandbyIsNotAwaited,
    /// The object store loses objects after the servers have verified their upload.
    ObjectsAreLost,
    /// Fetches do not stop at open transactions.
    FetchesReadUncommitted,
    /// One partition is told to abort whatever the coordinator has decided.
    OnePartitionAborts,
    /// Processors leave their offsets out of their transactions.
    OffsetsAreNotSent,
    /// Leaders do not wait for a voter that is cut off, so an early entry commits once a quorum has received it.
    QuorumOfReceiptsCommits,
}

impl InjectedBug {
    /// All variants.
    pub(crate) const ALL: [Self; 31] = [
        Self::None,
        Self::AckBeforeSync,
        Self::RetryWithoutId,
        Self::OneReplicaDiffers,
        Self::DiskForgetsBlocks,
        Self::ReadWithoutBarrier,
        Self::LeaderReadsAlone,
        Self::AcksAreForgotten,
        Self::DeliveriesAreSkipped,
        Self::StatusesAreDropped,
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
        Self::StandbyIsNotAwaited,
        Self::ObjectsAreLost,
        Self::FetchesReadUncommitted,
        Self::OnePartitionAborts,
        Self::OffsetsAreNotSent,
        Self::QuorumOfReceiptsCommits,
    ];

    /// The features that a run needs to show the bug. It has no others.
    pub(crate) fn features(self) -> &'static [Feature] {
        match self {
            Self::None
            | Self::AckBeforeSync
            | Self::RetryWithoutId
            | Self::OneReplicaDiffers
            | Self::DiskForgetsBlocks
            | Self::ReadWithoutBarrier
            | Self::ChecksumsAreIgnored
            | Self::FetchesReadUncommitted
            | Self::OnePartitionAborts
            | Self::OffsetsAreNotSent
            | Self::QuorumOfReceiptsCommits => &[],
            Self::LeaderReadsAlone => &[Feature::Gets],
            Self::AcksAreForgotten
            | Self::DeliveriesAreSkipped
            | Self::StatusesAreDropped
            | Self::LettersAreLost
            | Self::LeadersForgetOptions
            | Self::ChangesAreForgotten
            | Self::LeadersUnderDeliver => &[Feature::Consumers],
            Self::ResetsAreForgotten => &[Feature::Consumers, Feature::Resets],
            Self::RetriesCountAgain => &[Feature::Counters],
            Self::BatchesAreTorn => &[Feature::AtomicBatches],
            Self::ChainsAreLoose | Self::OutcomesAreAssumed => &[Feature::FastBatches],
            Self::SchedulesAreForgotten => &[Feature::Schedules],
            Self::OriginForgets => &[Feature::Mirror, Feature::Sources],
            Self::AnswersAreEarly | Self::GapsAreOverlooked => &[Feature::Mirror, Feature::CopiesByConsumers],
            Self::RestoreLeavesOut => &[Feature::Restore],
            Self::StandbyIsNotAwaited => &[Feature::Sites, Feature::ZeroLoss, Feature::Promotions],
            Self::ObjectsAreLost => &[Feature::Tier],
        }
    }

    /// The faults of such a run.
    pub(crate) fn faults(self) -> &'static [FaultKind] {
        match self {
            Self::AckBeforeSync => &[FaultKind::LostSyncs],
            Self::DiskForgetsBlocks => &[FaultKind::LostBlock],
            Self::QuorumOfReceiptsCommits => &[],
            Self::LeaderReadsAlone => &[FaultKind::IsolateLeader],
            _ => &[FaultKind::PowerCut, FaultKind::Isolate, FaultKind::SlowNetwork],
        }
    }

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
            Self::StatusesAreDropped => "statuses-are-dropped",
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
            Self::StandbyIsNotAwaited => "standby-is-not-awaited",
            Self::ObjectsAreLost => "objects-are-lost",
            Self::FetchesReadUncommitted => "fetches-read-uncommitted",
            Self::OnePartitionAborts => "one-partition-aborts",
            Self::OffsetsAreNotSent => "offsets-are-not-sent",
            Self::QuorumOfReceiptsCommits => "quorum-of-receipts-commits",
        }
    }
}
