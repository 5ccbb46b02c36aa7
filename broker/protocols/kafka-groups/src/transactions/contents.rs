//! Adds partitions and offsets to a transaction, which begins with the first of them.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::txn_offset_commit_request::TxnOffsetCommitRequestPartition;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use levee_protocol::transaction::TransactionId;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::Transactions;
use super::lifecycle::code;
use super::record::{AddedPartition, Producer, State, TransactionRecord};
use crate::context::Context;
use crate::group::Group;
use crate::limits::{NAME_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTIONS_MEMORY_BYTES_MAX};
use crate::messages::require;
use crate::records::OffsetRecord;
use crate::registry::Registry;
use crate::{Caller, Response, Topics, offsets};

/// From this version on, TxnOffsetCommit needs no AddOffsetsToTxn before it (KIP-890).
const COMMIT_BEGINS_SINCE: i16 = 5;
/// The tag and the length of a stored element.
const FRAMING_BYTES: usize = 3;

/// Asks in which transaction a partition is to store a producer's batches. Field names travel between servers.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Enlist {
    /// The transactional id.
    pub name: String,
    /// The producer id of the batch.
    pub producer: u64,
    /// Its epoch.
    pub epoch: u32,
    /// The partition's topic.
    pub topic: String,
    /// Its index.
    pub partition: i32,
    /// Whether to add the partition (KIP-890). Otherwise the producer must have done that.
    pub adds: bool,
}

impl Transactions {
    pub(crate) fn enlist(
        &mut self,
        cx: &Context,
        caller: &Caller,
        request: &Enlist,
        topics: &dyn Topics,
    ) -> Result<TransactionId, ResponseError> {
        let Enlist { name, topic, partition, .. } = request;
        let producer = Producer { id: request.producer.cast_signed(), epoch: request.epoch.cast_signed() };
        let record = self.writable(cx, caller, name, producer)?;
        if record.find_partition(topic, *partition).is_err() {
            require(request.adds, ResponseError::InvalidTxnState)?;
            self.add(cx, name, vec![partition_to_add(caller, topics, topic, *partition)?])?;
        }
        Ok(self.records[name].id)
    }

    /// Adds all partitions or none.
    pub(crate) fn add_partitions(
        &mut self,
        cx: &Context,
        caller: &Caller,
        request: &AddPartitionsToTxnRequest,
        topics: &dyn Topics,
    ) -> Result<Response, ResponseError> {
        let name = request.v3_and_below_transactional_id.as_str();
        let producer = Producer::of(request.v3_and_below_producer_id.0, request.v3_and_below_producer_epoch);
        self.writable(cx, caller, name, producer)?;
        let find = |topic: &str, partition| partition_to_add(caller, topics, topic, partition);
        let asked = request.v3_and_below_topics.iter();
        let found =
            asked.flat_map(|topic| topic.partitions.iter().map(|partition| find(&topic.name, *partition)));
        let Ok(found) = found.collect::<Result<Vec<_>, _>>() else {
            return Ok(partitions_response(request, caller.version, |topic, partition| {
                find(topic, partition).and(Err(ResponseError::OperationNotAttempted))
            }));
        };
        self.add(cx, name, found)?;
        Ok(partitions_response(request, caller.version, |_, _| Ok(())))
    }

    /// Offsets are stored with the transaction, so this only begins it.
    pub(crate) fn add_offsets(
        &mut self,
        cx: &Context,
        caller: &Caller,
        request: &AddOffsetsToTxnRequest,
    ) -> Result<Response, ResponseError> {
        let name = request.transactional_id.as_str();
        self.writable(cx, caller, name, Producer::of(request.producer_id.0, request.producer_epoch))?;
        caller.check_group(&request.group_id)?;
        self.add(cx, name, Vec::new())?;
        Ok(Response::AddOffsetsToTxn(AddOffsetsToTxnResponse::default()))
    }

    pub(crate) fn commit_offsets(
        &mut self,
        registry: &mut Registry,
        caller: &Caller,
        request: &TxnOffsetCommitRequest,
        topics: &dyn Topics,
    ) -> Result<Response, ResponseError> {
        let (name, group_id) = (request.transactional_id.as_str(), request.group_id.as_str());
        let producer = Producer::of(request.producer_id.0, request.producer_epoch);
        let record = self.writable(&registry.cx, caller, name, producer)?;
        caller.check_group(group_id)?;
        let may_begin = caller.version >= COMMIT_BEGINS_SINCE;
        require(record.state() == State::Ongoing || may_begin, ResponseError::InvalidTxnState)?;
        require(registry.has_capacity_for(group_id), ResponseError::InvalidCommitOffsetSize)?;
        registry.update(group_id, |group, cx| check_member(group, cx, request))?;

        let (group, cx) = (registry.get(group_id), &registry.cx);
        let (mut room, mut accepted) = (self.room(record), BTreeMap::new());
        let response = offsets_response(request, |topic, commit| {
            let partition = commit.partition_index;
            let commit = OffsetCommitRequestPartition::default()
                .with_partition_index(partition)
                .with_committed_offset(commit.committed_offset)
                .with_committed_leader_epoch(commit.committed_leader_epoch)
                .with_committed_metadata(commit.committed_metadata.clone());
            let offset = offsets::checked(group, cx, caller, topics, topic, &commit)?;
            let mut pending =
                OffsetRecord { group: group_id.to_owned(), topic: topic.to_owned(), partition, offset };
            self.order_last(&mut pending);
            let replaced = record.offsets.binary_search_by_key(&pending.key(), OffsetRecord::key);
            let freed = replaced.map_or(0, |at| stored_bytes(&record.offsets[at]));
            let growth = stored_bytes(&pending).saturating_sub(freed);
            room = room.checked_sub(growth).ok_or(ResponseError::InvalidCommitOffsetSize)?;
            accepted.insert((topic.to_owned(), partition), pending);
            Ok(())
        });
        self.update(cx, name, |record| {
            record.begin(cx);
            // The sort is stable, so of two offsets for a partition the new one remains.
            record.offsets.splice(..0, accepted.into_values());
            record.offsets.sort_by(|a, b| a.key().cmp(&b.key()));
            record.offsets.dedup_by(|a, b| a.key() == b.key());
        });
        Ok(response)
    }

    /// The record of a producer that may add to a transaction.
    fn writable(
        &self,
        cx: &Context,
        caller: &Caller,
        name: &str,
        producer: Producer,
    ) -> Result<&TransactionRecord, ResponseError> {
        caller.check_transaction(name)?;
        let record = self.find(name)?;
        record.check(cx, producer)?;
        require(!record.state().is_ending(), ResponseError::ConcurrentTransactions)?;
        Ok(record)
    }

    fn add(
        &mut self,
        cx: &Context,
        name: &str,
        mut partitions: Vec<AddedPartition>,
    ) -> Result<(), ResponseError> {
        let record = self.find(name)?;
        partitions.retain(|new| record.find_partition(&new.topic, new.partition).is_err());
        if partitions.is_empty() && record.state() == State::Ongoing {
            return Ok(());
        }
        require(
            partitions.iter().map(stored_bytes).sum::<usize>() <= self.room(record),
            ResponseError::PolicyViolation,
        )?;
        self.update(cx, name, |record| {
            record.begin(cx);
            record.partitions.append(&mut partitions);
            record.partitions.sort_by(|a, b| a.key().cmp(&b.key()));
            record.partitions.dedup();
        });
        Ok(())
    }

    /// The stored bytes by which a transaction may grow.
    fn room(&self, record: &TransactionRecord) -> usize {
        let of_account = TRANSACTIONS_MEMORY_BYTES_MAX.saturating_sub(self.memory_bytes);
        TRANSACTION_BYTES_MAX.saturating_sub(record.encoded_len()).min(of_account)
    }
}

fn stored_bytes(element: &impl Message) -> usize {
    FRAMING_BYTES + element.encoded_len()
}

fn partition_to_add(
    caller: &Caller,
    topics: &dyn Topics,
    topic: &str,
    partition: i32,
) -> Result<AddedPartition, ResponseError> {
    require(topic.len() <= NAME_BYTES_MAX, ResponseError::InvalidRequest)?;
    require(caller.access.may_write_topic(topic), ResponseError::TopicAuthorizationFailed)?;
    let may_exist = topics
        .get(topic)
        .map_or_else(|| !topics.is_known(topic), |found| (0..found.partitions).contains(&partition));
    require(may_exist, ResponseError::UnknownTopicOrPartition)?;
    // A standby would refuse the transaction's end too, so the transaction would never be complete.
    let log = topics.log(topic, partition).filter(|log| log.standby_end.is_none());
    let last_loss = log.ok_or(ResponseError::CoordinatorLoadInProgress)?.lineage.last_loss();
    Ok(AddedPartition { topic: topic.to_owned(), partition, last_loss })
}

/// Fences a consumer that has lost its partitions (KIP-447). Older producers, and consumers that assign their own partitions, name
/// no member.
fn check_member(
    group: &mut Group,
    cx: &Context,
    request: &TxnOffsetCommitRequest,
) -> Result<(), ResponseError> {
    let (member, generation) = (request.member_id.as_str(), request.generation_id_or_member_epoch);
    if member.is_empty() && generation < 0 {
        Ok(())
    } else if group.is_consumer {
        group.consumer.check_member(member, generation).map_err(|error| match error {
            ResponseError::StaleMemberEpoch => ResponseError::IllegalGeneration,
            error => error,
        })
    } else {
        group.classic.keep_alive(cx, member, request.group_instance_id.as_deref(), generation)
    }
}

pub(crate) fn partitions_response(
    request: &AddPartitionsToTxnRequest,
    version: i16,
    result: impl Fn(&str, i32) -> Result<(), ResponseError>,
) -> Response {
    let topics = request.v3_and_below_topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let error = result(&topic.name, *partition).err();
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*partition)
                .with_partition_error_code(error.map_or(0, |error| code(error, version >= 2)))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name.clone())
            .with_results_by_partition(partitions.collect())
    });
    let response = AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect());
    Response::AddPartitionsToTxn(response)
}

pub(crate) fn offsets_response(
    request: &TxnOffsetCommitRequest,
    mut commit: impl FnMut(&str, &TxnOffsetCommitRequestPartition) -> Result<(), ResponseError>,
) -> Response {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            // Clients expect these codes from a group coordinator.
            let code = match commit(&topic.name, partition) {
                Ok(()) => 0,
                Err(ResponseError::ConcurrentTransactions) => ResponseError::CoordinatorLoadInProgress.code(),
                Err(error) => code(error, false),
            };
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(code)
        });
        TxnOffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    Response::TxnOffsetCommit(TxnOffsetCommitResponse::default().with_topics(topics.collect()))
}
