//! A partitioned stream's entry, which sums up those of its partitions.

use std::collections::BTreeMap;

use levee_protocol::api::{ClusterInfo, ConsumerInfo, StreamState};
use levee_protocol::topic::{self, PartitionName, partition_name};
use levee_reports::problemz::condition::Condition;
use serde::Serialize;

use super::{Inventory, Stream, StreamDocument};
use crate::reports::extras::Extras;

/// A partition as the API shows it within its stream.
#[derive(Serialize)]
pub(super) struct PartitionDocument {
    index: u32,
    name: String,
    /// `None` if it is missing, or no replica has reported.
    state: Option<StreamState>,
    cluster: ClusterInfo,
    rate: Option<f64>,
    condition: Condition,
    problems: Vec<String>,
}

pub(super) fn add_wholes(inventory: &mut Inventory) {
    let mut wholes = Inventory::new();
    for (key, names) in topic::assemble(inventory, |stream| stream.config.as_ref()) {
        let partitions: Vec<&Stream> =
            names.into_iter().filter_map(|name| inventory.get(&(key.0.clone(), name))).collect();
        wholes.insert(key.clone(), whole(&key, &partitions));
    }
    inventory.extend(wholes);
}

fn whole((account, name): &(String, String), partitions: &[&Stream]) -> Stream {
    let states = || partitions.iter().filter_map(|one| one.state.as_ref());
    let mut state = states().next().map(|_| StreamState::of_partitions(states()));
    if let Some(state) = &mut state {
        let parts = || partitions.iter().filter_map(|one| one.extras.spanning_consumers);
        state.consumer_count =
            state.consumer_count.saturating_sub(parts().sum()) + parts().max().unwrap_or(0);
    }
    let mut consumers = BTreeMap::<&str, ConsumerInfo>::new();
    for part in partitions.iter().flat_map(|one| &one.consumers).filter(|consumer| is_part(consumer)) {
        consumers.entry(&part.name).and_modify(|sum| sum.add_part(part)).or_insert_with(|| ConsumerInfo {
            stream_name: name.clone(),
            config: part.config.as_ref().map(|config| config.shared()),
            ..part.clone()
        });
    }
    let mirror = partitions.iter().filter_map(|one| one.mirror.clone()).reduce(|mut sum, one| {
        sum.lag += one.lag;
        sum.active = if sum.active < 0 || one.active < 0 { -1 } else { sum.active.max(one.active) };
        sum.error = sum.error.or(one.error);
        sum
    });
    Stream {
        account: account.clone(),
        name: name.clone(),
        created: partitions.iter().map(|one| one.created.clone()).min().unwrap_or_default(),
        config: topic::whole_config(partitions.iter().filter_map(|one| one.config.as_ref())),
        state,
        mirror: mirror.map(|mut mirror| {
            mirror.name.clone_from(name);
            mirror
        }),
        extras: Extras::of_partitions(partitions.iter().map(|one| &one.extras)),
        consumers: consumers.into_values().collect(),
        partitions: partitions.iter().map(|one| one.name.clone()).collect(),
        rate: partitions.iter().filter_map(|one| one.rate).reduce(|sum, rate| sum + rate),
        ..Stream::default()
    }
}

/// Whether it belongs to a consumer of the whole stream.
pub(in crate::reports) fn is_part(consumer: &ConsumerInfo) -> bool {
    consumer.config.as_ref().is_some_and(|config| config.span().is_some())
}

impl Stream {
    /// The name of its stream, if it is a partition.
    pub(in crate::reports) fn partition_of(&self) -> Option<&str> {
        self.config.as_ref().filter(|config| config.partition().is_some()).map(|config| config.whole_name())
    }

    /// Its partitions, with their indexes.
    pub(in crate::reports) fn parts<'a>(
        &'a self,
        inventory: &'a Inventory,
    ) -> impl Iterator<Item = (u32, &'a Self)> {
        self.partitions.iter().filter_map(|name| {
            Some((PartitionName::parse(name)?.index, inventory.get(&(self.account.clone(), name.clone()))?))
        })
    }

    /// Its document, with a row for each partition that it should have.
    pub(in crate::reports) fn full_document(&self, inventory: &Inventory) -> StreamDocument {
        let (document, known) = (self.document(inventory), self.parts(inventory).collect::<BTreeMap<_, _>>());
        let row = |index| {
            let part = known.get(&index);
            PartitionDocument {
                index,
                name: partition_name(&self.name, index),
                state: part.and_then(|part| part.state.clone()),
                cluster: part.map(|part| part.cluster.clone()).unwrap_or_default(),
                rate: part.and_then(|part| part.rate),
                condition: part.map_or(Condition::Down, |part| part.condition(inventory)),
                problems: part
                    .iter()
                    .flat_map(|part| &part.problems)
                    .map(|problem| problem.cause.clone())
                    .collect(),
            }
        };
        StreamDocument {
            partitions: (0..document.partition_count.unwrap_or(0)).map(row).collect(),
            ..document
        }
    }
}
