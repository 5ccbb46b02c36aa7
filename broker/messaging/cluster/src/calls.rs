//! The kinds of calls (RPCs) between nodes. The numbers are part of the wire protocol: never renumber or reuse them.

/// RPCs, sent with [`Peers::call`](super::Peers::call). Each has one implementation of [`Rpc`](super::rpc::Rpc).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Call {
    /// A JetStream API request, for the leader that must handle it.
    Api = 1,
    /// A node that bootstraps a cluster requests the peer's promise to join it.
    Adopt = 2,
    /// The meta leader asks a node without a cluster to join.
    Invite = 3,
    /// Infos of the streams that the peer leads, once they have applied the meta group's decisions, or of
    /// those that it holds.
    StreamInfos = 4,
    /// Answered when the peer can route publishes to a stream, or has removed the stream entirely.
    Reachable = 5,
    /// Messages of a stream that the peer leads, for one that mirrors or sources it.
    Origin = 6,
    /// One message for a stream that the peer leads, answered with its outcome.
    Publish = 7,
    /// To a group's leader: whether the caller has been removed from the group.
    IsRemoved = 9,
    /// To a removed node: its cluster, and whether it may or must leave.
    Leave = 10,
    /// To the meta leader: a stream's move is complete.
    MoveComplete = 11,
    /// When the peer last heard from a node that is to be replaced.
    LastContact = 97,
    /// The leader of a new stream begins to listen for its archive, or the meta leader ends a restore.
    Restore = 16,
    /// The caller is about to stop. Answered when the peer has no publishes in flight to it.
    Stopping = 17,
    /// From a node without JetStream: which streams changed.
    Catalog = 18,
    /// The number of consumers in each tier of an account, for streams that the peer leads.
    ConsumerTiers = 23,
    /// Before a leadership transfer: the peer stops tracking the pull requests that were served.
    ServedPulls = 25,
    /// What the peer's `/healthz` would report of its streams.
    Health = 32,
    /// Answered when the peer has applied the feature level in the request.
    LevelApplied = 33,
    /// The state of the peer's links to other sites.
    LinkStatus = 40,
    /// The peer counts an account's clients, or sends them to another site.
    Clients = 195,
    /// Opens, polls or reports to a feed of a stream that the peer leads.
    FeedTunnel = 47,
    /// A stream that the peer leads finishes its republishing, because a destination is about to be fenced.
    DrainRepublish = 46,
    /// Leaderships that the caller would transfer. Answered with those that the peer takes.
    OfferLeaders = 50,
    /// How much the peer can store, and the size of its replicas.
    Capacity = 51,
    /// The messages of a stream of which the peer has found no good copy.
    LostMessages = 60,
    /// Removes such messages.
    SkipLost = 61,
    /// What an erasure would do in a stream that the peer leads.
    EraseSurvey = 62,
    /// Starts that erasure.
    EraseStart = 63,
    /// How far the peer's replica has got with it.
    EraseStatus = 64,
    /// Starts or stops the peer's scrub, or only requests its status.
    Scrub = 65,
    /// The digest of a range of a replica's messages.
    Digest = 66,
    /// The peer's replica differs from a quorum and must be rebuilt.
    RebuildOutlier = 67,
    /// Exchanges what the two nodes know of their object store.
    TierReport = 68,
    /// Fingerprints of the peer's shared settings, and its certificate.
    Configuration = 211,
    /// Why the peer's replica of a stream cannot be rebuilt.
    OfflineReason = 70,
    /// What the peer holds, for a recovery from a lost quorum.
    RecoverySurvey = 75,
    /// The peer takes the cluster uid of a recovery, or records its end.
    RecoveryFence = 76,
    /// The peer becomes the only voter of groups that have lost their quorum.
    RecoveryForce = 77,
    /// To the meta leader: removes the nodes that a recovery leaves behind.
    RecoveryRemove = 78,
    /// Change a resource, or learn how far the meta leader has applied.
    Resources = 80,
    /// The state of a trigger, from the event gateway of its stream's leader.
    TriggerStatus = 81,
    /// Answered when the peer applies the current rules of all buses.
    BusRules = 84,
    /// Account JWTs that the caller has accepted.
    PushAccounts = 140,
    /// The account JWTs of which the peer has a later version than the caller.
    PullAccounts = 141,
    /// A monitoring report for the web console of the caller.
    ConsoleReport = 160,
    /// Where streams that the peer holds begin and end.
    LogPositions = 170,
    /// For each of the peer's listeners, the address at which it serves clients that connect to a stream's leader.
    /// The number 171 is retired.
    LogAddresses = 173,
    /// Exchanges whether the two nodes are in lame duck mode, and which of their replicas are not in sync.
    BrokerState = 177,
    /// About the parts of spanning consumers in a partition that the peer leads.
    ConsumerParts = 180,
    /// Describes a consumer group that the peer coordinates, or resets its offsets.
    ConsumerGroup = 172,
    /// The request of a Kafka admin client, for groups that the peer coordinates.
    GroupRequest = 178,
    /// A partition's leader asks the coordinator of a Kafka transaction.
    TransactionCoordinator = 175,
    /// Commits or aborts a transaction in a stream that the peer leads.
    EndTransaction = 176,
    /// Whether a stream that the peer leads has a consumer for a subject.
    HasConsumer = 88,
    /// Answered at once, to measure the round trip.
    Echo = 90,
    /// Before a leadership transfer: the pinned clients of a stream's consumers.
    Pins = 185,
    /// The caller stops, and passes on its clients' pull requests.
    PassPulls = 186,
    /// What an account's clients were waiting for when the peer's site sent them away.
    WaitingReaders = 187,
    /// The peer's `auto_finalize`, and what it plans as the meta leader.
    AutoFinalize = 188,
    /// To the meta leader: commits records of the audit log. Feature level 8.
    Audit = 220,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_pinned() {
        macro_rules! pinned {
            ($($name:ident $number:literal,)*) => { $(assert_eq!(Call::$name as u8, $number);)* };
        }

        pinned! {
            Api 1, Adopt 2, Invite 3, StreamInfos 4, Reachable 5, Origin 6, Publish 7, IsRemoved 9,
            Leave 10, MoveComplete 11, Restore 16, Stopping 17, Catalog 18, ConsumerTiers 23, ServedPulls 25,
            Health 32, LevelApplied 33, LinkStatus 40, DrainRepublish 46, FeedTunnel 47, OfferLeaders 50,
            Capacity 51, LostMessages 60, SkipLost 61, Scrub 65, Digest 66, RebuildOutlier 67, TierReport 68,
            EraseSurvey 62, EraseStart 63, EraseStatus 64,
            OfflineReason 70, RecoverySurvey 75, RecoveryFence 76, RecoveryForce 77, RecoveryRemove 78,
            Resources 80, TriggerStatus 81, BusRules 84, HasConsumer 88, Echo 90, LastContact 97, PushAccounts 140,
            PullAccounts 141, ConsoleReport 160, LogPositions 170, ConsumerGroup 172,
            LogAddresses 173, TransactionCoordinator 175, EndTransaction 176, BrokerState 177, GroupRequest 178,
            ConsumerParts 180, Pins 185, PassPulls 186, WaitingReaders 187, AutoFinalize 188, Clients 195, Configuration 211,
            Audit 220,
        }
    }
}
