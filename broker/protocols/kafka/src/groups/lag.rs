//! The members and the lag of an account's groups, as its coordinator reports them.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_kafka_groups::{CommittedOffset, GroupSummary, Topics as _, group_subject};
use levee_kafka_wire::report::Group;
use levee_protocol::ids::AccountName;
use levee_runtime::metric_scope::{Family, MetricScope};

use super::catalog::Catalog;
use crate::topics::offset;

const MEMBERS: Family = ("levee_kafka_group_members", "Members of a Kafka consumer group");
const LAG: Family =
    ("levee_kafka_group_lag", "Offsets between a Kafka group's commits and the ends of a topic's partitions");
/// Of one account.
const SERIES_MAX: usize = 20_000;

pub(super) fn measure(account: &AccountName, groups: &[GroupSummary], catalog: &Catalog) -> Vec<Group> {
    let report = |group: &GroupSummary| Group {
        account: account.to_string(),
        name: group.id.clone(),
        subject: group_subject(&group.id),
        protocol: group.protocol.as_str().to_owned(),
        state: group.state.as_str().to_owned(),
        members: group.members,
        lag: by_topic(group, catalog)
            .into_iter()
            .map(|(topic, lag)| (topic.to_owned(), lag.cast_unsigned()))
            .collect(),
    };
    groups.iter().map(report).collect()
}

/// Sets the metrics, which are exported until the result is dropped.
pub(super) fn export(account: &AccountName, groups: &[Group]) -> Vec<Arc<MetricScope>> {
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
    series.take(SERIES_MAX).collect()
}

fn by_topic<'a>(group: &'a GroupSummary, catalog: &Catalog) -> BTreeMap<&'a str, i64> {
    let mut lags = BTreeMap::<&str, i64>::new();
    for CommittedOffset { topic, topic_id, partition, offset: committed, site_epoch } in &group.offsets {
        let is_current = catalog.get(topic).is_some_and(|known| known.id == *topic_id);
        if let Some(position) = catalog.position(topic, *partition).filter(|_| is_current) {
            let end = catalog.end_of_epoch(topic, *partition, *site_epoch);
            let committed = end.map_or(*committed, |end| end.min(*committed));
            let lag = lags.entry(topic).or_default();
            *lag = lag.saturating_add(
                (offset(position.last.next()) - offset(position.start).max(committed)).max(0),
            );
        }
    }
    lags
}
