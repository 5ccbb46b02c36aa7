//! Single requests to the Kafka port, without a client library.

use anyhow::Result;
use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    FindCoordinatorRequest, GroupId, OffsetCommitRequest, ProduceRequest, RequestHeader, ResponseHeader,
    TopicName,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::ports::Port;
use crate::wait::{PATIENCE, wait_until};

/// Sends a request and reads its response.
///
/// # Errors
/// When the connection fails, or the response does not decode.
pub async fn call<R: Request>(socket: &mut TcpStream, version: i16, request: &R) -> Result<R::Response> {
    let (mut body, mut frame) = (Vec::new(), Vec::new());
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.encode(&mut body, R::header_version(version))?;
    request.encode(&mut body, version)?;
    frame.put_u32(body.len().try_into()?);
    frame.extend(body);
    socket.write_all(&frame).await?;
    let mut response = vec![0; socket.read_u32().await?.try_into()?];
    socket.read_exact(&mut response).await?;
    let mut response = Bytes::from(response);
    ResponseHeader::decode(&mut response, R::Response::header_version(version))?;
    R::Response::decode(&mut response, version)
}

/// Checks the error code of a response.
///
/// # Errors
/// Unless it is 0.
pub fn check(code: i16) -> Result<(), ResponseError> {
    ResponseError::try_from_code(code).map_or(Ok(()), Err)
}

/// A record without a producer, a key or headers.
#[must_use]
pub fn record(value: Bytes) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: -1,
        producer_epoch: 0,
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: 0,
        timestamp: 1,
        headers: [].into(),
        key: None,
        value: Some(value),
    }
}

/// The request that stores one record.
///
/// # Errors
/// When the record does not encode.
pub fn produce_request(topic: TopicName, partition: i32, record: &Record) -> Result<ProduceRequest> {
    let (mut batch, options) =
        (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut batch, [record], &options)?;
    let data = PartitionProduceData::default().with_index(partition).with_records(Some(batch.freeze()));
    let data = TopicProduceData::default().with_name(topic).with_partition_data(vec![data]);
    Ok(ProduceRequest::default().with_acks(-1).with_topic_data(vec![data]))
}

/// Creates the group G, on whichever of these servers coordinates it.
///
/// # Errors
/// When none takes the commit.
pub async fn commit_offset(ports: &[Port], topic: &'static str) -> Result<()> {
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(topic.into()))
        .with_partitions(vec![OffsetCommitRequestPartition::default()]);
    let commit = OffsetCommitRequest::default().with_group_id(GroupId("G".into())).with_topics(vec![topic]);
    wait_until("the offset is committed", PATIENCE, async || {
        let mut codes = Vec::new();
        for port in ports {
            let mut socket = TcpStream::connect(("127.0.0.1", port.number())).await?;
            call(&mut socket, 2, &FindCoordinatorRequest::default().with_key("G".into())).await?;
            codes.push(call(&mut socket, 7, &commit).await?.topics[0].partitions[0].error_code);
        }
        anyhow::ensure!(codes.contains(&0), "error codes {codes:?}");
        Ok(Some(()))
    })
    .await
}
