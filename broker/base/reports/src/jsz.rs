//! `/jsz`: the streams on a server, and what they use.

use levee_protocol::api::{
    ApiStats, ClusterInfo, ConsumerInfo, PeerInfo, StreamConfig, StreamSourceInfo, StreamState,
};
use levee_protocol::time::{Nanos, Timestamp};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value};

use crate::is_default;

/// The report.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Jsz {
    #[serde(flatten)]
    pub stats: Stats,
    pub server_id: String,
    pub now: Timestamp,
    #[serde(skip_serializing_if = "is_default")]
    pub disabled: bool,
    pub config: Config,
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<Limits>,
    pub streams: usize,
    pub consumers: usize,
    pub messages: u64,
    pub bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub meta_cluster: Option<Meta>,
    #[serde(skip_serializing_if = "is_default")]
    pub streams_leader: Option<usize>,
    #[serde(skip_serializing_if = "is_default")]
    pub consumers_leader: Option<usize>,
    /// One page of accounts, on request.
    #[serde(skip_serializing_if = "is_default")]
    pub account_details: Option<Vec<Account>>,
    /// The number of accounts on all pages.
    pub total: usize,
    /// On request, how other client protocols present the streams, by the protocol's name. Only Levee has it.
    #[serde(skip_serializing_if = "is_default")]
    pub protocols: Map<String, Value>,
}

/// The usage of a server or of an account. Sizes are in bytes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Stats {
    pub memory: u64,
    pub storage: u64,
    /// For an account this is its limit, or `u64::MAX` without one.
    pub reserved_memory: u64,
    /// For an account this is its limit, or `u64::MAX` without one.
    pub reserved_storage: u64,
    pub accounts: usize,
    pub ha_assets: usize,
    pub api: ApiStats,
}

/// The settings of the store.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Config {
    pub max_memory: i64,
    pub max_storage: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub store_dir: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub sync_interval: Option<Nanos>,
    #[serde(skip_serializing_if = "is_default")]
    pub sync_always: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub unique_tag: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub strict: bool,
}

/// The limits that are configured, and `default_max_consumers`, which always applies.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Limits {
    #[serde(skip_serializing_if = "is_default")]
    pub max_request_batch: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_duplicate_window: Option<Nanos>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch_inflight_per_stream: Option<usize>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch_inflight_total: Option<usize>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch_size: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch_timeout: Option<Nanos>,
    #[serde(skip_serializing_if = "is_default")]
    pub default_max_consumers: Option<i64>,
}

/// The meta group.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Meta {
    /// The cluster's name.
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub leader: Option<String>,
    /// The leader's peer id.
    #[serde(skip_serializing_if = "is_default")]
    pub peer: Option<String>,
    /// The other members. Only the leader knows their status.
    #[serde(skip_serializing_if = "is_default")]
    pub replicas: Vec<PeerInfo>,
    pub cluster_size: usize,
    pub quorum_needed: usize,
    /// The names of the voters. Only Levee lists them.
    pub voters: Vec<String>,
    /// The names of the servers that get no new replicas because they were drained. Only Levee lists them.
    #[serde(skip_serializing_if = "is_default")]
    pub drained: Vec<String>,
    /// Entries that are committed and not yet applied.
    pub pending: u64,
    pub snapshot: MetaSnapshot,
}

/// The last checkpoint of the meta group.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct MetaSnapshot {
    /// Entries that were applied since.
    pub pending_entries: u64,
}

/// An account's usage on this server.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Account {
    pub name: String,
    pub id: String,
    #[serde(flatten)]
    pub stats: Stats,
    /// On request.
    #[serde(skip_serializing_if = "is_default")]
    pub stream_detail: Option<Vec<Stream>>,
    /// Only Levee lists them.
    #[serde(skip_serializing_if = "is_default")]
    pub offline_streams: Vec<OfflineStream>,
}

/// A stream as its replica on this server sees it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Stream {
    pub name: String,
    pub created: Timestamp,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: Option<ClusterInfo>,
    /// On request. A reader also lacks a configuration with values that it does not know.
    #[serde(deserialize_with = "known_config", skip_serializing_if = "is_default")]
    pub config: Option<StreamConfig>,
    pub state: StreamState,
    /// The messages that stay in a queue because they have exceeded `max_deliver`. Only Levee counts them.
    #[serde(skip_serializing_if = "is_default")]
    pub exhausted_messages: u64,
    /// On request.
    #[serde(skip_serializing_if = "is_default")]
    pub consumer_detail: Option<Vec<Consumer>>,
    /// Only the leader knows it.
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: Option<StreamSourceInfo>,
    /// Only the leader knows them.
    #[serde(skip_serializing_if = "is_default")]
    pub sources: Vec<StreamSourceInfo>,
    #[serde(skip_serializing_if = "is_default")]
    pub stream_raft_group: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub consumer_raft_groups: Option<Vec<ConsumerGroup>>,
}

/// Reads a stream's configuration, or `None` if it has a value that this release does not know. One such stream must not
/// make a whole report unreadable.
pub fn known_config<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<StreamConfig>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

/// A consumer's info.
#[derive(Clone, Debug, PartialEq)]
pub struct Consumer {
    pub info: ConsumerInfo,
    /// False if a follower could not count the pending messages in time. `num_pending` is then omitted.
    pub is_counted: bool,
}

impl Serialize for Consumer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.is_counted {
            return self.info.serialize(serializer);
        }
        let mut info = serde_json::to_value(&self.info).map_err(ser::Error::custom)?;
        info.as_object_mut().map(|fields| fields.shift_remove("num_pending"));
        info.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Consumer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = Map::deserialize(deserializer)?;
        let is_counted = fields.contains_key("num_pending");
        let info = serde_json::from_value(fields.into()).map_err(de::Error::custom)?;
        Ok(Self { info, is_counted })
    }
}

/// A consumer's Raft group, which in Levee is its stream's.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ConsumerGroup {
    pub name: String,
    pub raft_group: String,
}

/// A stream that has no replica on a connected server.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct OfflineStream {
    pub name: String,
    /// The names of the servers that hold it.
    pub servers: Vec<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::decode;

    #[test]
    fn a_pending_count_that_is_unknown_is_omitted_and_stays_unknown() {
        for is_counted in [true, false] {
            let consumer = Consumer { info: ConsumerInfo::default(), is_counted };

            let written = json!(consumer);

            assert_eq!(written.get("num_pending").is_some(), is_counted);
            assert_eq!(decode::<Consumer>(written).unwrap(), consumer);
        }
    }

    #[test]
    fn a_stream_with_an_unknown_setting_loses_only_its_configuration() {
        let stream = json!({ "name": "S", "config": { "storage": "tape" }, "state": { "messages": 3 } });

        let stream: Stream = decode(stream).unwrap();

        assert_eq!((stream.name.as_str(), stream.config, stream.state.messages), ("S", None, 3));
    }
}
