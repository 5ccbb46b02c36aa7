//! The supported APIs: their versions, and the layout of their requests in those versions.
//!
//! Fields have the names and order of Kafka's schemas. Tests compare every version with `kafka-protocol`, so
//! they fail if a range is widened without its new fields.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages::{self, ApiKey};
use kafka_protocol::protocol::Decodable;

use super::layout::Kind::{self, Array, Binary, Fixed, Structs, Text};
use super::layout::{Field, field};

/// A row of the table.
#[derive(Debug)]
pub(super) struct Api {
    pub(super) key: ApiKey,
    pub(super) versions: RangeInclusive<i16>,
    pub(super) fields: &'static [Field],
    /// Allocates from counts, so the body must have been checked against `fields`.
    pub(super) decode: fn(&mut Bytes, i16) -> Result<Body, String>,
}

impl Api {
    pub(super) fn find(key: i16) -> Option<&'static Self> {
        APIS.iter().find(|api| api.key as i16 == key)
    }
}

macro_rules! apis {
    ($($key:ident($request:ident), $versions:expr, $fields:expr;)*) => {
        /// The body of a request.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Body {
            $(#[doc = concat!("Versions ", stringify!($versions), ".")] $key(messages::$request),)*
        }

        #[cfg(test)]
        impl Body {
            pub(super) fn encode(&self, out: &mut Vec<u8>, version: i16) {
                use kafka_protocol::protocol::Encodable as _;
                match self {
                    $(Self::$key(request) => request.encode(out, version).expect("valid in this version"),)*
                }
            }
        }

        pub(super) static APIS: &[Api] = &[$(Api {
            key: ApiKey::$key,
            versions: $versions,
            fields: &$fields,
            decode: |body, version| {
                Decodable::decode(body, version).map(Body::$key).map_err(|error| error.to_string())
            },
        },)*];
    };
}

const BOOL: Kind = Fixed(1);
const I8: Kind = Fixed(1);
const I16: Kind = Fixed(2);
const I32: Kind = Fixed(4);
const I64: Kind = Fixed(8);
const UUID: Kind = Fixed(16);

/// An ACL, or a filter for ACLs.
const ACL: [Field; 7] = [
    field("resource_type", I8),
    field("resource_name", Text),
    field("pattern_type", I8),
    field("principal", Text),
    field("host", Text),
    field("operation", I8),
    field("permission_type", I8),
];

/// The partitions of a topic.
const TOPIC: [Field; 2] = [field("name", Text), field("partitions", Array(&I32))];

apis! {
    Produce(ProduceRequest), 3..=12, [
        field("transactional_id", Text),
        field("acks", I16),
        field("timeout_ms", I32),
        field("topic_data", Structs(&[
            field("name", Text),
            field("partition_data", Structs(&[field("index", I32), field("records", Binary)])),
        ])),
    ];
    Fetch(FetchRequest), 4..=13, [
        field("cluster_id", Text).since(12).tagged(0),
        field("replica_id", I32),
        field("max_wait_ms", I32),
        field("min_bytes", I32),
        field("max_bytes", I32),
        field("isolation_level", I8),
        field("session_id", I32).since(7),
        field("session_epoch", I32).since(7),
        field("topics", Structs(&[
            field("topic", Text).through(12),
            field("topic_id", UUID).since(13),
            field("partitions", Structs(&[
                field("partition", I32),
                field("current_leader_epoch", I32).since(9),
                field("fetch_offset", I64),
                field("last_fetched_epoch", I32).since(12),
                field("log_start_offset", I64).since(5),
                field("partition_max_bytes", I32),
            ])),
        ])),
        field("forgotten_topics_data", Structs(&[
            field("topic", Text).through(12),
            field("topic_id", UUID).since(13),
            field("partitions", Array(&I32)),
        ])).since(7),
        field("rack_id", Text).since(11),
    ];
    ListOffsets(ListOffsetsRequest), 1..=7, [
        field("replica_id", I32),
        field("isolation_level", I8).since(2),
        field("topics", Structs(&[
            field("name", Text),
            field("partitions", Structs(&[
                field("partition_index", I32),
                field("current_leader_epoch", I32).since(4),
                field("timestamp", I64),
            ])),
        ])),
    ];
    Metadata(MetadataRequest), 0..=12, [
        field("topics", Structs(&[field("topic_id", UUID).since(10), field("name", Text)])),
        field("allow_auto_topic_creation", BOOL).since(4),
        field("include_cluster_authorized_operations", BOOL).since(8).through(10),
        field("include_topic_authorized_operations", BOOL).since(8),
    ];
    OffsetCommit(OffsetCommitRequest), 2..=9, [
        field("group_id", Text),
        field("generation_id_or_member_epoch", I32),
        field("member_id", Text),
        field("group_instance_id", Text).since(7),
        field("retention_time_ms", I64).through(4),
        field("topics", Structs(&[
            field("name", Text),
            field("partitions", Structs(&[
                field("partition_index", I32),
                field("committed_offset", I64),
                field("committed_leader_epoch", I32).since(6),
                field("committed_metadata", Text),
            ])),
        ])),
    ];
    OffsetFetch(OffsetFetchRequest), 1..=9, [
        field("group_id", Text).through(7),
        field("topics", Structs(&[field("name", Text), field("partition_indexes", Array(&I32))])).through(7),
        field("groups", Structs(&[
            field("group_id", Text),
            field("member_id", Text).since(9),
            field("member_epoch", I32).since(9),
            field("topics", Structs(&[field("name", Text), field("partition_indexes", Array(&I32))])),
        ])).since(8),
        field("require_stable", BOOL).since(7),
    ];
    FindCoordinator(FindCoordinatorRequest), 0..=4, [
        field("key", Text).through(3),
        field("key_type", I8).since(1),
        field("coordinator_keys", Array(&Text)).since(4),
    ];
    JoinGroup(JoinGroupRequest), 0..=9, [
        field("group_id", Text),
        field("session_timeout_ms", I32),
        field("rebalance_timeout_ms", I32).since(1),
        field("member_id", Text),
        field("group_instance_id", Text).since(5),
        field("protocol_type", Text),
        field("protocols", Structs(&[field("name", Text), field("metadata", Binary)])),
        field("reason", Text).since(8),
    ];
    Heartbeat(HeartbeatRequest), 0..=4, [
        field("group_id", Text),
        field("generation_id", I32),
        field("member_id", Text),
        field("group_instance_id", Text).since(3),
    ];
    LeaveGroup(LeaveGroupRequest), 0..=5, [
        field("group_id", Text),
        field("member_id", Text).through(2),
        field("members", Structs(&[
            field("member_id", Text),
            field("group_instance_id", Text),
            field("reason", Text).since(5),
        ])).since(3),
    ];
    SyncGroup(SyncGroupRequest), 0..=5, [
        field("group_id", Text),
        field("generation_id", I32),
        field("member_id", Text),
        field("group_instance_id", Text).since(3),
        field("protocol_type", Text).since(5),
        field("protocol_name", Text).since(5),
        field("assignments", Structs(&[field("member_id", Text), field("assignment", Binary)])),
    ];
    DescribeGroups(DescribeGroupsRequest), 0..=5, [
        field("groups", Array(&Text)),
        field("include_authorized_operations", BOOL).since(3),
    ];
    ListGroups(ListGroupsRequest), 0..=5, [
        field("states_filter", Array(&Text)).since(4),
        field("types_filter", Array(&Text)).since(5),
    ];
    SaslHandshake(SaslHandshakeRequest), 0..=1, [field("mechanism", Text)];
    ApiVersions(ApiVersionsRequest), 0..=4, [
        field("client_software_name", Text).since(3),
        field("client_software_version", Text).since(3),
    ];
    CreateTopics(CreateTopicsRequest), 2..=7, [
        field("topics", Structs(&[
            field("name", Text),
            field("num_partitions", I32),
            field("replication_factor", I16),
            field("assignments", Structs(&[field("partition_index", I32), field("broker_ids", Array(&I32))])),
            field("configs", Structs(&[field("name", Text), field("value", Text)])),
        ])),
        field("timeout_ms", I32),
        field("validate_only", BOOL),
    ];
    DeleteTopics(DeleteTopicsRequest), 1..=6, [
        field("topics", Structs(&[field("name", Text), field("topic_id", UUID)])).since(6),
        field("topic_names", Array(&Text)).through(5),
        field("timeout_ms", I32),
    ];
    DeleteRecords(DeleteRecordsRequest), 0..=2, [
        field("topics", Structs(&[
            field("name", Text),
            field("partitions", Structs(&[field("partition_index", I32), field("offset", I64)])),
        ])),
        field("timeout_ms", I32),
    ];
    InitProducerId(InitProducerIdRequest), 0..=5, [
        field("transactional_id", Text),
        field("transaction_timeout_ms", I32),
        field("producer_id", I64).since(3),
        field("producer_epoch", I16).since(3),
    ];
    OffsetForLeaderEpoch(OffsetForLeaderEpochRequest), 2..=4, [
        field("replica_id", I32).since(3),
        field("topics", Structs(&[
            field("topic", Text),
            field("partitions", Structs(&[
                field("partition", I32),
                field("current_leader_epoch", I32),
                field("leader_epoch", I32),
            ])),
        ])),
    ];
    AddPartitionsToTxn(AddPartitionsToTxnRequest), 0..=3, [
        field("transactional_id", Text),
        field("producer_id", I64),
        field("producer_epoch", I16),
        field("topics", Structs(&TOPIC)),
    ];
    AddOffsetsToTxn(AddOffsetsToTxnRequest), 0..=4, [
        field("transactional_id", Text),
        field("producer_id", I64),
        field("producer_epoch", I16),
        field("group_id", Text),
    ];
    EndTxn(EndTxnRequest), 0..=5, [
        field("transactional_id", Text),
        field("producer_id", I64),
        field("producer_epoch", I16),
        field("committed", BOOL),
    ];
    WriteTxnMarkers(WriteTxnMarkersRequest), 1..=1, [
        field("markers", Structs(&[
            field("producer_id", I64),
            field("producer_epoch", I16),
            field("transaction_result", BOOL),
            field("topics", Structs(&TOPIC)),
            field("coordinator_epoch", I32),
        ])),
    ];
    TxnOffsetCommit(TxnOffsetCommitRequest), 0..=5, [
        field("transactional_id", Text),
        field("group_id", Text),
        field("producer_id", I64),
        field("producer_epoch", I16),
        field("generation_id_or_member_epoch", I32).since(3),
        field("member_id", Text).since(3),
        field("group_instance_id", Text).since(3),
        field("topics", Structs(&[
            field("name", Text),
            field("partitions", Structs(&[
                field("partition_index", I32),
                field("committed_offset", I64),
                field("committed_leader_epoch", I32).since(2),
                field("committed_metadata", Text),
            ])),
        ])),
    ];
    DescribeAcls(DescribeAclsRequest), 1..=3, ACL;
    CreateAcls(CreateAclsRequest), 1..=3, [field("creations", Structs(&ACL))];
    DeleteAcls(DeleteAclsRequest), 1..=3, [field("filters", Structs(&ACL))];
    DescribeConfigs(DescribeConfigsRequest), 1..=4, [
        field("resources", Structs(&[
            field("resource_type", I8),
            field("resource_name", Text),
            field("configuration_keys", Array(&Text)),
        ])),
        field("include_synonyms", BOOL),
        field("include_documentation", BOOL).since(3),
    ];
    AlterConfigs(AlterConfigsRequest), 0..=2, [
        field("resources", Structs(&[
            field("resource_type", I8),
            field("resource_name", Text),
            field("configs", Structs(&[field("name", Text), field("value", Text)])),
        ])),
        field("validate_only", BOOL),
    ];
    DescribeLogDirs(DescribeLogDirsRequest), 1..=4, [
        field("topics", Structs(&[field("topic", Text), field("partitions", Array(&I32))])),
    ];
    SaslAuthenticate(SaslAuthenticateRequest), 0..=2, [field("auth_bytes", Binary)];
    CreatePartitions(CreatePartitionsRequest), 0..=3, [
        field("topics", Structs(&[
            field("name", Text),
            field("count", I32),
            field("assignments", Structs(&[field("broker_ids", Array(&I32))])),
        ])),
        field("timeout_ms", I32),
        field("validate_only", BOOL),
    ];
    DeleteGroups(DeleteGroupsRequest), 0..=2, [field("groups_names", Array(&Text))];
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest), 0..=1, [
        field("resources", Structs(&[
            field("resource_type", I8),
            field("resource_name", Text),
            field("configs", Structs(&[
                field("name", Text),
                field("config_operation", I8),
                field("value", Text),
            ])),
        ])),
        field("validate_only", BOOL),
    ];
    ListPartitionReassignments(ListPartitionReassignmentsRequest), 0..=0, [
        field("timeout_ms", I32),
        field("topics", Structs(&[field("name", Text), field("partition_indexes", Array(&I32))])),
    ];
    OffsetDelete(OffsetDeleteRequest), 0..=0, [
        field("group_id", Text),
        field("topics", Structs(&[
            field("name", Text),
            field("partitions", Structs(&[field("partition_index", I32)])),
        ])),
    ];
    DescribeCluster(DescribeClusterRequest), 0..=1, [
        field("include_cluster_authorized_operations", BOOL),
        field("endpoint_type", I8).since(1),
    ];
    DescribeProducers(DescribeProducersRequest), 0..=0, [field("topics", Structs(&TOPIC))];
    DescribeTransactions(DescribeTransactionsRequest), 0..=0, [field("transactional_ids", Array(&Text))];
    ListTransactions(ListTransactionsRequest), 0..=1, [
        field("state_filters", Array(&Text)),
        field("producer_id_filters", Array(&I64)),
        field("duration_filter", I64).since(1),
    ];
    ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest), 0..=1, [
        field("group_id", Text),
        field("member_id", Text),
        field("member_epoch", I32),
        field("instance_id", Text),
        field("rack_id", Text),
        field("rebalance_timeout_ms", I32),
        field("subscribed_topic_names", Array(&Text)),
        field("subscribed_topic_regex", Text).since(1),
        field("server_assignor", Text),
        field("topic_partitions", Structs(&[field("topic_id", UUID), field("partitions", Array(&I32))])),
    ];
    ConsumerGroupDescribe(ConsumerGroupDescribeRequest), 0..=1, [
        field("group_ids", Array(&Text)),
        field("include_authorized_operations", BOOL),
    ];
}
