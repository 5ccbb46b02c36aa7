//! The producers of a partition, for `kafka-transactions.sh`: DescribeProducers, and WriteTxnMarkers to abort a transaction.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_protocol::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use levee_kafka_groups::Resolve;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::time::Timestamp;
use levee_protocol::transaction::{OpenTransaction, Verdict};
use levee_replica::log::Log;

use crate::error::{Code, Refusal};
use crate::groups::transactions;
use crate::topics::{offset, stream_name};
use crate::user::User;

/// In one response. Further partitions get an error.
const PRODUCERS_MAX: usize = 500_000;

pub(super) fn describe(user: &User, request: DescribeProducersRequest) -> DescribeProducersResponse {
    let mut described = 0;
    let topics = request.topics.into_iter().map(|topic| {
        let indexes: BTreeSet<i32> = topic.partition_indexes.into_iter().collect();
        let partitions = indexes.into_iter().map(|index| {
            let found = if described < PRODUCERS_MAX {
                user.readable(&topic.name, index, -1).map(|readable| producers(&readable.log))
            } else {
                Err(Refusal::new(
                    Code::MessageTooLarge,
                    "too many producers; ask for fewer partitions at a time",
                ))
            };
            let (code, message) = Refusal::fields(&found);
            let producers = found.unwrap_or_default();
            described += producers.len();
            PartitionResponse::default()
                .with_partition_index(index)
                .with_error_code(code)
                .with_error_message(message)
                .with_active_producers(producers)
        });
        TopicResponse::default().with_partitions(partitions.collect()).with_name(topic.name)
    });
    DescribeProducersResponse::default().with_topics(topics.collect())
}

fn producers(log: &Log) -> Vec<ProducerState> {
    let state = |id: u64, last_sequence, used_at: Timestamp| {
        ProducerState::default()
            .with_producer_id(id.cast_signed().into())
            .with_last_sequence(last_sequence)
            .with_last_timestamp(used_at.millis())
    };
    let known = log.producers().into_iter().map(|producer| {
        let state = state(producer.id, producer.last_sequence.cast_signed(), producer.used_at);
        (producer.id, state.with_producer_epoch(producer.epoch.cast_signed()))
    });
    let mut all: BTreeMap<u64, ProducerState> = known.collect();
    // Of several transactions, a producer shows the oldest.
    for open in log.open_transactions().iter().rev().filter(|open| !open.is_aborted) {
        let id = open.id.producer;
        let producer = all.entry(id).or_insert_with(|| state(id, -1, Timestamp(open.opened_at)));
        producer.producer_epoch = open.id.epoch.cast_signed();
        producer.current_txn_start_offset = offset(open.first_seq());
    }
    all.into_values().collect()
}

pub(super) async fn write_markers(user: &User, request: WriteTxnMarkersRequest) -> WriteTxnMarkersResponse {
    let mut response = WriteTxnMarkersResponse::default();
    for marker in &request.markers {
        let mut result = WritableTxnMarkerResult::default().with_producer_id(marker.producer_id);
        for topic in &marker.topics {
            let mut partitions = Vec::new();
            for index in &topic.partition_indexes {
                let aborted = abort(user, marker, &topic.name, *index).await;
                partitions.push(
                    WritableTxnMarkerPartitionResult::default()
                        .with_partition_index(*index)
                        .with_error_code(Refusal::fields(&aborted).0),
                );
            }
            let topic = WritableTxnMarkerTopicResult::default().with_name(topic.name.clone());
            result.topics.push(topic.with_partitions(partitions));
        }
        response.markers.push(result);
    }
    response
}

/// The coordinator aborts the whole transaction. An abort in one partition would let the producer commit the rest.
async fn abort(user: &User, marker: &WritableTxnMarker, topic: &str, partition: i32) -> Result<(), Refusal> {
    let stream = stream_name(topic)?;
    user.require(Endpoint::StreamPurge, &[&stream])?;
    if marker.transaction_result {
        return Err(Code::InvalidRequest.into());
    }
    let log = user.log(&stream, partition)?;
    if !log.confirm().await {
        return Err(Code::NotLeaderOrFollower.into());
    }
    let is_meant =
        |open: &OpenTransaction| open.id.producer.cast_signed() == marker.producer_id.0 && !open.is_aborted;
    let Some(OpenTransaction { id, name, .. }) = log.open_transactions().into_iter().find(is_meant) else {
        return Ok(());
    };
    if id.epoch.cast_signed() != i32::from(marker.producer_epoch) {
        return Err(Code::InvalidProducerEpoch.into());
    }
    let verdict =
        transactions::resolve(&user.server, &user.account.name, Resolve { name, id, aborts: true }).await?;
    if verdict == Some(Verdict::Abort) {
        let ended =
            log.end_transaction(id, Verdict::Abort).await.map_err(|error| Refusal::of_append(&error))?;
        if ended.verdict == Verdict::Abort {
            return Ok(());
        }
    }
    Err(Code::InvalidTxnState.into())
}
