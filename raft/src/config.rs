//! Timing and bounds of the groups of a node.

use std::time::Duration;

/// Settings shared by all groups of a node. The defaults suit nodes of one site; change the times together.
#[derive(Clone, Debug)]
pub struct Config {
    /// Interval of node heartbeats, which nodes that share groups send each other. Default 100 ms.
    pub heartbeat: Duration,
    /// The time after which the groups that an unresponsive node leads hold elections. At least three times `heartbeat`.
    /// Default 400 ms.
    pub failure_timeout: Duration,
    /// Minimum pause between two campaigns of a node in one group. Default 600 ms.
    pub election_min: Duration,
    /// Maximum pause between two campaigns. Also the time after which an unresponsive node counts as down
    /// for everything but elections. At least `failure_timeout`. Default 900 ms.
    pub election_max: Duration,
    /// Interval of a leader's heartbeats to its followers. Every group pays for these, and little depends on
    /// them: `heartbeat` detects dead and unresponsive nodes. A leader that sends nothing in its group for
    /// three intervals is replaced. Default 10 s.
    pub group_heartbeat: Duration,
    /// A leader that has had no contact with a quorum for this long stops serving, so that clients get an
    /// error instead of waiting. If the nodes respond and only the group does not, it waits two
    /// `group_heartbeat` longer. At least twice `election_max`. Default 1800 ms.
    pub quorum_lost_after: Duration,
    /// How long a group must be idle before its replicas quiesce. They then use a quarter of their memory or
    /// less, and the next request waits a few milliseconds for them to resume. Default 20 s.
    pub quiesce_after: Duration,
    /// How long an append may wait for its response before its connection counts as stuck. Generous, because
    /// a slow disk responds late and resending the append delays it further. Default 15 s.
    pub append_timeout: Duration,
    /// Delay between successive candidates after a leader has failed. Default 120 ms.
    pub candidate_stagger: Duration,
    /// How long the leader may delay notifying followers that messages are committed, so that the commit
    /// index is piggybacked on the next append. Zero notifies them at once. Default 400 ms.
    pub commit_delay: Duration,
    /// Maximum append requests in flight to one follower of one group. Default 16.
    pub appends_in_flight: usize,
    /// Maximum entry bytes in one append request; a larger entry is sent alone. Default 1 MiB.
    pub append_bytes: usize,
    /// Maximum entries in one append request. Default 1024.
    pub append_entries: u64,
    /// Capacity of a group's queue of proposals and messages. When it is full, proposals are rejected and
    /// peers wait. Default 4096.
    pub group_queue: usize,
    /// How long applied state stays in memory only, and the interval between purges. Among many groups, one that
    /// changes little waits up to eight times as long. Default 1 s.
    pub checkpoint_after: Duration,
    /// Applied bytes that trigger an immediate checkpoint. Applying waits if the previous one is still being
    /// written. Default 16 MiB.
    pub checkpoint_bytes: u64,
    /// Applied bytes that trigger an immediate checkpoint in a group whose log is unsynced. The data that
    /// such a checkpoint covers must be synced first, so checkpoints are rarer and applying continues
    /// meanwhile. Default 32 MiB.
    pub volatile_checkpoint_bytes: u64,
    /// Applied bytes after which an unsynced group does wait for the previous checkpoint. Default 256 MiB.
    pub volatile_lag_bytes: u64,
    /// Changed rows that trigger an immediate checkpoint, unless one is being written. The rows of a
    /// checkpoint are a single write, and appends queue behind it. Default 8192.
    pub checkpoint_rows: usize,
    /// Entries before its last checkpoint that a log keeps although no member needs them. Default 1024.
    pub keep_entries: u64,
    /// Bytes of such entries that all logs of the node keep together. Default 32 MiB.
    pub keep_bytes: u64,
    /// Bytes of entries that all logs together keep for members that lack them. A log counts only as far as
    /// it exceeds the size of its snapshot. Default 1 GiB.
    pub keep_lagging_bytes: u64,
    /// How long the log is kept for a member that is unreachable or makes no progress. Default 30 minutes.
    pub keep_lagging_for: Duration,
    /// A purge waits until it can remove this many entries, or the logs exceed `keep_bytes`. Default 512.
    pub purge_batch: u64,
    /// Maximum snapshot chunks in flight. Default 4.
    pub snapshot_chunks_in_flight: usize,
    /// How long a snapshot chunk or the installation of a snapshot may take. Default 120 s.
    pub snapshot_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            failure_timeout: Duration::from_millis(400),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(900),
            group_heartbeat: Duration::from_secs(10),
            quorum_lost_after: Duration::from_millis(1800),
            quiesce_after: Duration::from_secs(20),
            append_timeout: Duration::from_secs(15),
            candidate_stagger: Duration::from_millis(120),
            commit_delay: Duration::from_millis(400),
            appends_in_flight: 16,
            append_bytes: 1 << 20,
            append_entries: 1024,
            group_queue: 4096,
            checkpoint_after: Duration::from_secs(1),
            checkpoint_bytes: 16 << 20,
            volatile_checkpoint_bytes: 32 << 20,
            volatile_lag_bytes: 256 << 20,
            checkpoint_rows: 8192,
            keep_entries: 1024,
            keep_bytes: 32 << 20,
            keep_lagging_bytes: 1 << 30,
            keep_lagging_for: Duration::from_secs(30 * 60),
            purge_batch: 512,
            snapshot_chunks_in_flight: 4,
            snapshot_timeout: Duration::from_secs(120),
        }
    }
}

impl Config {
    /// The defaults, with this `failure_timeout` and the times that depend on it.
    #[must_use]
    pub fn with_failure_timeout(failure_timeout: Duration) -> Self {
        let default = Self::default();
        let election_max = default.election_max.max(failure_timeout);
        Self {
            // Heartbeats also carry restarts and stopped groups, so they stay frequent.
            heartbeat: (failure_timeout / 4).min(default.heartbeat * 2),
            failure_timeout,
            election_min: election_max * 2 / 3,
            election_max,
            quorum_lost_after: election_max * 2,
            candidate_stagger: default.candidate_stagger.max(failure_timeout / 4),
            ..default
        }
    }

    /// Derives openraft's configuration.
    pub(crate) fn openraft(&self) -> openraft::Config {
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        openraft::Config {
            cluster_name: "levee".to_owned(),
            heartbeat_interval: millis(self.group_heartbeat),
            election_timeout_min: millis(self.group_heartbeat * 3),
            election_timeout_max: millis(self.group_heartbeat * 4),
            install_snapshot_timeout: millis(self.snapshot_timeout),
            max_payload_entries: self.append_entries.max(1),
            // This crate schedules checkpoints and purges. openraft would snapshot every few thousand
            // entries.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            // Maximum lag at which a learner counts as caught up.
            replication_lag_threshold: 128,
            api_channel_size: Some(self.group_queue as u64),
            notification_channel_size: Some(self.group_queue as u64),
            state_machine_channel_size: Some(256),
            api_batch_capacity: Some(256),
            // Followers start receiving an append while the leader's own fsync is in flight.
            broadcast_submitted_on_append: Some(true),
            enable_pre_vote: Some(true),
            // `election/mod.rs` replaces openraft's timers.
            enable_tick: false,
            enable_elect: false,
            // A restarted leader would depose its successor, because this campaign has no pre-vote.
            // Streams also rely on a new term after each start, to notice an older copy of their store.
            enable_leader_restore: Some(false),
            // A follower's log shrinks when it is rebuilt, or when an unsynced one loses its tail.
            allow_log_reversion: Some(true),
            backoff: Some("20ms 50ms 100ms ...500ms".to_owned()),
            ..openraft::Config::default()
        }
    }
}
