//! The Kafka clients: for each partition an idempotent producer, and a consumer whose only state is its group's offset.

mod connection;

use anyhow::Result;
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    FetchRequest, GroupId, OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, TopicName,
};
use kafka_protocol::records::{Record, RecordBatchDecoder};
use levee_tests::kafka::{self, check};
use levee_tests::sites::Side;

use self::connection::Connection;
use super::Load;
use super::writer::{ID_HEADER, Writer, payload};
use crate::POLL_INTERVAL;
use crate::application::{TOPIC, TOPIC_SUBJECT};
use crate::history::{Conflict, Name};
use crate::route::Route;

const GROUP: &str = "analytics";

fn topic() -> TopicName {
    TopicName(TOPIC.stream.into())
}

/// Makes the server create its stream of groups.
pub(crate) async fn find_coordinator(route: &Route) -> Result<()> {
    route
        .retry("finding the Kafka coordinator", async |side| Connection::to_coordinator(route, side).await)
        .await
        .map(drop)
}

struct Producer {
    id: i64,
    sequence: i32,
}

impl Producer {
    fn new() -> Self {
        Self { id: rand::random_range(1..i64::MAX), sequence: 0 }
    }

    fn request(&self, partition: i32, id: &str) -> Result<ProduceRequest> {
        let key = Some(Bytes::from(id.to_owned()));
        let record = Record {
            producer_id: self.id,
            sequence: self.sequence,
            headers: [(ID_HEADER.into(), key.clone())].into(),
            key,
            ..kafka::record(payload(id))
        };
        kafka::produce_request(topic(), partition, &record)
    }
}

pub(super) async fn produce(mut writer: Writer<'_>, partition: i32) -> Result<()> {
    let (load, route, stream) = (writer.load, &writer.load.route, writer.stream);
    let (mut producer, mut earlier) = (Producer::new(), route.moment(route.active()));
    let mut open: Option<(Side, Connection)> = None;
    loop {
        writer.pace().await?;
        if !route.balancer().has_kafka {
            continue;
        }
        let id = writer.next_id();
        writer.record_write(&id, TOPIC_SUBJECT, payload(&id));
        let attempt = async |side| {
            let mut leader = match open.take().filter(|(site, _)| *site == side) {
                Some((_, open)) => open,
                None => Connection::to_leader(route, side, partition).await?,
            };
            let response = leader.call(8, producer.request(partition, &id)?).await?;
            let response = &response.responses[0].partition_responses[0];
            let outcome = check(response.error_code);
            open = outcome.is_ok().then_some((side, leader));
            if outcome == Err(ResponseError::OutOfOrderSequenceNumber) {
                return Ok(None);
            }
            outcome?;
            Ok(Some(u64::try_from(response.base_offset)? + 1))
        };
        let (later, seq) = route.retry(&format!("producing {id}"), attempt).await?;
        if seq.is_some() {
            writer.record_ack(&id, later, seq);
            (producer.sequence, earlier) = (producer.sequence + 1, later);
        } else {
            // The write's outcome stays unknown: under a new producer id, a retry could store it twice.
            let what = format!("the record before {id} is missing");
            load.history().conflicts.push(Conflict { stream, what, earlier, later });
            producer = Producer::new();
        }
    }
}

pub(super) async fn consume(load: &Load, stream: Name, partition: i32) -> Result<()> {
    let (route, mut open) = (&load.route, None::<Consumer>);
    while !route.balancer().has_kafka {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        let attempt = async |side| {
            let mut consumer = match open.take().filter(|open| open.side == side) {
                Some(open) => open,
                None => Consumer {
                    side,
                    partition,
                    coordinator: Connection::to_coordinator(route, side).await?,
                    leader: Connection::to_leader(route, side, partition).await?,
                },
            };
            for record in consumer.fetch().await? {
                let id = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
                let seq = u64::try_from(record.offset)? + 1;
                load.record_delivery(
                    side,
                    stream,
                    &id,
                    Some(seq),
                    record.value.as_deref().unwrap_or_default(),
                );
                consumer.commit(&record).await?;
                load.record_confirmation(side, &id);
            }
            open = Some(consumer);
            Ok(())
        };
        route.retry(&format!("consuming {stream}"), attempt).await?;
    }
}

struct Consumer {
    side: Side,
    partition: i32,
    coordinator: Connection,
    leader: Connection,
}

impl Consumer {
    /// The records at the group's offset.
    async fn fetch(&mut self) -> Result<Vec<Record>> {
        let asked = OffsetFetchRequestTopic::default()
            .with_name(topic())
            .with_partition_indexes(vec![self.partition]);
        let request =
            OffsetFetchRequest::default().with_group_id(GroupId(GROUP.into())).with_topics(Some(vec![asked]));
        let response = self.coordinator.call(5, request).await?;
        check(response.error_code)?;
        let committed = &response.topics[0].partitions[0];
        check(committed.error_code)?;

        let asked = FetchPartition::default().with_partition(self.partition).with_partition_max_bytes(4096);
        let asked = vec![asked.with_fetch_offset(committed.committed_offset.max(0))];
        let asked = vec![FetchTopic::default().with_topic(topic()).with_partitions(asked)];
        let request = FetchRequest::default().with_max_wait_ms(1000).with_min_bytes(1).with_topics(asked);
        let fetched = self.leader.call(11, request).await?.responses.remove(0).partitions.remove(0);
        check(fetched.error_code)?;
        let batches = RecordBatchDecoder::decode_all(&mut fetched.records.unwrap_or_default())?;
        Ok(batches.into_iter().flat_map(|batch| batch.records).collect())
    }

    async fn commit(&mut self, record: &Record) -> Result<()> {
        let commit = OffsetCommitRequestPartition::default()
            .with_partition_index(self.partition)
            .with_committed_offset(record.offset + 1)
            .with_committed_leader_epoch(record.partition_leader_epoch);
        let commits =
            vec![OffsetCommitRequestTopic::default().with_name(topic()).with_partitions(vec![commit])];
        let request =
            OffsetCommitRequest::default().with_group_id(GroupId(GROUP.into())).with_topics(commits);
        Ok(check(self.coordinator.call(7, request).await?.topics[0].partitions[0].error_code)?)
    }
}
