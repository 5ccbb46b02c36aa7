//! The members and the lag of an account's groups, as its coordinator reports them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use levee_kafka_groups::{CommittedOffset, GroupSummary, MemberSummary, Topics as _, group_subject};
use levee_kafka_wire::report::{Group, GroupDetail, GroupPosition, Member};
use levee_protocol::feed::{Lineage, gap};
use levee_protocol::ids::AccountName;
use levee_runtime::metric_scope::{Family, MetricScope};

use super::catalog::Catalog;
use crate::topics::offset;

const MEMBERS: Family = ("levee_kafka_group_members", "Members of a Kafka consumer group");
const LAG: Family =
    ("levee_kafka_group_lag", "Offsets between a Kafka group's commits and the ends of a topic's partitions");
const END: Family = (
    "levee_kafka_topic_end_offset",
    "Sum of the end offsets of the partitions of a topic that a group reads",
);
/// Of one account.
const SERIES_MAX: usize = 20_000;

pub(super) fn measure(account: &AccountName, group: &GroupSummary, catalog: &Catalog) -> Group {
    let mut lag = BTreeMap::<&str, u64>::new();
    for (topic, _, progress) in by_partition(group, catalog) {
        if let Some(own) = progress.lag() {
            let sum = lag.entry(topic).or_default();
            *sum = sum.saturating_add(own);
        }
    }
    Group {
        account: account.to_string(),
        name: group.id.clone(),
        subject: group_subject(&group.id),
        protocol: group.protocol.as_str().to_owned(),
        state: group.state.as_str().to_owned(),
        members: group.members,
        lag: lag.into_iter().map(|(topic, lag)| (topic.to_owned(), lag)).collect(),
    }
}

pub(super) fn detail(
    account: &AccountName,
    group: &GroupSummary,
    members: &[MemberSummary],
    catalog: &Catalog,
) -> GroupDetail {
    let mut owners = BTreeMap::new();
    for (at, member) in members.iter().enumerate() {
        owners.extend(member.partitions.iter().map(|(topic, partition)| ((topic.as_str(), *partition), at)));
    }
    let positions =
        by_partition(group, catalog).into_iter().map(|(topic, partition, progress)| GroupPosition {
            topic: topic.to_owned(),
            partition,
            committed: progress.committed,
            start_offset: progress.log.map(|(start, _)| start),
            end_offset: progress.log.map(|(_, end)| end),
            lag: progress.lag(),
            member: owners.get(&(topic, partition)).copied(),
        });
    let member = |member: &MemberSummary| Member {
        id: member.id.clone(),
        client_id: member.client_id.clone(),
        host: member.client_host.trim_start_matches('/').to_owned(),
        partition_count: member.partitions.len(),
    };
    GroupDetail {
        group: measure(account, group, catalog),
        members: members.iter().map(member).collect(),
        positions: positions.collect(),
    }
}

/// Sets the metrics, which are exported until the result is dropped.
pub(super) fn export(account: &AccountName, groups: &[Group], catalog: &Catalog) -> Vec<Arc<MetricScope>> {
    let gauge = |family, labels: &[(&str, &str)], value: f64| {
        let scope = MetricScope::of(&[&[("account", account.as_str())], labels].concat());
        scope.gauge(family).set(value);
        scope
    };
    let series = groups.iter().flat_map(|group| {
        let lags = group
            .lag
            .iter()
            .map(|(topic, lag)| gauge(LAG, &[("group", &group.name), ("topic", topic)], *lag as f64));
        lags.chain([gauge(MEMBERS, &[("group", &group.name)], group.members as f64)])
    });
    let topics: BTreeSet<&str> =
        groups.iter().flat_map(|group| group.lag.keys()).map(String::as_str).collect();
    // Without one of its partitions, a topic would seem to have gone back.
    let ends = topics.into_iter().filter_map(|topic| {
        let end = |partition| Some(offset(catalog.position(topic, partition)?.last.next()) as f64);
        let sum: Option<f64> = (0..catalog.get(topic)?.partitions).map(end).sum();
        Some(gauge(END, &[("topic", topic)], sum?))
    });
    series.take(SERIES_MAX).chain(ends.take(SERIES_MAX)).collect()
}

/// How far a group has come in a partition.
#[derive(Clone, Copy)]
struct Progress<'a> {
    committed: Option<i64>,
    /// The partition's start and end offsets, if it has responded.
    log: Option<(i64, i64)>,
    lineage: Option<&'a Lineage>,
}

impl Progress<'_> {
    fn lag(self) -> Option<u64> {
        let (start, end) = self.log?;
        let next = self.committed.unwrap_or(start).clamp(start.min(end), end);
        let (next, end) = (next.cast_unsigned(), end.cast_unsigned());
        Some(end - next - self.lineage.map_or(0, |lineage| gap::skipped(lineage, end, next, end)))
    }
}

/// All partitions of the topics that the group subscribes to or has committed in.
fn by_partition<'a>(group: &'a GroupSummary, catalog: &'a Catalog) -> Vec<(&'a str, i32, Progress<'a>)> {
    let mut commits = BTreeMap::<&str, BTreeMap<i32, i64>>::new();
    for CommittedOffset { topic, topic_id, partition, offset: committed, read_in, .. } in &group.offsets {
        if catalog.get(topic).is_some_and(|known| known.id == *topic_id) {
            let log = catalog.log(topic, *partition);
            let next = log.map_or(*committed, |log| read_in.resume_at(*committed, log));
            commits.entry(topic).or_default().insert(*partition, next);
        }
    }
    for topic in &group.subscribed {
        commits.entry(topic).or_default();
    }
    let mut all = Vec::new();
    for (topic, commits) in commits {
        for partition in 0..catalog.get(topic).map_or(0, |known| known.partitions) {
            let log =
                catalog.position(topic, partition).map(|log| (offset(log.start), offset(log.last.next())));
            let lineage = catalog.log(topic, partition).map(|log| log.lineage);
            all.push((
                topic,
                partition,
                Progress { committed: commits.get(&partition).copied(), log, lineage },
            ));
        }
    }
    all
}
