//! The bounds of a partition: ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use futures::stream::{self, StreamExt as _};
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::list_offsets_request::ListOffsetsPartition;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::OffsetForLeaderPartition;
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, ListOffsetsRequest, ListOffsetsResponse,
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::Role;
use levee_protocol::api::{PurgeRequest, call};
use levee_protocol::ids::Seq;
use levee_replica::log::{Log, Position};
use tokio::time::Instant;

use crate::error::{Code, Refusal};
use crate::topic_config::items;
use crate::topics::{Isolation, Readable, end_of_epoch, leader_epoch, offset, seq, stream_name};
use crate::user::User;

/// The special times of ListOffsets. The first also means the end in DeleteRecords.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const HIGHEST_TIME: i64 = -3;
/// Each partition may need a round trip to a quorum.
const CONCURRENT_PARTITIONS: usize = 32;

/// A position that includes every acknowledged record.
async fn confirmed(log: &Log) -> Result<Position, Refusal> {
    Ok(log.confirm().await.then(|| log.position()).flatten().ok_or(Code::NotLeaderOrFollower)?)
}

pub(super) async fn list(user: &User, version: i16, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut response = ListOffsetsResponse::default();
    let isolation = Isolation::of(request.isolation_level);
    for topic in request.topics {
        let name = &topic.name;
        let partitions = stream::iter(topic.partitions).map(|asked| async move {
            let none = ListOffsetsPartitionResponse::default().with_partition_index(asked.partition_index);
            match find(user, name, &asked, isolation).await {
                Ok(Some((seq, time, epoch))) => none
                    .with_offset(offset(seq))
                    .with_timestamp(time)
                    .with_leader_epoch(if version < 4 { -1 } else { epoch }),
                Ok(None) => none,
                Err(refusal) => none.with_error_code(refusal.code.code()),
            }
        });
        let partitions = partitions.buffered(CONCURRENT_PARTITIONS).collect().await;
        response
            .topics
            .push(ListOffsetsTopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    response
}

/// The sequence, the record's time, and the leader epoch.
async fn find(
    user: &User,
    topic: &str,
    asked: &ListOffsetsPartition,
    isolation: Isolation,
) -> Result<Option<(Seq, i64, i32)>, Refusal> {
    let Readable { log, position } =
        user.readable(topic, asked.partition_index, asked.current_leader_epoch)?;
    let position = if asked.timestamp == EARLIEST { position } else { confirmed(&log).await? };
    let found = match asked.timestamp {
        EARLIEST => Some((log.start().reported, -1)),
        // The start may have passed the first records of an open transaction.
        LATEST => Some((isolation.last(&position).next().max(log.start().reported), -1)),
        time @ (HIGHEST_TIME | 0..) => {
            let found =
                log.find_time((time >= 0).then_some(time)).await.map_err(|_| Code::KafkaStorageError)?;
            found.filter(|(seq, _)| *seq <= isolation.last(&position))
        }
        _ => return Err(Code::UnsupportedVersion.into()),
    };
    Ok(found.map(|(seq, time)| (seq, time, leader_epoch(position.lineage.epoch_of(seq.0)))))
}

pub(super) async fn for_leader_epoch(
    user: &User,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut response = OffsetForLeaderEpochResponse::default();
    for topic in request.topics {
        let name = &topic.topic;
        let partitions = stream::iter(topic.partitions).map(|asked| async move {
            let unknown = EpochEndOffset::default().with_partition(asked.partition);
            match epoch_end(user, name, &asked).await {
                Ok(Some(end)) => unknown.with_leader_epoch(asked.leader_epoch).with_end_offset(end),
                Ok(None) => unknown,
                Err(refusal) => unknown.with_error_code(refusal.code.code()),
            }
        });
        let partitions = partitions.buffered(CONCURRENT_PARTITIONS).collect().await;
        response
            .topics
            .push(OffsetForLeaderTopicResult::default().with_topic(topic.topic).with_partitions(partitions));
    }
    response
}

async fn epoch_end(
    user: &User,
    topic: &str,
    asked: &OffsetForLeaderPartition,
) -> Result<Option<i64>, Refusal> {
    let Readable { log, .. } = user.readable(topic, asked.partition, asked.current_leader_epoch)?;
    let Position { lineage, skipped_to, role, .. } = confirmed(&log).await?;
    match leader_epoch(lineage.epoch()) {
        current if asked.leader_epoch == current => Ok(Some(offset(skipped_to.next()))),
        // It has yet to learn of that epoch, and a consumer would reset its position.
        current if asked.leader_epoch > current && role == Role::Standby => {
            Err(Code::UnknownLeaderEpoch.into())
        }
        _ => Ok(end_of_epoch(&lineage, asked.leader_epoch)),
    }
}

pub(super) async fn delete_records(user: &User, request: DeleteRecordsRequest) -> DeleteRecordsResponse {
    let (mut response, deadline) =
        (DeleteRecordsResponse::default(), super::admin::deadline(request.timeout_ms));
    for topic in request.topics {
        let name = &topic.name;
        let partitions = stream::iter(topic.partitions).map(|asked| async move {
            let start = delete_below(user, name, asked.partition_index, asked.offset, deadline).await;
            DeleteRecordsPartitionResult::default()
                .with_partition_index(asked.partition_index)
                .with_error_code(Refusal::fields(&start).0)
                .with_low_watermark(start.map_or(-1, offset))
        });
        let partitions = partitions.buffered(CONCURRENT_PARTITIONS).collect().await;
        response
            .topics
            .push(DeleteRecordsTopicResult::default().with_name(topic.name).with_partitions(partitions));
    }
    response
}

/// Returns the new start of the log.
async fn delete_below(
    user: &User,
    topic: &str,
    partition: i32,
    below: i64,
    deadline: Option<Instant>,
) -> Result<Seq, Refusal> {
    let stream = stream_name(topic)?;
    user.require(Endpoint::StreamPurge, &[&stream])?;
    let log = user.log(&stream, partition)?;
    let Position { last, skipped_to, .. } = confirmed(&log).await?;
    let (start, stream) = (log.start(), log.stream());
    if stream.config.topic_config("cleanup.policy").is_some_and(|policy| items(policy).eq(["compact"])) {
        return Err(Code::PolicyViolation.into());
    }
    let below = if below == LATEST {
        last.next()
    } else {
        seq(below).filter(|below| *below <= skipped_to.next()).ok_or(Code::OffsetOutOfRange)?
    };
    if below > start.lowest {
        let request = PurgeRequest { seq: below.0, ..PurgeRequest::default() };
        let purge = call::stream_purge(&stream.config.name, &request);
        match user.call(&purge).await.map(drop) {
            // A sweep is under way. A repeated purge ends when that does.
            Err(refusal) if refusal.code == Code::RequestTimedOut && log.start().lowest > start.lowest => {
                user.call_until(&purge, deadline).await?;
            }
            outcome => outcome?,
        }
    }
    // It stays below the records of an open transaction.
    Ok(log.start().reported)
}
