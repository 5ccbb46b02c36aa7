//! The console's requests for a group that this server coordinates.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::messages::OffsetCommitRequest;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::protocol::StrBytes;
use levee_cluster::calls;
use levee_cluster::rpc::{Json, Rpc};
use levee_kafka_groups::{Request, Response};
use levee_kafka_wire::report::{GroupRequest, GroupResponse};
use levee_protocol::ids::AccountName;

use super::driver::Call;
use super::{ask, coordinator};
use crate::error::Code;
use crate::server::Server;

const MOVING: &str = "the group's coordinator is moving; try again";

struct GroupRpc;

impl Rpc for GroupRpc {
    const CALL: calls::Call = calls::Call::ConsumerGroup;
    type Request = Json<GroupRequest>;
    type Response = Json<GroupResponse>;
}

pub(crate) fn serve_console(server: &Arc<Server>) {
    server.jetstream.nodes.peers().serve(GroupRpc, server, |server, Json(request)| async move {
        Json(respond(&server, request).await)
    });
}

async fn respond(server: &Arc<Server>, GroupRequest { account, name, reset }: GroupRequest) -> GroupResponse {
    let account = AccountName::parse(&account).map_err(|error| error.to_string())?;
    let queue = coordinator(server, &server.account(&account)).ok_or(MOVING)?;
    if let Some((topic, offsets)) = reset {
        let request = Request::OffsetCommit(commit(&name, topic, &offsets));
        let Response::OffsetCommit(response) =
            ask(&queue, |respond| Call::Checked(request, respond)).await.ok_or(MOVING)?
        else {
            return Err(MOVING.to_owned());
        };
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        if let Some(code) = partitions.find_map(|partition| Code::try_from_code(partition.error_code)) {
            return Err(format!("the coordinator has refused the offsets: {code}"));
        }
    }
    ask(&queue, |respond| Call::Describe(name, respond)).await.ok_or_else(|| MOVING.to_owned())
}

/// The commit of an admin client, which a group with members refuses.
fn commit(group: &str, topic: String, offsets: &BTreeMap<i32, i64>) -> OffsetCommitRequest {
    let partitions = offsets.iter().map(|(partition, offset)| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(*partition)
            .with_committed_offset(*offset)
    });
    let topic = OffsetCommitRequestTopic::default()
        .with_name(StrBytes::from(topic).into())
        .with_partitions(partitions.collect());
    OffsetCommitRequest::default()
        .with_group_id(StrBytes::from(group.to_owned()).into())
        .with_topics(vec![topic])
}
