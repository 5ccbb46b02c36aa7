//! The kinds of forwards (one-way messages) between nodes. The numbers are part of the wire protocol: never renumber or reuse them.

/// One-way messages, sent with [`Peers::forward`](super::Peers::forward). The numbers 1 and 18 are retired.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Forward {
    /// Acks and flow control responses for a consumer.
    Ack = 2,
    /// Direct gets, and pull requests without reports, for a stream's leader.
    Request = 4,
    /// The sender announces that it leads a group.
    Leads = 6,
    /// Per-account usage of the streams that the sender leads.
    Usage = 7,
    /// Barrier request, answered when a stream has processed the earlier publishes: `token u64 | group u64`.
    BarrierRequest = 8,
    /// Barrier reply: `token u64`, and an API error as JSON if republished copies may have been refused.
    BarrierReply = 9,
    /// Archive chunks and their acks, for the node that runs the transfer.
    Transfer = 16,
    /// How many clients of accounts with a limit are connected to the sender.
    Connected = 17,
    /// Messages for a stream's leader, which answers with a `Receipt`.
    TrackedPublish = 19,
    /// The leader's outcomes of tracked publishes.
    Receipt = 20,
    /// API requests of a client whose node has no JetStream.
    Proxied = 21,
    /// Adverts of connections to other sites, and the channels relayed over them.
    SiteRelay = 40,
    /// An operator's step-down hands a group to the receiver, which is to keep it.
    LeaderPinned = 50,
    /// The addresses of the sender's leaf port, and its links in accounts with a limit.
    LeafReport = 130,
    /// A `$SYS.REQ` request from outside the system account, which every node answers.
    SystemRequest = 90,
    /// A traced message was routed to the receiver, which reports its subscribers.
    TraceNotice = 110,
    /// To a node that can't join because of its name: the reason, as text.
    JoinRefused = 97,
    /// The address of the sender's cluster gateway, and the clusters that it has reached.
    GatewayReport = 131,
    /// Another cluster waits for a response, and its interest may not have arrived.
    EarlyInterest = 132,
    /// Whether the streams that the sender leads are fenced.
    Fences = 133,
    /// A pull request, or a part of one, whose sender wants reports.
    Pull = 134,
    /// What a leader has delivered to such requests, and which of them it no longer has.
    PullReports = 135,
}
