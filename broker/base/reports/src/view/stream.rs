//! A stream in the view: the report of its best replica, or the sum of its partitions.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::{ClusterInfo, ConsumerInfo, StreamConfig, StreamSourceInfo, StreamState};
use levee_protocol::topic;
use serde::{Deserialize, Serialize};

use super::{Extras, Key};
use crate::jsz;
use crate::problemz::condition::Condition;
use crate::problemz::{Affected, Problem, inferred, kinds};

/// A stream as one replica reports it, or as the view has it. Consoles send each other the fields that are not skipped, so
/// those are part of the protocol between servers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Stream {
    pub account: String,
    pub name: String,
    /// Empty if it is unknown.
    pub created: String,
    #[serde(deserialize_with = "jsz::known_config")]
    pub config: Option<StreamConfig>,
    /// `None` if no replica has reported, of the stream or of one of its partitions.
    pub state: Option<StreamState>,
    /// See [`jsz::Stream::exhausted_messages`].
    pub exhausted_messages: u64,
    pub cluster: ClusterInfo,
    pub mirror: Option<StreamSourceInfo>,
    pub sources: Vec<StreamSourceInfo>,
    pub extras: Extras,
    /// Whether the report is from the server that leads it, or that leads one of its partitions.
    pub is_leader: bool,
    /// Empty unless they were requested.
    pub consumers: Vec<ConsumerInfo>,
    /// The consumers whose pending messages a follower could not count in time.
    #[serde(skip)]
    pub uncounted: BTreeSet<String>,
    /// The servers that are known to have a replica of it, or of one of its partitions.
    #[serde(skip)]
    pub servers: BTreeSet<String>,
    /// The names of its partitions, by index. Empty unless it is partitioned.
    #[serde(skip)]
    pub partitions: Vec<String>,
    /// The name of its stream, if it is a partition.
    #[serde(skip)]
    pub partition_of: Option<String>,
    /// Without those of its partitions.
    #[serde(skip)]
    pub problems: Vec<Problem>,
    /// The worst of its own and its partitions'.
    #[serde(skip)]
    pub condition: Condition,
    /// False if it or a partition is down, or has a leader out of reach. Then `consumers` may lack some, and their lag is unknown.
    #[serde(skip)]
    pub is_current: bool,
}

/// Whether a partition's consumer belongs to a consumer of the whole stream.
#[must_use]
pub fn is_part(consumer: &ConsumerInfo) -> bool {
    consumer.config.as_ref().is_some_and(|config| config.span().is_some())
}

impl Stream {
    /// The report of the replica on `server`, which claims to lead by naming itself.
    #[must_use]
    pub fn reported(account: &str, server: &str, replica: jsz::Stream) -> Self {
        let (cluster, consumers) =
            (replica.cluster.unwrap_or_default(), replica.consumer_detail.unwrap_or_default());
        let uncounted = consumers.iter().filter(|one| !one.is_counted).map(|one| one.info.name.clone());
        let peers = cluster.replicas.iter().map(|peer| peer.name.clone());
        Self {
            account: account.to_owned(),
            name: replica.name,
            created: replica.created.to_string(),
            config: replica.config,
            state: Some(replica.state),
            exhausted_messages: replica.exhausted_messages,
            mirror: replica.mirror,
            sources: replica.sources,
            is_leader: cluster.leader == server,
            uncounted: uncounted.collect(),
            consumers: consumers.into_iter().map(|consumer| consumer.info).collect(),
            servers: peers.chain([server.to_owned()]).collect(),
            cluster,
            ..Self::default()
        }
    }

    /// A stream that is known to exist on these servers.
    #[must_use]
    pub fn unreported(account: &str, name: &str, servers: impl IntoIterator<Item = String>) -> Self {
        let servers = servers.into_iter().collect();
        Self { account: account.to_owned(), name: name.to_owned(), servers, ..Self::default() }
    }

    #[must_use]
    pub fn key(&self) -> Key {
        (self.account.clone(), self.name.clone())
    }

    /// A partitioned stream has none, because each partition has its own.
    #[must_use]
    pub fn leader(&self) -> Option<&str> {
        Some(self.cluster.leader.as_str()).filter(|leader| !leader.is_empty())
    }

    /// The undelivered and unacknowledged messages of one of its consumers, if their number is known.
    #[must_use]
    pub fn lag(&self, consumer: &ConsumerInfo) -> Option<u64> {
        (self.is_current && !self.uncounted.contains(&consumer.name))
            .then(|| consumer.num_pending.saturating_add(consumer.num_ack_pending))
    }

    pub(super) fn affected(&self) -> Affected {
        Affected::stream(&self.account, &self.name)
    }

    pub(super) fn forget_leader(&mut self) {
        self.is_leader = false;
        self.cluster.leader.clear();
    }

    /// The better of two reports, completed by the other. A leader's is better than a follower's. A deposed leader may still
    /// claim to lead, but it commits nothing, so the later sequence decides, and only then the servers' clocks.
    pub(super) fn better(self, other: Self) -> Self {
        fn rank(report: &Stream) -> impl Ord + '_ {
            let last_seq = report.state.as_ref().map(|state| state.last_seq);
            (report.is_leader, last_seq, report.cluster.leader_since, &report.cluster.leader)
        }
        let is_better = rank(&self) >= rank(&other);
        let (mut best, other) = if is_better { (self, other) } else { (other, self) };
        best.servers.extend(other.servers);
        best.config = best.config.or(other.config);
        if best.created.is_empty() {
            best.created = other.created;
        }
        best
    }

    /// The problems that the report itself shows. A follower knows only which servers are offline.
    pub(super) fn apparent_problems(&self) -> Vec<Problem> {
        let (stream, peers) = (self.affected(), &self.cluster.replicas);
        let config = self.config.as_ref().filter(|_| self.is_leader);
        let missing = config.and_then(|config| inferred::missing_replicas(&stream, peers.len() + 1, config));
        let impaired = peers.iter().filter(|peer| peer.offline || (self.is_leader && !peer.current));
        let impaired = impaired.map(|peer| {
            let state = if peer.offline { "is offline" } else { "is catching up" };
            kinds::STREAM_DEGRADED.of(stream.clone().on(&peer.name), format!("{} {state}", peer.name))
        });
        let origins = self.mirror.iter().chain(&self.sources);
        let broken = origins.filter_map(|origin| inferred::broken_origin(&stream, origin));
        missing.into_iter().chain(impaired).chain(broken).collect()
    }

    pub(super) fn of_partitions(account: &str, name: &str, partitions: &[&Self]) -> Self {
        let states: Option<Vec<&StreamState>> = partitions.iter().map(|one| one.state.as_ref()).collect();
        let mut state = states.map(|states| StreamState::of_partitions(states.into_iter()));
        if let Some(state) = &mut state {
            let parts = || partitions.iter().filter_map(|one| one.extras.spanning_consumers);
            state.consumer_count =
                state.consumer_count.saturating_sub(parts().sum()) + parts().max().unwrap_or(0);
        }
        let mut consumers = BTreeMap::<&str, ConsumerInfo>::new();
        for part in partitions.iter().flat_map(|one| &one.consumers).filter(|consumer| is_part(consumer)) {
            consumers.entry(&part.name).and_modify(|sum| sum.add_part(part)).or_insert_with(|| {
                ConsumerInfo {
                    stream_name: name.to_owned(),
                    config: part.config.as_ref().map(|config| config.shared()),
                    ..part.clone()
                }
            });
        }
        let mirror = partitions.iter().filter_map(|one| one.mirror.clone()).reduce(|mut sum, one| {
            sum.lag += one.lag;
            sum.active = if sum.active < 0 || one.active < 0 { -1 } else { sum.active.max(one.active) };
            sum.error = sum.error.or(one.error);
            sum
        });
        let created = partitions.iter().map(|one| &one.created).filter(|created| !created.is_empty()).min();
        Self {
            created: created.cloned().unwrap_or_default(),
            config: topic::whole_config(partitions.iter().filter_map(|one| one.config.as_ref())),
            state,
            exhausted_messages: partitions.iter().map(|one| one.exhausted_messages).sum(),
            mirror: mirror.map(|mut mirror| {
                name.clone_into(&mut mirror.name);
                mirror
            }),
            extras: Extras::of_partitions(partitions.iter().map(|one| &one.extras)),
            is_leader: partitions.iter().any(|one| one.is_leader),
            consumers: consumers.into_values().collect(),
            uncounted: partitions.iter().flat_map(|one| &one.uncounted).cloned().collect(),
            partitions: partitions.iter().map(|one| one.name.clone()).collect(),
            ..Self::unreported(account, name, partitions.iter().flat_map(|one| &one.servers).cloned())
        }
    }
}
