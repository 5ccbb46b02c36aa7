//! The problems of a partitioned stream as a whole, which no partition's leader can see.

use levee_broker_core::meta::{MetaMachine, PartitionedStream};
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::topic::partition_name;
use levee_reports::problemz::{Affected, Problem, kinds};

/// The most partitions that one cause names.
const NAMED_MAX: usize = 5;

pub(super) fn add(meta: &MetaMachine, found: &mut Vec<Problem>) {
    for stream in meta.all_partitioned() {
        let partitions: Vec<&StreamAssignment> = meta.partitions(&stream.account, stream.name()).collect();
        // A restore or a migration creates and promotes the partitions one by one, and reports on that itself.
        if partitions.iter().any(|one| one.restoring || one.config.standby_of() == Some(IMPORT_SITE)) {
            continue;
        }
        let affected = || Affected::stream(stream.account.as_str(), stream.name());
        let is_origin = stream.config.mirror.is_none();
        let copies = partitions.iter().filter(|one| is_origin && one.config.mirror.is_some());
        if let Some(names) = listed(stream, stream.missing()) {
            let effect = if is_origin {
                "publishes with their keys fail"
            } else {
                "a promotion would lack their keys"
            };
            found.push(
                kinds::PARTITION_MISSING
                    .of(affected(), format!("partitions are missing, so {effect}: {names}")),
            );
        } else if let Some(names) = listed(stream, copies.filter_map(|one| Some(one.partition()?.index))) {
            let cause = format!("partitions copy another site while the others take publishes: {names}");
            found.push(kinds::PARTITION_MISSING.of(affected(), cause));
        } else if let Some(names) = listed(stream, stream.differing.iter().copied().filter(|_| is_origin)) {
            let cause = format!("partitions do not have the stream's configuration: {names}");
            found.push(kinds::PARTITIONS_DIFFER.of(affected(), cause));
        }
    }
}

/// The names of the first of these partitions. `None` without any.
fn listed(stream: &PartitionedStream, mut indexes: impl Iterator<Item = u32>) -> Option<String> {
    let names: Vec<String> =
        indexes.by_ref().take(NAMED_MAX).map(|index| partition_name(stream.name(), index)).collect();
    match (names.is_empty(), indexes.count()) {
        (true, _) => None,
        (false, 0) => Some(names.join(", ")),
        (false, more) => Some(format!("{} and {more} more", names.join(", "))),
    }
}
