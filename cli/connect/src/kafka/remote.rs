//! A Kafka cluster as the source of a migration. Nothing here changes it, and every call blocks.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use levee_kafka_wire::batch::Record;
use rdkafka::ClientConfig;
use rdkafka::client::Client;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use super::admin::{self, Bound};
use super::{LastError, REQUEST_TIMEOUT, scan, without_value};

const DEFAULTS: [(&str, &str); 5] = [
    ("client.id", "levee-migrate"),
    ("socket.keepalive.enable", "true"),
    // A broker has one fetch in flight, so a partition at its end delays the others.
    ("fetch.wait.max.ms", "10"),
    ("fetch.queue.backoff.ms", "5"),
    ("queued.max.messages.kbytes", "8192"),
];
/// Properties on which a complete copy depends.
const FIXED: [(&str, &str); 6] = [
    ("enable.auto.commit", "false"),
    ("enable.partition.eof", "true"),
    ("auto.offset.reset", "error"),
    ("isolation.level", "read_committed"),
    ("allow.auto.create.topics", "false"),
    ("check.crcs", "true"),
];

/// A client of the cluster.
pub struct Cluster {
    /// It has a group, which it never joins: without one, librdkafka crashes when OffsetFetch meets a coordinator that has moved.
    admin: Mutex<BaseConsumer<LastError>>,
    admin_config: ClientConfig,
    /// The simple consumer works only without a group.
    reader: BaseConsumer<LastError>,
}

/// A topic at one moment.
#[derive(Clone, Debug, Default)]
pub struct Topic {
    /// The ids of its cluster and of itself.
    pub identity: String,
    /// Its replication factor.
    pub replicas: usize,
    /// Its effective configs.
    pub configs: BTreeMap<String, String>,
    /// In order.
    pub partitions: Vec<Partition>,
}

/// The offsets of a partition.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    /// The first that retention has left.
    pub start: u64,
    /// The first of an open transaction, or else the end.
    pub stable: u64,
    /// That of the next record.
    pub end: u64,
    /// By group. They were read first, so none is ahead of the end unless a client has put it there.
    pub commits: BTreeMap<String, Commit>,
}

/// A group's position in a partition.
#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    /// The next offset to read.
    pub offset: u64,
    /// As the consumer has committed it.
    pub metadata: String,
    /// Whether the group has members.
    pub is_active: bool,
}

impl Cluster {
    /// A client with these properties of librdkafka. Later ones override earlier ones.
    pub fn new(properties: &[(String, String)]) -> anyhow::Result<Self> {
        let mut config: ClientConfig =
            DEFAULTS.iter().chain(&FIXED).map(|&(name, value)| (name.into(), value.into())).collect();
        config.set_log_level(RDKafkaLogLevel::Warning);
        for (name, value) in properties {
            let is_fixed = name == "group.id" || FIXED.iter().any(|(fixed, _)| fixed == name);
            ensure!(!is_fixed, "a migration does not take the property {name}");
            config.set(name, value);
        }
        let reader = config.create_with_context(LastError::default()).map_err(without_value)?;
        let admin = config.set("group.id", "levee-migrate").create_with_context(LastError::default());
        Ok(Self { admin: Mutex::new(admin.map_err(without_value)?), admin_config: config, reader })
    }

    /// The selected topics, by name.
    pub fn survey(&self, selects: impl Fn(&str) -> bool) -> anyhow::Result<BTreeMap<String, Topic>> {
        let mut admin = self.admin.lock().unwrap_or_else(PoisonError::into_inner);
        let surveyed = Self::topics(admin.client(), selects);
        // librdkafka reports causes through its queue, which would otherwise grow.
        for client in [&*admin, &self.reader] {
            while client.poll(Duration::from_millis(1)).is_some() {}
        }
        let reason = admin.context().take();
        if surveyed.is_err() {
            // librdkafka would ask a group's former coordinator until its cache expires, after 15 minutes.
            *admin = self.admin_config.create_with_context(LastError::default()).map_err(without_value)?;
        }
        match (surveyed, reason) {
            (Err(error), Some(reason)) => Err(anyhow!("{error:#}; the client's last error: {reason}")),
            (surveyed, _) => surveyed,
        }
    }

    /// Visits the records with these offsets, which must be stable, until the visitor breaks. It leaves out aborted records.
    /// A partition takes one such call at a time.
    pub fn scan(
        &self,
        topic: &str,
        partition: i32,
        offsets: Range<u64>,
        visit: impl FnMut(u64, &Record<'_>) -> ControlFlow<()>,
    ) -> anyhow::Result<ControlFlow<()>> {
        scan::scan(self.reader.client(), topic, partition, offsets, visit)
    }

    fn topics(
        client: &Client<LastError>,
        selects: impl Fn(&str) -> bool,
    ) -> anyhow::Result<BTreeMap<String, Topic>> {
        let metadata = client.fetch_metadata(None, REQUEST_TIMEOUT).context("Kafka is unreachable")?;
        let listed: Vec<_> = metadata.topics().iter().filter(|topic| selects(topic.name())).collect();
        if listed.is_empty() {
            return Ok(BTreeMap::new());
        }
        let names: Vec<String> = listed.iter().map(|topic| topic.name().to_owned()).collect();
        let cluster = client.fetch_cluster_id(REQUEST_TIMEOUT).context("Kafka has no cluster id")?;
        let mut configs = admin::topic_configs(client, &names).context("read the topics' configs")?;
        let all = listed.iter().flat_map(|topic| {
            (0..topic.partitions().len() as i32).map(|index| (topic.name().to_owned(), index))
        });
        let mut partitions = Self::partitions(client, &all.collect::<Vec<_>>())?.into_iter();
        // Last, so that the offsets of a topic that was created again never count for the earlier one.
        let mut ids = admin::topic_ids(client, &names)?;
        let topics = names.into_iter().zip(listed).map(|(name, listed)| {
            let incomplete = || format!("Kafka describes topic {name} incompletely");
            let topic = Topic {
                identity: format!("{cluster} {}", ids.remove(&name).unwrap_or_default()),
                replicas: listed
                    .partitions()
                    .iter()
                    .map(|one| one.replicas().len())
                    .min()
                    .with_context(incomplete)?,
                configs: configs.remove(&name).with_context(incomplete)?,
                partitions: partitions.by_ref().take(listed.partitions().len()).collect(),
            };
            Ok((name, topic))
        });
        topics.collect()
    }

    fn partitions(client: &Client<LastError>, all: &[(String, i32)]) -> anyhow::Result<Vec<Partition>> {
        let mut commits = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (group, is_active) in admin::groups(client).context("list the groups")? {
            let found = admin::commits(client, &group)
                .with_context(|| format!("read the offsets of group {group:?}"))?;
            for (partition, (offset, metadata)) in found {
                commits
                    .entry(partition)
                    .or_default()
                    .insert(group.clone(), Commit { offset, metadata, is_active });
            }
        }
        let offsets = |bound| admin::offsets(client, all, bound).context("read the partitions' offsets");
        let (start, stable, end) = (offsets(Bound::Start)?, offsets(Bound::Stable)?, offsets(Bound::End)?);
        let partition = |key: &(String, i32)| Partition {
            start: start[key],
            stable: stable[key].max(start[key]),
            end: end[key],
            commits: commits.remove(key).unwrap_or_default(),
        };
        Ok(all.iter().map(partition).collect())
    }
}
