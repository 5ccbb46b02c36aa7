//! A server's topics and consumer groups, as `/jsz?protocols=true` has them.
#![allow(missing_docs, reason = "the names of most fields are Kafka's terms")]

use std::cmp::Reverse;
use std::collections::BTreeMap;

use levee_protocol::api::audit::Change;
use serde::{Deserialize, Serialize};

/// Its name among the reports of protocols.
pub const KEY: &str = "kafka";

/// The report of a server with a Kafka port.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Report {
    /// All topics of the cluster.
    pub topics: Vec<Topic>,
    /// The groups that this server coordinates.
    pub groups: Vec<Group>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Topic {
    pub account: String,
    pub name: String,
    /// Without a partition's suffix.
    pub stream: String,
    pub partition_count: usize,
    /// Those with a replica on this server.
    pub partitions: Vec<Partition>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Partition {
    pub index: usize,
    pub stream: String,
    pub leader: Option<String>,
    pub start_offset: i64,
    /// The offset of the next record.
    pub end_offset: i64,
    pub records: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Group {
    pub account: String,
    pub name: String,
    /// The subject of its membership.
    pub subject: String,
    /// `classic` or `consumer`.
    pub protocol: String,
    /// By Kafka's names.
    pub state: String,
    pub members: usize,
    /// By topic, the offsets that the group has yet to read. It starts at the beginning of a partition without a commit.
    pub lag: BTreeMap<String, u64>,
}

/// What the console asks of an account's coordinator. These types are part of the protocol between servers.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct GroupRequest {
    pub account: String,
    pub name: String,
    /// A topic, and the offsets to commit in its partitions before the group is described.
    pub reset: Option<(String, BTreeMap<i32, i64>)>,
}

/// `None` if there is no such group, or else why the request has failed.
pub type GroupResponse = Result<Option<GroupDetail>, String>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GroupDetail {
    pub group: Group,
    pub members: Vec<Member>,
    /// By topic and partition.
    pub positions: Vec<GroupPosition>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    pub id: String,
    pub client_id: String,
    pub host: String,
    pub partition_count: usize,
}

/// A group in one partition. The offsets and the lag are `None` while the partition does not respond.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GroupPosition {
    pub topic: String,
    pub partition: i32,
    pub committed: Option<i64>,
    pub start_offset: Option<i64>,
    pub end_offset: Option<i64>,
    pub lag: Option<u64>,
    /// The index of its owner among the members.
    pub member: Option<usize>,
}

impl Group {
    #[must_use]
    pub fn total_lag(&self) -> u64 {
        self.lag.values().copied().fold(0, u64::saturating_add)
    }
}

impl Report {
    /// Joins the reports of several servers. Topics are sorted by account and name, and groups by lag, highest first.
    #[must_use]
    pub fn merge(reports: impl IntoIterator<Item = Self>) -> Self {
        let (mut topics, mut groups) = (BTreeMap::<_, Topic>::new(), BTreeMap::new());
        for report in reports {
            for mut topic in report.topics {
                let mut partitions = std::mem::take(&mut topic.partitions);
                let known = topics.entry((topic.account.clone(), topic.name.clone())).or_insert(topic);
                known.partitions.append(&mut partitions);
            }
            groups
                .extend(report.groups.into_iter().map(|one| ((one.account.clone(), one.name.clone()), one)));
        }
        for Topic { partitions, .. } in topics.values_mut() {
            partitions.sort_by_key(|one| (one.index, Reverse(one.end_offset), one.leader.is_none()));
            partitions.dedup_by_key(|one| one.index);
        }
        let mut groups: Vec<Group> = groups.into_values().collect();
        groups.sort_by_cached_key(|group| Reverse(group.total_lag()));
        Self { topics: topics.into_values().collect(), groups }
    }
}

/// The audit log's account of setting a group's offsets in a topic, by partition.
#[must_use]
pub fn group_reset(group: &str, topic: &str, offsets: &BTreeMap<i32, i64>) -> Change {
    let stream = crate::names::stream_of_topic(topic).unwrap_or_default();
    Change {
        name: group.to_owned(),
        detail: format!("offsets={offsets:?}"),
        ..Change::new("group.reset", &stream)
    }
}
