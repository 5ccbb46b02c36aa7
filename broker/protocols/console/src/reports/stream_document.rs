//! A stream as the API shows it.

use std::collections::BTreeMap;

use levee_protocol::api::site::Role;
use levee_protocol::api::{ClusterInfo, PeerInfo, StreamConfig, StreamSourceInfo, StreamState};
use levee_protocol::topic::partition_name;
use levee_reports::problemz::condition::Condition;
use levee_reports::view::{Extras, Stream, View};
use serde::Serialize;
use serde_json::{Value, json};

use super::census::Count;
use super::inventory::Inventory;

/// The table of partitions has the others.
const PARTITION_PROBLEMS_MAX: usize = 10;

#[derive(Serialize)]
pub(crate) struct StreamDocument {
    account: String,
    created: String,
    /// Has only the name if no more is known.
    config: Value,
    mirror: Option<StreamSourceInfo>,
    sources: Vec<StreamSourceInfo>,
    #[serde(flatten)]
    extras: Extras,
    #[serde(flatten)]
    status: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_count: Option<u32>,
    /// Only in the document of one stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<Status>,
    /// Only in a list of key-value buckets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) keys: Option<Count>,
}

/// What a stream and the rows of its partitions both have.
#[derive(Default, Serialize)]
struct Status {
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u32>,
    name: String,
    state: Option<StreamState>,
    cluster: ClusterInfo,
    rate: Option<f64>,
    condition: Condition,
    problems: Vec<String>,
}

impl StreamDocument {
    pub(super) fn of(stream: &Stream, inventory: &Inventory) -> Self {
        let config = stream.config.as_ref();
        Self {
            account: stream.account.clone(),
            created: stream.created.clone(),
            config: config.map_or_else(|| json!({"name": stream.name}), |config| json!(config)),
            mirror: stream.mirror.clone(),
            sources: stream.sources.clone(),
            extras: shown_extras(stream),
            status: Status::of(stream, inventory),
            partition_count: config
                .filter(|_| !stream.partitions.is_empty())
                .map(StreamConfig::partition_count),
            partitions: Vec::new(),
            keys: None,
        }
    }

    /// With a row for each partition that the stream should have.
    pub(super) fn with_partitions(stream: &Stream, inventory: &Inventory) -> Self {
        let (document, known) =
            (Self::of(stream, inventory), BTreeMap::from_iter(inventory.view.partitions(stream)));
        let row = |index| {
            let status = known.get(&index).map(|partition| Status::of(partition, inventory));
            let status = status.unwrap_or_else(|| Status { condition: Condition::Down, ..Status::default() });
            Status { index: Some(index), name: partition_name(&stream.name, index), ..status }
        };
        Self { partitions: (0..document.partition_count.unwrap_or(0)).map(row).collect(), ..document }
    }
}

impl Status {
    fn of(stream: &Stream, inventory: &Inventory) -> Self {
        let of_partitions = inventory.view.partitions(stream).flat_map(|(index, partition)| {
            partition.problems.iter().map(move |problem| format!("partition {index}: {}", problem.cause))
        });
        let problems = stream.problems.iter().map(|problem| problem.cause.clone());
        Self {
            index: None,
            name: stream.name.clone(),
            state: stream.state.clone(),
            cluster: shown_cluster(stream, &inventory.view),
            rate: inventory.rate(stream),
            condition: stream.condition,
            problems: problems.chain(of_partitions.take(PARTITION_PROBLEMS_MAX)).collect(),
        }
    }
}

/// Without a leader, a report names only other replicas, and there may be no report at all. Adds the remaining servers.
fn shown_cluster(stream: &Stream, view: &View) -> ClusterInfo {
    let mut cluster = stream.cluster.clone();
    if stream.partitions.is_empty() && stream.leader().is_none() {
        let is_named = |name: &&String| stream.cluster.replicas.iter().any(|peer| peer.name == **name);
        cluster.replicas.extend(stream.servers.iter().filter(|name| !is_named(name)).map(|name| PeerInfo {
            name: name.clone(),
            offline: view.servers.get(name) == Some(&false),
            ..PeerInfo::default()
        }));
    }
    cluster
}

/// Adds the roles that follow from the configuration, which is known even if no replica has reported.
fn shown_extras(stream: &Stream) -> Extras {
    // A user that may see the stream may perhaps not see its consumers.
    let extras = Extras { losses: BTreeMap::new(), exhausted: BTreeMap::new(), ..stream.extras.clone() };
    let copy = stream.config.as_ref().filter(|config| extras.role != Role::Fenced && config.mirror.is_some());
    match copy.map(StreamConfig::standby_of) {
        Some(Some(site)) => Extras { role: Role::Standby, site: Some(site.to_owned()), ..extras },
        Some(None) => Extras { role: Role::Mirror, ..extras },
        None => extras,
    }
}
