//! Requests and responses of `$JS.API.LEVEE.REBALANCE.*`, which `levee rebalance` uses.

use serde::{Deserialize, Serialize};

/// The replica moves that would even out the cluster.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RebalancePlan {
    /// The members of the cluster, by name.
    pub servers: Vec<ServerLoad>,
    /// The moves, in the order in which they are to start.
    pub moves: Vec<ReplicaMove>,
    /// Whether the plan was cut short, so that another one follows these moves.
    pub truncated: bool,
    /// The leaders, by server name.
    pub leaders: Vec<LeaderLoad>,
}

/// The leaderships of one server.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct LeaderLoad {
    /// Its server name.
    pub name: String,
    /// The streams that it leads.
    pub streams: u64,
    /// Whether it could take a leadership from a server that leads at least two streams more.
    pub too_few: bool,
}

/// One server of a [`RebalancePlan`]. A replica that is moving already counts at its destination.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ServerLoad {
    /// Its server name.
    pub name: String,
    /// Whether it responded. The streams of a server that did not stay where they are.
    pub online: bool,
    /// Whether it gets no new replicas because it was drained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// The replicas that it holds.
    pub replicas: u64,
    /// The bytes of their messages.
    pub bytes: u64,
    /// The replicas that it holds after the plan.
    pub planned_replicas: u64,
    /// The bytes of their messages.
    pub planned_bytes: u64,
}

/// One step of a [`RebalancePlan`], and the request that starts it.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ReplicaMove {
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub stream: String,
    /// The server that gives up its replica.
    pub from: String,
    /// The server that gets one.
    pub to: String,
    /// The size of the stream when the plan was made. Ignored in a request.
    pub bytes: u64,
}

/// The streams that are moving, for any reason.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct RebalanceStatus {
    /// All of them.
    pub moving: Vec<MovingStream>,
}

/// One stream of a [`RebalanceStatus`].
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct MovingStream {
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub stream: String,
    /// The servers that it moves from or to, or stays on, that are offline.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub offline: Vec<String>,
}
