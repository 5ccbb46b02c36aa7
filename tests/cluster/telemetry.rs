//! JSON logs, and OpenTelemetry spans as an OTLP collector receives them.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::{self, stream};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiKey, ProduceRequest, ProduceResponse, RequestHeader, ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable as _, Encodable as _};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use levee_tests::client::take_within;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value as Attribute;
use opentelemetry_proto::tonic::trace::v1::Span;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::transport::server::TcpIncoming;

const TRACE: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
const CLIENT_SPAN: u64 = 0x00f0_67aa_0ba9_02b7;

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        let scopes =
            request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().await.extend(scopes.flat_map(|scope| scope.spans));
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Runs `test` while the collector listens.
    async fn serve(&self, port: &Port, test: impl Future<Output = Result<()>>) -> Result<()> {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], port.number()).into())?;
        let service = TraceServiceServer::new(self.clone());
        tokio::select! {
            ended = tonic::transport::Server::builder().serve_with_incoming(service, incoming) => {
                anyhow::bail!("the collector ended: {ended:?}")
            }
            result = test => result,
        }
    }

    /// Waits for `count` spans with this name.
    async fn spans(&self, name: &str, count: usize) -> Result<Vec<Span>> {
        wait_until(name, PATIENCE, async || {
            let spans: Vec<_> =
                self.0.lock().await.iter().filter(|span| span.name == name).cloned().collect();
            Ok((spans.len() >= count).then_some(spans))
        })
        .await
    }
}

fn attribute(span: &Span, key: &str) -> Option<Attribute> {
    span.attributes.iter().find(|attribute| attribute.key == key)?.value.clone()?.value
}

async fn start(
    nodes: usize,
    port: &Port,
    ratio: u8,
    levee: &str,
) -> Result<(Cluster, jetstream::Context, stream::Stream)> {
    let endpoint = format!("http://127.0.0.1:{}", port.number());
    let extra =
        format!("levee {{ opentelemetry {{ endpoint: {endpoint:?}, sample_ratio: {ratio} }}\n{levee}\n}}");
    let cluster = Cluster::with(Setup { nodes, extra, ..Setup::default() }).await?;
    let context = jetstream::new(cluster.client(0).await?);
    let config = stream::Config {
        name: "S".into(),
        subjects: vec!["s".into()],
        num_replicas: nodes,
        ..Default::default()
    };
    let stream = context.create_stream(config).await?;
    Ok((cluster, context, stream))
}

#[tokio::test]
async fn spans_of_sampled_messages_join_the_trace_of_their_publisher() -> Result<()> {
    let (collector, port) = (Collector::default(), Port::take()?);
    let test = async {
        let (_cluster, context, stream) = start(3, &port, 0, "").await?;
        context.publish("s", "no context".into()).await?.await?;
        for (flags, id) in [("00", "unsampled"), ("01", "sampled"), ("01", "sampled")] {
            let mut headers = HeaderMap::new();
            headers.insert("traceparent", format!("00-{TRACE:032x}-{CLIENT_SPAN:016x}-{flags}"));
            headers.insert("Nats-Msg-Id", id);
            context.publish_with_headers("s", headers, "x".into()).await?.await?;
        }
        let consumer = stream.create_consumer(pull::Config::default()).await?;
        assert_eq!(take_within(&consumer, 3, PATIENCE).await?.len(), 3);

        let deliveries = collector.spans("deliver S", 1).await?;
        let (publishes, commits) =
            (collector.spans("publish S", 2).await?, collector.spans("commit S", 2).await?);
        assert_eq!((publishes.len(), commits.len(), deliveries.len()), (2, 2, 1));
        for span in publishes.iter().chain(&deliveries) {
            assert_eq!(span.trace_id, TRACE.to_be_bytes());
            assert_eq!(span.parent_span_id, CLIENT_SPAN.to_be_bytes());
            assert_eq!(attribute(span, "messaging.nats.sequence"), Some(Attribute::IntValue(3)));
        }
        assert_eq!(attribute(&publishes[1], "messaging.nats.duplicate"), Some(Attribute::BoolValue(true)));
        let (publish, commit) = (&publishes[0], &commits[0]);
        assert_eq!(commit.parent_span_id, publish.span_id);
        ensure!(publish.start_time_unix_nano <= commit.start_time_unix_nano);
        ensure!(commit.start_time_unix_nano < commit.end_time_unix_nano);
        Ok(())
    };
    collector.serve(&port, test).await
}

#[tokio::test]
async fn a_server_starts_traces_itself_and_outlasts_a_missing_collector() -> Result<()> {
    let (collector, port) = (Collector::default(), Port::take()?);
    let (cluster, context, stream) = start(1, &port, 1, "").await?;
    context.publish("s", "dropped".into()).await?.await?;
    cluster.node(0).logs("the failed export", PATIENCE, "Spans cannot be exported").await?;
    ensure!(cluster.node(0).metrics().await?.contains("levee_spans_dropped_total"));
    stream.purge().await?;

    let test = async {
        context.publish("s", "exported".into()).await?.await?;
        let consumer = stream.create_consumer(pull::Config::default()).await?;
        let messages = take_within(&consumer, 1, PATIENCE).await?;

        let delivery = collector.spans("deliver S", 1).await?.remove(0);
        let publishes = collector.spans("publish S", 1).await?;
        let publish =
            publishes.iter().find(|span| span.span_id == delivery.parent_span_id).context("no parent")?;
        assert_eq!((&publish.trace_id, &publish.parent_span_id), (&delivery.trace_id, &Vec::new()));
        ensure!(messages[0].headers.is_none(), "the message was changed");
        Ok(())
    };
    collector.serve(&port, test).await
}

/// Sends an idempotent producer's first batch, of two sampled records, to the topic `S`.
async fn produce(port: &Port) -> Result<()> {
    const VERSION: i16 = 8;
    let context = Bytes::from(format!("00-{TRACE:032x}-{CLIENT_SPAN:016x}-01"));
    let records = [0, 1].map(|sequence: i32| Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: 7,
        producer_epoch: 0,
        timestamp_type: TimestampType::Creation,
        offset: sequence.into(),
        sequence,
        timestamp: 1,
        headers: [("traceparent".into(), Some(context.clone()))].into(),
        key: None,
        value: Some("x".into()),
    });
    let (mut batch, mut request) = (BytesMut::new(), Vec::new());
    RecordBatchEncoder::encode(
        &mut batch,
        &records,
        &RecordEncodeOptions { version: 2, compression: Compression::None },
    )?;
    let data = PartitionProduceData::default().with_records(Some(batch.freeze()));
    let data = TopicProduceData::default().with_name(TopicName("S".into())).with_partition_data(vec![data]);
    let header = RequestHeader::default().with_request_api_key(ApiKey::Produce as i16);
    header.with_request_api_version(VERSION).encode(&mut request, 1)?;
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![data]).encode(&mut request, VERSION)?;

    let mut socket = TcpStream::connect(("127.0.0.1", port.number())).await?;
    socket.write_u32(request.len().try_into()?).await?;
    socket.write_all(&request).await?;
    let mut response = vec![0; socket.read_u32().await?.try_into()?];
    socket.read_exact(&mut response).await?;
    let mut response = Bytes::from(response);
    ResponseHeader::decode(&mut response, 0)?;
    let response = ProduceResponse::decode(&mut response, VERSION)?;
    ensure!(response.responses[0].partition_responses[0].error_code == 0, "{response:?}");
    Ok(())
}

#[tokio::test]
async fn each_kafka_record_has_spans_and_those_of_a_retry_are_duplicates() -> Result<()> {
    let (collector, port, kafka) = (Collector::default(), Port::take()?, Port::take()?);
    let test = async {
        let listener = format!("kafka {{ listen: '127.0.0.1:{}' }}", kafka.number());
        let (_cluster, _, _) = start(1, &port, 1, &listener).await?;

        wait_until("the topic takes records", PATIENCE, async || produce(&kafka).await.map(Some)).await?;
        produce(&kafka).await?;

        let (publishes, commits) =
            (collector.spans("publish S", 4).await?, collector.spans("commit S", 4).await?);
        assert_eq!((publishes.len(), commits.len()), (4, 4));
        let expected = [(1, false), (2, false), (1, true), (2, true)];
        for ((publish, commit), (seq, is_duplicate)) in publishes.iter().zip(&commits).zip(expected) {
            assert_eq!(publish.parent_span_id, CLIENT_SPAN.to_be_bytes());
            assert_eq!(attribute(publish, "messaging.nats.sequence"), Some(Attribute::IntValue(seq)));
            assert_eq!(attribute(publish, "messaging.nats.duplicate").is_some(), is_duplicate);
            assert_eq!(commit.parent_span_id, publish.span_id);
            assert_eq!(attribute(commit, "messaging.batch.message_count"), Some(Attribute::IntValue(2)));
        }
        Ok(())
    };
    collector.serve(&port, test).await
}

#[tokio::test]
async fn json_log_lines_keep_the_text_of_clients() -> Result<()> {
    let extra = "levee { log_format: text }\ntrace: true".to_owned();
    let cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    cluster.reload(0, &[("log_format: text", "log_format: json")], "Reloaded server configuration").await?;
    let mut client = Raw::connect(cluster.node(0).address()).await?;
    client.hello(&json!({})).await?;
    client.publish("a\"b", "", "", "one\ntwo").await?;
    client.until_pong().await?;

    cluster.node(0).logs("the traced payload", PATIENCE, r"one\\+ntwo").await?;
    let log = cluster.node(0).log();
    let lines = log.lines().skip_while(|line| !line.starts_with('{')).map(serde_json::from_str);
    let lines = lines.collect::<Result<Vec<Value>, _>>()?;
    let has = |level: &str, text: &str| {
        lines.iter().any(|line| {
            line["level"] == level && line["message"].as_str().is_some_and(|all| all.contains(text))
        })
    };
    ensure!(has("info", "Reloaded: levee.log_format = json") && has("trace", r#"["one\ntwo"]"#), "{log}");
    ensure!(lines.iter().all(|line| line["time"].is_string()), "{log}");
    Ok(())
}
