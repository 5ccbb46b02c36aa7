//! What the parts of a node say to those of another one: the kinds of forwards and of calls. The numbers are part of
//! the protocol between nodes: never renumber, never use one again.

/// What goes one way, by [`Peers::forward`](super::Peers::forward).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Forward {
    /// Messages for a stream, on their way to its leader, if either node is at feature level 1.
    Publish = 1,
    /// Acks and flow control answers, on their way to the consumer.
    Ack = 2,
    /// Pull requests and direct gets, on their way to the stream's leader.
    Request = 4,
    /// A node says that it leads a group now.
    Leads = 6,
    /// What the streams of accounts hold that a node leads.
    Usage = 7,
    /// A node asks to be told when a stream has dealt with what was published into it: `token u64 | group u64`.
    Asked = 8,
    /// It is told: `token u64`.
    Told = 9,
    /// Acks of archives and chunks of them, on their way to the node of their transfer.
    Transfer = 16,
    /// How many clients of accounts with a limit are connected to the sender.
    Connected = 17,
    /// To a node that can't join because of its name: the node that has the name.
    NameTaken = 18,
    /// Messages for a stream's leader, which answers with a `Receipt`. Feature level 2.
    TrackedPublish = 19,
    /// What a leader did with tracked publishes. Feature level 2.
    Receipt = 20,
    /// API requests of a client whose node has no JetStream. Feature level 2.
    Proxied = 21,
    /// Adverts of connections to other sites, and the channels relayed over them. Feature level 2.
    SiteRelay = 40,
    /// An operator's step-down hands a group to the receiver, which is to keep it. Feature level 2.
    LeaderPinned = 50,
}

/// What is answered, by [`Peers::call`](super::Peers::call).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Call {
    /// A call of the JetStream API, answered by the leader it needs.
    Api = 1,
    /// A node that founds a cluster asks for the promise to belong to it.
    Adopt = 2,
    /// The meta leader asks a node without a cluster to join.
    Invite = 3,
    /// Infos of streams that the peer leads, once they have adopted what meta decided, or of those that it holds.
    Settled = 4,
    /// Answered when the peer can bring publishes to a stream, or has none of it any more.
    Reachable = 5,
    /// Messages of a stream that the peer leads, for one that mirrors or sources it.
    Origin = 6,
    /// One message for a stream that the peer leads, answered with its outcome.
    Publish = 7,
    /// To the leader of a group: whether it goes on without the node that asks.
    Parted = 9,
    /// To a node that was removed: its cluster, and whether it may go or is to go.
    Leave = 10,
    /// To the meta leader: a stream has arrived where it was to go.
    Arrived = 11,
    /// The leader of a new stream begins to listen for its archive, or the meta leader ends a restore.
    Restore = 16,
    /// The caller is about to stop. Answered when the peer has no publishes in flight to it. Feature level 2.
    Stopping = 17,
    /// From a node without JetStream: which streams changed. Feature level 2.
    Catalog = 18,
    /// What the peer's `/healthz` would report of its streams. Feature level 2.
    Health = 32,
    /// Answered when the peer has applied the feature level in the request. Feature level 2.
    LevelApplied = 33,
    /// The state of the peer's links to other sites. Feature level 2.
    LinkStatus = 40,
    /// Opens, polls or reports to a feed of a stream that the peer leads. Feature level 2.
    FeedTunnel = 47,
    /// Leaderships that the caller would transfer. Answered with those that the peer takes. Feature level 2.
    OfferLeaders = 50,
    /// How much the peer can store, and the size of its replicas. Feature level 2.
    Capacity = 51,
}
