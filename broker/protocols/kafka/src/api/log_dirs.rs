//! DescribeLogDirs: the sizes of the replicas on this server. Clients ask each server.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::GroupId;
use levee_replica::stream::remote_info;

use crate::server::Server;
use crate::user::User;

/// All accounts share the store, so they learn neither its path nor its free space.
const DIRECTORY: &str = "/levee";

pub(super) fn describe(user: &User, request: &DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    let mut asked = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in request.topics.iter().flatten() {
        asked.entry(topic.topic.as_str()).or_default().extend(&topic.partitions);
    }
    let is_asked = |topic: &str, index| {
        request.topics.is_none() || asked.get(topic).is_some_and(|partitions| partitions.contains(&index))
    };
    let topics = user.server.topics(&user.account.name).into_iter().filter_map(|topic| {
        user.require(Endpoint::StreamInfo, &[&topic.stream]).ok()?;
        let partitions = (0..).zip(&topic.partitions).filter(|(index, _)| is_asked(&topic.name, *index));
        let partitions: Vec<_> = partitions
            .filter_map(|(index, group)| {
                let bytes = stored_bytes(&user.server, (*group)?)?.cast_signed();
                Some(
                    DescribeLogDirsPartition::default()
                        .with_partition_index(index)
                        .with_partition_size(bytes),
                )
            })
            .collect();
        (!partitions.is_empty()).then(|| {
            DescribeLogDirsTopic::default()
                .with_name(TopicName(topic.name.into()))
                .with_partitions(partitions)
        })
    });
    let directory =
        DescribeLogDirsResult::default().with_log_dir(DIRECTORY.into()).with_topics(topics.collect());
    DescribeLogDirsResponse::default().with_results(vec![directory])
}

/// What a partition's messages take on this server: after compression, and without those in the object store.
fn stored_bytes(server: &Server, group: GroupId) -> Option<u64> {
    let replica = server.jetstream.host.replica(group)?;
    let info = remote_info::of(&server.jetstream.server, &replica);
    let local_bytes = info.tier.map_or(info.state.bytes, |tier| tier.local_bytes);
    Some(info.compression.map_or(local_bytes, |compression| compression.stored_bytes))
}
