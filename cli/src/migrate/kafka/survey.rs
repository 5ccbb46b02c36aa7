//! Kafka's partitions at one moment, as the streams that they become.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, ensure};
use levee_connect::remote_kafka::{Partition, Topic};
use levee_kafka::topic_config::{self, Configs};
use levee_kafka_wire::names::stream_of_topic;
use levee_protocol::api::stream_check::{ServerLimits, validate_restored};
use levee_protocol::api::{StreamConfig, StreamInfo};
use levee_protocol::feed::Lineage;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{PARTITIONS_MAX, partition_name};
use tokio::time::Instant;

use super::cluster::Cluster;
use crate::migrate::report::StreamReport;

/// The configs that have an effect in Levee, apart from `retention.bytes`. That one would count decompressed bytes, and so
/// remove records that Kafka keeps.
const COPIED_CONFIGS: [&str; 10] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    COMPACTION_LAG,
    "min.insync.replicas",
    "retention.ms",
];
const COMPACTION_LAG: &str = "min.compaction.lag.ms";

pub(super) struct Seen {
    pub(super) topic: String,
    pub(super) index: i32,
    pub(super) offsets: Partition,
    /// Its count of messages includes the gaps.
    pub(super) info: StreamInfo,
    /// Without a time of birth, which Kafka does not tell.
    pub(super) lineage: Lineage,
    /// When the survey began.
    pub(super) at: Instant,
    retention_bytes: Option<u64>,
}

pub(super) async fn take(source: &Cluster) -> anyhow::Result<BTreeMap<String, Rc<Seen>>> {
    let (at, mut all) = (Instant::now(), BTreeMap::new());
    for (name, topic) in source.topics().await? {
        let config = stream_config(&name, &topic).with_context(|| format!("topic {name:?}"))?;
        let retention_bytes = topic.configs.get("retention.bytes").and_then(|bytes| bytes.parse().ok());
        for (index, offsets) in (0_i32..).zip(topic.partitions) {
            let mut info = StreamInfo { config: config.clone(), ..StreamInfo::default() };
            if config.is_partitioned() {
                info.config.name = partition_name(&config.name, index.cast_unsigned());
            }
            (info.state.first_seq, info.state.last_seq) = (Seq(offsets.start + 1), Seq(offsets.stable));
            info.state.messages = offsets.stable - offsets.start;
            let lineage = Lineage::new(&format!("{} {name} {index}", topic.identity), Timestamp::ZERO);
            let seen = Seen { topic: name.clone(), index, offsets, info, lineage, at, retention_bytes };
            all.insert(seen.info.config.name.clone(), Rc::new(seen));
        }
    }
    Ok(all)
}

fn stream_config(name: &str, topic: &Topic) -> anyhow::Result<StreamConfig> {
    let (stream, count) =
        (stream_of_topic(name).context("its name is illegal")?, topic.partitions.len() as u32);
    ensure!(count <= PARTITIONS_MAX, "it has {count} partitions, and Levee allows {PARTITIONS_MAX}");
    // Without a lag, Kafka still spares its active segment. Levee's default stands in for that.
    let is_copied = |(name, value): &(String, String)| {
        COPIED_CONFIGS.contains(&name.as_str()) && (name != COMPACTION_LAG || value != "0")
    };
    let configs: Configs = topic.configs.clone().into_iter().filter(is_copied).collect();
    // Two replicas tolerate a failure in Kafka, and none under Raft.
    let replicas = match topic.replicas {
        ..=1 => 1,
        2..=3 => 3,
        _ => 5,
    };
    let mut config =
        topic_config::new_stream(&stream, count, replicas, &configs).map_err(anyhow::Error::msg)?;
    validate_restored(&mut config, &ServerLimits::default())?;
    Ok(config)
}

impl Seen {
    pub(super) fn row(&self) -> StreamReport {
        StreamReport::of(&self.info, self.offsets.commits.len())
    }

    /// The stream of the topic's first partition.
    pub(super) fn first_name(&self) -> String {
        let config = &self.info.config;
        config.partition().map_or_else(|| config.name.clone(), |own| partition_name(own.stream, 0))
    }

    /// A stream that Kafka clients would take for the same topic.
    pub(super) fn rival_name(&self) -> String {
        let config = &self.info.config;
        config.partition().map_or_else(|| partition_name(&config.name, 0), |own| own.stream.to_owned())
    }

    /// What clients have done meanwhile. Retention goes on without them.
    pub(super) fn change_since(&self, before: &Self) -> Option<String> {
        let (now, then) = (&self.offsets, &before.offsets);
        if (&self.lineage, &self.info.config) != (&before.lineage, &before.info.config) {
            return Some("its configuration has changed".to_owned());
        }
        if now.end != then.end {
            return Some("it is receiving new records".to_owned());
        }
        if now.stable < now.end || now.stable != then.stable {
            return Some("a transaction is open".to_owned());
        }
        let offset = |of: &Partition, group: &str| of.commits.get(group).map(|commit| commit.offset);
        let moved = now
            .commits
            .keys()
            .chain(then.commits.keys())
            .find(|group| offset(now, group) != offset(then, group));
        moved.map(|group| format!("group {group:?} is committing offsets"))
    }

    /// Those of its topic.
    pub(super) fn warnings(&self, max_payload: usize) -> Vec<String> {
        let topic = &self.topic;
        let size_limit = self.retention_bytes.map(|bytes| {
            format!("{topic}: retention.bytes={bytes} is not copied, because Levee counts decompressed bytes; set it after the cut-over")
        });
        let record_bytes = topic_config::unreachable_message_bytes(&self.info.config, max_payload);
        let large_records = record_bytes.map(|bytes| {
            format!(
                "{topic}: max.message.bytes is {bytes} and the target's max_payload {max_payload}: larger records are copied, but \
                 clients cannot produce new ones"
            )
        });
        size_limit.into_iter().chain(large_records).collect()
    }
}
