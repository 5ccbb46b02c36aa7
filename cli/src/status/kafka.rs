//! The Kafka topics and groups in the text of `levee status`.

use indicatif::{HumanBytes, HumanCount};
use levee_kafka_wire::report::{Group, Report, Topic};

use super::report::Streams;
use crate::table;

const SHOWN_MAX: usize = 10;

pub(super) fn render(report: &Report, listed: Streams) -> String {
    let topics = ["ACCOUNT", "KAFKA TOPIC", "PARTITIONS", "RECORDS", "SIZE"];
    let groups = ["ACCOUNT", "KAFKA GROUP", "STATE", "MEMBERS", "LAG"];
    section(topics, report.topics.iter().map(topic_row), listed)
        + &section(groups, report.groups.iter().map(group_row), listed)
}

fn section(header: [&str; 5], rows: impl ExactSizeIterator<Item = [String; 5]>, listed: Streams) -> String {
    match (rows.len(), listed) {
        (0, _) => String::new(),
        (..=SHOWN_MAX, _) | (_, Streams::All) => table::render(header, rows) + "\n",
        (all, Streams::Unhealthy) => {
            let shown = table::render(header, rows.take(SHOWN_MAX));
            format!("{shown}... and {} more; --streams lists all\n\n", all - SHOWN_MAX)
        }
    }
}

fn topic_row(Topic { account, name, partition_count, partitions, .. }: &Topic) -> [String; 5] {
    let online = partitions.iter().filter(|partition| partition.leader.is_some()).count();
    [
        account.clone(),
        name.clone(),
        if online < *partition_count {
            format!("{online} of {partition_count} online")
        } else {
            online.to_string()
        },
        HumanCount(partitions.iter().map(|partition| partition.records).sum()).to_string(),
        HumanBytes(partitions.iter().map(|partition| partition.bytes).sum()).to_string(),
    ]
}

fn group_row(group: &Group) -> [String; 5] {
    let Group { account, name, state, members, .. } = group;
    [
        account.clone(),
        name.clone(),
        state.clone(),
        members.to_string(),
        HumanCount(group.total_lag()).to_string(),
    ]
}
