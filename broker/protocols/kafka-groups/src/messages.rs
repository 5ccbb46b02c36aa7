//! The requests that the coordinator serves, their responses, and refusals.

use kafka_protocol::protocol::{Encodable as _, StrBytes};
use kafka_protocol::{ResponseError, messages as wire};
use levee_protocol::transaction::{TransactionId, Verdict};

use crate::transactions::{self, contents, lifecycle};
use crate::{Enlist, Resolve, admin, offsets};

/// A decoded request. Fields that its version lacks must have their default values.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Versions 0 to 9.
    JoinGroup(wire::JoinGroupRequest),
    /// Versions 0 to 5.
    SyncGroup(wire::SyncGroupRequest),
    /// Versions 0 to 4.
    Heartbeat(wire::HeartbeatRequest),
    /// Versions 0 to 5.
    LeaveGroup(wire::LeaveGroupRequest),
    /// Versions 0 and 1.
    ConsumerGroupHeartbeat(wire::ConsumerGroupHeartbeatRequest),
    /// Versions 0 and 1.
    ConsumerGroupDescribe(wire::ConsumerGroupDescribeRequest),
    /// Versions 2 to 9.
    OffsetCommit(wire::OffsetCommitRequest),
    /// Versions 1 to 9.
    OffsetFetch(wire::OffsetFetchRequest),
    /// Version 0.
    OffsetDelete(wire::OffsetDeleteRequest),
    /// Versions 0 to 5.
    DescribeGroups(wire::DescribeGroupsRequest),
    /// Versions 0 to 5.
    ListGroups(wire::ListGroupsRequest),
    /// Versions 0 to 2.
    DeleteGroups(wire::DeleteGroupsRequest),
    /// Versions 0 to 5, with a transactional id.
    InitProducerId(wire::InitProducerIdRequest),
    /// Versions 0 to 3. Later ones are for Kafka's brokers.
    AddPartitionsToTxn(wire::AddPartitionsToTxnRequest),
    /// Versions 0 to 4.
    AddOffsetsToTxn(wire::AddOffsetsToTxnRequest),
    /// Versions 0 to 5.
    TxnOffsetCommit(wire::TxnOffsetCommitRequest),
    /// Versions 0 to 5.
    EndTxn(wire::EndTxnRequest),
    /// Versions 0 and 1.
    ListTransactions(wire::ListTransactionsRequest),
    /// Version 0.
    DescribeTransactions(wire::DescribeTransactionsRequest),
    /// From a partition's leader, before the first batch of a transaction.
    Enlist(Enlist),
    /// From a server. The response is `None` while the transaction is ongoing.
    Resolve(Resolve),
}

impl Request {
    /// Builds the response that reports `error` wherever a client of this version looks for it.
    pub fn refusal(&self, version: i16, error: ResponseError) -> Response {
        let code = error.code();
        match self {
            Self::JoinGroup(request) => Response::JoinGroup(
                wire::JoinGroupResponse::default()
                    .with_error_code(code)
                    .with_member_id(request.member_id.clone()),
            ),
            Self::SyncGroup(_) => {
                Response::SyncGroup(wire::SyncGroupResponse::default().with_error_code(code))
            }
            Self::Heartbeat(_) => {
                Response::Heartbeat(wire::HeartbeatResponse::default().with_error_code(code))
            }
            Self::LeaveGroup(_) => {
                Response::LeaveGroup(wire::LeaveGroupResponse::default().with_error_code(code))
            }
            Self::ConsumerGroupHeartbeat(_) => Response::ConsumerGroupHeartbeat(
                wire::ConsumerGroupHeartbeatResponse::default().with_error_code(code),
            ),
            Self::OffsetDelete(_) => {
                Response::OffsetDelete(wire::OffsetDeleteResponse::default().with_error_code(code))
            }
            Self::ListGroups(_) => {
                Response::ListGroups(wire::ListGroupsResponse::default().with_error_code(code))
            }
            Self::OffsetCommit(request) => offsets::commit_response(request, |_, _| Err(error)),
            Self::OffsetFetch(request) => offsets::fetch_response(request, version, |_| Err(error)),
            Self::ConsumerGroupDescribe(request) => admin::describe_consumer(request, |_| Err(error)),
            Self::DescribeGroups(request) => admin::describe_classic(request, version, |_| Err(error)),
            Self::DeleteGroups(request) => admin::delete(request, |_| Err(error)),
            Self::InitProducerId(_) => lifecycle::init_refusal(version, error),
            Self::AddPartitionsToTxn(request) => {
                contents::partitions_response(request, version, |_, _| Err(error))
            }
            Self::AddOffsetsToTxn(_) => Response::AddOffsetsToTxn(
                wire::AddOffsetsToTxnResponse::default()
                    .with_error_code(lifecycle::code(error, version >= 2)),
            ),
            Self::TxnOffsetCommit(request) => contents::offsets_response(request, |_, _| Err(error)),
            Self::EndTxn(_) => lifecycle::end_refusal(version, error),
            Self::ListTransactions(_) => {
                Response::ListTransactions(wire::ListTransactionsResponse::default().with_error_code(code))
            }
            Self::DescribeTransactions(request) => {
                transactions::admin::describe_response(request, |_| Err(error))
            }
            Self::Enlist(_) => Response::Enlist(Err(error)),
            Self::Resolve(_) => Response::Resolve(Err(error)),
        }
    }

    /// Whether it concerns a transaction. A coordinator that has been replaced must not respond to it.
    pub fn is_transactional(&self) -> bool {
        matches!(
            self,
            Self::InitProducerId(_)
                | Self::AddPartitionsToTxn(_)
                | Self::AddOffsetsToTxn(_)
                | Self::TxnOffsetCommit(_)
                | Self::EndTxn(_)
                | Self::ListTransactions(_)
                | Self::DescribeTransactions(_)
                | Self::Enlist(_)
                | Self::Resolve(_)
        )
    }

    /// Whether its response can be far larger than it is.
    pub(crate) fn is_report(&self) -> bool {
        matches!(
            self,
            Self::OffsetFetch(_)
                | Self::DescribeGroups(_)
                | Self::ConsumerGroupDescribe(_)
                | Self::ListGroups(_)
                | Self::ListTransactions(_)
                | Self::DescribeTransactions(_)
        )
    }

    /// The number of elements in all lists of the request.
    pub(crate) fn items(&self) -> usize {
        match self {
            Self::JoinGroup(request) => request.protocols.len(),
            Self::SyncGroup(request) => request.assignments.len(),
            Self::Heartbeat(_) => 0,
            Self::LeaveGroup(request) => request.members.len(),
            Self::ConsumerGroupHeartbeat(request) => {
                let owned = request.topic_partitions.iter().flatten().map(|topic| 1 + topic.partitions.len());
                owned.chain(request.subscribed_topic_names.iter().map(Vec::len)).sum()
            }
            Self::ConsumerGroupDescribe(request) => request.group_ids.len(),
            Self::OffsetCommit(request) => {
                request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum()
            }
            Self::OffsetFetch(request) => {
                let single = request.topics.iter().flatten().map(|topic| 1 + topic.partition_indexes.len());
                let batched = request.groups.iter().flat_map(|group| group.topics.iter().flatten());
                let batched = batched.map(|topic| 1 + topic.partition_indexes.len());
                request.groups.len() + single.chain(batched).sum::<usize>()
            }
            Self::OffsetDelete(request) => {
                request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum()
            }
            Self::DescribeGroups(request) => request.groups.len(),
            Self::ListGroups(request) => request.states_filter.len() + request.types_filter.len(),
            Self::DeleteGroups(request) => request.groups_names.len(),
            Self::AddPartitionsToTxn(request) => {
                request.v3_and_below_topics.iter().map(|topic| 1 + topic.partitions.len()).sum()
            }
            Self::TxnOffsetCommit(request) => {
                request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum()
            }
            Self::ListTransactions(request) => {
                request.state_filters.len() + request.producer_id_filters.len()
            }
            Self::DescribeTransactions(request) => request.transactional_ids.len(),
            Self::InitProducerId(_)
            | Self::AddOffsetsToTxn(_)
            | Self::EndTxn(_)
            | Self::Enlist(_)
            | Self::Resolve(_) => 0,
        }
    }
}

/// A response, which encodes in the version of its request.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "each variant answers the request of the same name")]
pub enum Response {
    JoinGroup(wire::JoinGroupResponse),
    SyncGroup(wire::SyncGroupResponse),
    Heartbeat(wire::HeartbeatResponse),
    LeaveGroup(wire::LeaveGroupResponse),
    ConsumerGroupHeartbeat(wire::ConsumerGroupHeartbeatResponse),
    ConsumerGroupDescribe(wire::ConsumerGroupDescribeResponse),
    OffsetCommit(wire::OffsetCommitResponse),
    OffsetFetch(wire::OffsetFetchResponse),
    OffsetDelete(wire::OffsetDeleteResponse),
    DescribeGroups(wire::DescribeGroupsResponse),
    ListGroups(wire::ListGroupsResponse),
    DeleteGroups(wire::DeleteGroupsResponse),
    InitProducerId(wire::InitProducerIdResponse),
    AddPartitionsToTxn(wire::AddPartitionsToTxnResponse),
    AddOffsetsToTxn(wire::AddOffsetsToTxnResponse),
    TxnOffsetCommit(wire::TxnOffsetCommitResponse),
    EndTxn(wire::EndTxnResponse),
    ListTransactions(wire::ListTransactionsResponse),
    DescribeTransactions(wire::DescribeTransactionsResponse),
    Enlist(Result<TransactionId, ResponseError>),
    Resolve(Result<Option<Verdict>, ResponseError>),
}

impl Response {
    /// The encoded size of the response to a [report](Request::is_report), and zero for others.
    pub(crate) fn reported_bytes(&self, version: i16) -> usize {
        let bytes = match self {
            Self::OffsetFetch(response) => response.compute_size(version),
            Self::DescribeGroups(response) => response.compute_size(version),
            Self::ConsumerGroupDescribe(response) => response.compute_size(version),
            Self::ListGroups(response) => response.compute_size(version),
            Self::ListTransactions(response) => response.compute_size(version),
            Self::DescribeTransactions(response) => response.compute_size(version),
            _ => Ok(0),
        };
        bytes.unwrap_or(0)
    }
}

pub(crate) fn require(condition: bool, error: ResponseError) -> Result<(), ResponseError> {
    if condition { Ok(()) } else { Err(error) }
}

pub(crate) fn error_code(result: Result<(), ResponseError>) -> i16 {
    result.err().map_or(0, |error| error.code())
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
