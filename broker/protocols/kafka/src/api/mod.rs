//! The requests of a client that has logged in.

mod acls;
mod admin;
mod configs;
pub(crate) mod fetch;
mod log_dirs;
mod metadata;
mod offsets;
pub(crate) mod produce;
mod produce_rules;
mod producers;

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use kafka_protocol::messages::{
    ListPartitionReassignmentsResponse, SaslAuthenticateResponse, SaslHandshakeResponse,
};
use levee_kafka_groups::Request as Group;
use levee_kafka_wire::request::{Body, Header};

use self::fetch::Fetcher;
use crate::connection::{Closed, Reply};
use crate::error::Code;
use crate::groups;
use crate::user::User;

/// Responds to any request but Produce and ApiVersions. Nothing happens before the future is polled.
pub(crate) fn respond(
    user: Arc<User>,
    fetcher: &Fetcher,
    header: Header,
    body: Body,
) -> BoxFuture<'static, Result<Reply, Closed>> {
    // One future per API, so that a fetch does not allocate the state of the largest.
    macro_rules! reply {
        ($response:expr) => {
            async move { Reply::new(&header, &$response) }.boxed()
        };
    }
    macro_rules! group {
        ($request:expr) => {
            groups::respond(user, header, $request).boxed()
        };
    }
    let version = header.version;
    match body {
        Body::Fetch(request) => fetcher.clone().fetch(user, header, request).boxed(),
        Body::ListOffsets(request) => reply!(offsets::list(&user, version, request).await),
        Body::OffsetForLeaderEpoch(request) => reply!(offsets::for_leader_epoch(&user, request).await),
        Body::DeleteRecords(request) => reply!(offsets::delete_records(&user, request).await),
        Body::InitProducerId(request) if request.transactional_id.is_none() => {
            reply!(produce::init_producer_id())
        }
        Body::DescribeProducers(request) => reply!(producers::describe(&user, request)),
        Body::WriteTxnMarkers(request) => reply!(producers::write_markers(&user, request).await),
        Body::Metadata(request) => reply!(metadata::metadata(&user, version, request).await),
        Body::DescribeCluster(request) => reply!(metadata::describe_cluster(&user, &request).await),
        Body::CreateTopics(request) => reply!(admin::create_topics(&user, request).await),
        Body::DeleteTopics(request) => reply!(admin::delete_topics(&user, request).await),
        Body::CreatePartitions(request) => reply!(admin::create_partitions(&user, request).await),
        Body::DescribeConfigs(request) => reply!(configs::describe(&user, request)),
        Body::AlterConfigs(request) => reply!(configs::alter(&user, request).await),
        Body::IncrementalAlterConfigs(request) => reply!(configs::alter_incrementally(&user, request).await),
        Body::DescribeLogDirs(request) => reply!(log_dirs::describe(&user, &request)),
        Body::DescribeAcls(_) => reply!(acls::describe()),
        Body::CreateAcls(request) => reply!(acls::create(&request)),
        Body::DeleteAcls(request) => reply!(acls::delete(&request)),
        // Kafka's tools ask for these, and no client can start one.
        Body::ListPartitionReassignments(_) => reply!(ListPartitionReassignmentsResponse::default()),
        Body::FindCoordinator(request) => reply!(groups::find_coordinator(&user, version, request).await),
        Body::JoinGroup(request) => group!(Group::JoinGroup(request)),
        Body::SyncGroup(request) => group!(Group::SyncGroup(request)),
        Body::Heartbeat(request) => group!(Group::Heartbeat(request)),
        Body::LeaveGroup(request) => group!(Group::LeaveGroup(request)),
        Body::ConsumerGroupHeartbeat(request) => group!(Group::ConsumerGroupHeartbeat(request)),
        Body::ConsumerGroupDescribe(request) => group!(Group::ConsumerGroupDescribe(request)),
        Body::OffsetCommit(request) => group!(Group::OffsetCommit(request)),
        Body::OffsetFetch(request) => group!(Group::OffsetFetch(request)),
        Body::OffsetDelete(request) => group!(Group::OffsetDelete(request)),
        Body::DescribeGroups(request) => group!(Group::DescribeGroups(request)),
        Body::ListGroups(request) => group!(Group::ListGroups(request)),
        Body::DeleteGroups(request) => group!(Group::DeleteGroups(request)),
        Body::InitProducerId(request) => group!(Group::InitProducerId(request)),
        Body::AddPartitionsToTxn(request) => group!(Group::AddPartitionsToTxn(request)),
        Body::AddOffsetsToTxn(request) => group!(Group::AddOffsetsToTxn(request)),
        Body::TxnOffsetCommit(request) => group!(Group::TxnOffsetCommit(request)),
        Body::EndTxn(request) => group!(Group::EndTxn(request)),
        Body::ListTransactions(request) => group!(Group::ListTransactions(request)),
        Body::DescribeTransactions(request) => group!(Group::DescribeTransactions(request)),
        Body::SaslHandshake(_) => {
            reply!(SaslHandshakeResponse::default().with_error_code(Code::IllegalSaslState.code()))
        }
        Body::SaslAuthenticate(_) => {
            reply!(SaslAuthenticateResponse::default().with_error_code(Code::IllegalSaslState.code()))
        }
        Body::Produce(_) | Body::ApiVersions(_) => unreachable!("the connection handles these"),
    }
}
