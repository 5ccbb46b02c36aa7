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
    /// When the peer last heard from a node that is to be replaced. Feature level 3.
    LastContact = 97,
    /// The leader of a new stream begins to listen for its archive, or the meta leader ends a restore.
    Restore = 16,
    /// The caller is about to stop. Answered when the peer has no publishes in flight to it. Feature level 2.
    Stopping = 17,
    /// From a node without JetStream: which streams changed. Feature level 2.
    Catalog = 18,
    /// The number of consumers in each tier of an account, for streams that the peer leads. Feature level 3.
    ConsumerTiers = 23,
    /// Before a leadership transfer: the peer stops tracking the pull requests that were served. Feature level 3.
    ServedPulls = 25,
    /// What the peer's `/healthz` would report of its streams. Feature level 2.
    Health = 32,
    /// Answered when the peer has applied the feature level in the request. Feature level 2.
    LevelApplied = 33,
    /// The state of the peer's links to other sites. Feature level 2.
    LinkStatus = 40,
    /// The peer counts an account's clients, or sends them to another site. Feature level 6.
    Clients = 195,
    /// Opens, polls or reports to a feed of a stream that the peer leads. Feature level 2.
    FeedTunnel = 47,
    /// A stream that the peer leads finishes its republishing, because a destination is about to be fenced. Feature level 3.
    DrainRepublish = 46,
    /// Leaderships that the caller would transfer. Answered with those that the peer takes. Feature level 2.
    OfferLeaders = 50,
    /// How much the peer can store, and the size of its replicas. Feature level 2.
    Capacity = 51,
    /// The messages of a stream of which the peer has found no good copy. Feature level 2.
    LostMessages = 60,
    /// Removes such messages. Feature level 2.
    SkipLost = 61,
    /// Starts or stops the peer's scrub, or only requests its status. Feature level 2.
    Scrub = 65,
    /// The digest of a range of a replica's messages. Feature level 2.
    Digest = 66,
    /// The peer's replica differs from a quorum and must be rebuilt. Feature level 2.
    RebuildOutlier = 67,
    /// Exchanges what the two nodes know of their object store. Feature level 3.
    TierReport = 68,
    /// Fingerprints of the peer's shared settings, and its certificate. Feature level 6.
    Configuration = 211,
    /// Why the peer's replica of a stream cannot be rebuilt. Feature level 2.
    OfflineReason = 70,
    /// What the peer holds, for a recovery from a lost quorum. Feature level 2.
    RecoverySurvey = 75,
    /// The peer takes the cluster uid of a recovery, or records its end. Feature level 2.
    RecoveryFence = 76,
    /// The peer becomes the only voter of groups that have lost their quorum. Feature level 2.
    RecoveryForce = 77,
    /// To the meta leader: removes the nodes that a recovery leaves behind. Feature level 2.
    RecoveryRemove = 78,
    /// Change a resource, or learn how far the meta leader has applied.
    Resources = 80,
    /// The state of a trigger, from the event gateway of its stream's leader.
    TriggerStatus = 81,
    /// Account JWTs that the caller has accepted. Feature level 2.
    PushAccounts = 140,
    /// The account JWTs of which the peer has a later version than the caller. Feature level 2.
    PullAccounts = 141,
    /// A monitoring report for the web console of the caller. Feature level 2.
    ConsoleReport = 160,
    /// Where streams that the peer holds begin and end. Feature level 3.
    LogPositions = 170,
    /// The address at which the peer serves clients that connect to a stream's leader. Feature level 3.
    LogAddress = 171,
    /// The same for each of the peer's listeners. Feature level 4.
    LogAddresses = 173,
    /// Exchanges whether the two nodes are in lame duck mode, and which of their replicas are not in sync. Feature level 7.
    BrokerState = 177,
    /// About the parts of spanning consumers in a partition that the peer leads. Feature level 4.
    ConsumerParts = 180,
    /// Describes a consumer group that the peer coordinates, or resets its offsets. Feature level 4.
    ConsumerGroup = 172,
    /// The request of a Kafka admin client, for groups that the peer coordinates. Feature level 7.
    GroupRequest = 178,
    /// A partition's leader asks the coordinator of a Kafka transaction. Feature level 4.
    TransactionCoordinator = 175,
    /// Commits or aborts a transaction in a stream that the peer leads. Feature level 4.
    EndTransaction = 176,
    /// Whether a stream that the peer leads has a consumer for a subject. Feature level 6.
    HasConsumer = 88,
    /// Answered at once, to measure the round trip. Feature level 2.
    Echo = 90,
    /// Before a leadership transfer: the pinned clients of a stream's consumers. Feature level 5.
    Pins = 185,
    /// The caller stops, and passes on its clients' pull requests. Feature level 5.
    PassPulls = 186,
    /// What an account's clients were waiting for when the peer's site sent them away. Feature level 7.
    WaitingReaders = 187,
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
            OfflineReason 70, RecoverySurvey 75, RecoveryFence 76, RecoveryForce 77, RecoveryRemove 78,
            Resources 80, TriggerStatus 81, HasConsumer 88, Echo 90, LastContact 97, PushAccounts 140,
            PullAccounts 141, ConsoleReport 160, LogPositions 170, LogAddress 171, ConsumerGroup 172,
            LogAddresses 173, TransactionCoordinator 175, EndTransaction 176, BrokerState 177, GroupRequest 178,
            ConsumerParts 180, Pins 185, PassPulls 186, WaitingReaders 187, Clients 195, Configuration 211,
        }
    }
}
