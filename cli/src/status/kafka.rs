//! The Kafka topics and groups in the text of `levee status`.

use std::collections::BTreeSet;

use indicatif::{HumanBytes, HumanCount};
use levee_kafka_wire::report::{Group, Report, Topic};

use super::report::{Streams, section};
use crate::table::NONE;

pub(super) fn render(report: &Report, listed: Streams) -> String {
    let topics = ["ACCOUNT", "KAFKA TOPIC", "PARTITIONS", "RECORDS", "SIZE"];
    let groups = ["ACCOUNT", "KAFKA GROUP", "STATE", "MEMBERS", "LAG"];
    let offline = report.topics.iter().filter(|topic| online_partitions(topic) < topic.partition_count);
    let offline: BTreeSet<(&str, &str)> = offline.map(|topic| (&*topic.account, &*topic.name)).collect();
    // Almost every stream is a topic, whether or not a Kafka client uses it.
    let topics = match listed {
        Streams::All => section(topics, report.topics.iter().map(topic_row), listed),
        Streams::Unhealthy => String::new(),
    };
    topics + &section(groups, report.groups.iter().map(|group| group_row(group, &offline)), listed)
}

fn online_partitions(topic: &Topic) -> usize {
    topic.partitions.iter().filter(|partition| partition.leader.is_some()).count()
}

fn topic_row(topic: &Topic) -> [String; 5] {
    let (Topic { account, name, partition_count, partitions, .. }, online) =
        (topic, online_partitions(topic));
    let if_reported = |sum: String| if partitions.len() < *partition_count { NONE.to_owned() } else { sum };
    [
        account.clone(),
        name.clone(),
        if online < *partition_count {
            format!("{online} of {partition_count} online")
        } else {
            online.to_string()
        },
        if_reported(HumanCount(partitions.iter().map(|partition| partition.records).sum()).to_string()),
        if_reported(HumanBytes(partitions.iter().map(|partition| partition.bytes).sum()).to_string()),
    ]
}

/// The lag is unknown if the group reads one of the `offline` topics, or if the coordinator has measured none.
fn group_row(group: &Group, offline: &BTreeSet<(&str, &str)>) -> [String; 5] {
    let Group { account, name, state, members, lag, .. } = group;
    let is_known =
        !lag.is_empty() && lag.keys().all(|topic| !offline.contains(&(account.as_str(), topic.as_str())));
    [
        account.clone(),
        name.clone(),
        state.clone(),
        members.to_string(),
        if is_known { HumanCount(group.total_lag()).to_string() } else { NONE.to_owned() },
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_sums_of_a_topic_with_an_offline_partition_are_unknown() {
        let partitions = json!([{"leader": "n1", "records": 3, "bytes": 9}]);
        let report = json!({
            "topics": [
                {"account": "A", "name": "whole", "partition_count": 1, "partitions": partitions},
                {"account": "A", "name": "half", "partition_count": 2, "partitions": partitions},
            ],
            "groups": [
                {"account": "A", "name": "one", "state": "Empty", "lag": {"whole": 0}},
                {"account": "A", "name": "both", "state": "Empty", "lag": {"whole": 0, "half": 0}},
            ],
        });

        let text = render(&serde_json::from_value(report).expect("a report"), Streams::All);

        let rows = text.lines().filter(|line| line.starts_with("A "));
        let rows: Vec<String> = rows.map(|row| Vec::from_iter(row.split_whitespace()).join(" ")).collect();
        assert_eq!(
            rows,
            ["A whole 1 3 9 B", "A half 1 of 2 online - -", "A one Empty 0 0", "A both Empty 0 -"]
        );
    }
}
