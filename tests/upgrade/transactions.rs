//! Kafka transactions that one release begins and the other ends, and a consumer that spans their partitions.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProducerId,
    TopicName, TransactionalId,
};
use kafka_protocol::protocol::Request;
use kafka_protocol::records::Record;
use levee_tests::client::{api_ok, lead, read_replica, replicas_current, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::kafka;
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::release;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;
use tokio::net::TcpStream;

use crate::replace;

const TOPIC: &str = "T";
const PARTITIONS: [i32; 2] = [0, 1];
const TIMEOUT_MS: i32 = 900_000;

#[tokio::test(flavor = "multi_thread")]
async fn transactions_stay_open_through_an_upgrade_and_its_rollback() -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let brokers = Brokers([Port::take()?, Port::take()?, Port::take()?]);
    let listen = |port: &Port| format!("levee {{ kafka {{ listen: \"127.0.0.1:{}\" }} }}", port.number());
    let single = brokers.0.iter().map(listen).collect();
    let mut cluster =
        Cluster::with(Setup { nodes: 3, single, program: Some(old.clone()), ..Setup::steady() }).await?;
    let client = cluster.client(0).await?;
    let config = json!({ "name": TOPIC, "subjects": ["t.>"], "num_replicas": 3, "metadata": { "levee.partitions": "2" } });
    api_ok(&client, "STREAM.CREATE.T", &config).await?;
    let config = json!({ "stream_name": TOPIC, "config": { "durable_name": "C", "ack_policy": "explicit" } });
    api_ok(&client, "CONSUMER.CREATE.T.C", &config).await?;

    let mut committed = Vec::new();
    for (stage, program) in [&new, &new, &new, &old, &old, &old].into_iter().enumerate() {
        let kept = brokers.begin(format!("kept{stage}")).await?;
        let dropped = brokers.begin(format!("dropped{stage}")).await?;

        let (index, next) = (stage % 3, (stage + 1) % 3);
        replace(&mut cluster, index, program).await?;
        // The coordinator has one partition on its own server, and mostly the other on the other release.
        let client = cluster.client(index).await?;
        for (stream, leader) in [("$KAFKA_groups", index), ("T~0", index), ("T~1", next)] {
            lead(&client, stream, cluster.node(leader).name()).await?;
        }
        for end in [kept.with_committed(true), dropped.with_committed(false)] {
            brokers.call(1, &end, |response| response.error_code).await?;
        }
        committed.push(format!("kept{stage}"));

        let consumer = async_nats::jetstream::new(client).get_consumer_from_stream("C", TOPIC).await?;
        let mut partitions = BTreeSet::new();
        for message in take_within(&consumer, PARTITIONS.len(), PATIENCE).await? {
            ensure!(message.payload == committed[stage], "{message:?} at stage {stage}");
            partitions.insert(message.info().map_err(anyhow::Error::from_boxed)?.stream.to_owned());
            message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        ensure!(partitions.len() == PARTITIONS.len(), "only {partitions:?} at stage {stage}");
    }

    let client = cluster.client(0).await?;
    for stream in ["T~0", "T~1"] {
        replicas_current(&client, stream, 3).await?;
        for node in cluster.nodes() {
            let stored = read_replica(&client, stream, node.name()).await?;
            ensure!(stored.iter().map(|message| &message.body).eq(&committed), "{stream}: {stored:?}");
        }
    }
    Ok(())
}

/// The Kafka ports of the servers.
struct Brokers([Port; 3]);

impl Brokers {
    /// Begins a transaction that writes its name to each partition. Returns the request that ends it.
    async fn begin(&self, name: String) -> Result<EndTxnRequest> {
        let (id, topic) = (TransactionalId(name.clone().into()), TopicName(TOPIC.into()));
        let find = FindCoordinatorRequest::default().with_key(id.0.clone()).with_key_type(1);
        self.call(2, &find, |response| response.error_code).await?;
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(id.clone()))
            .with_transaction_timeout_ms(TIMEOUT_MS);
        let producer = self.call(1, &init, |response| response.error_code).await?;
        let (producer_id, producer_epoch) = (producer.producer_id.0, producer.producer_epoch);

        let added =
            AddPartitionsToTxnTopic::default().with_name(topic.clone()).with_partitions(PARTITIONS.into());
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id.clone())
            .with_v3_and_below_producer_id(ProducerId(producer_id))
            .with_v3_and_below_producer_epoch(producer_epoch)
            .with_v3_and_below_topics(vec![added]);
        self.call(1, &add, |response| {
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        })
        .await?;
        let record =
            Record { transactional: true, producer_id, producer_epoch, ..kafka::record(name.into()) };
        for partition in PARTITIONS {
            let produce = kafka::produce_request(topic.clone(), partition, &record)?
                .with_transactional_id(Some(id.clone()));
            self.call(8, &produce, |response| response.responses[0].partition_responses[0].error_code)
                .await?;
        }
        Ok(EndTxnRequest::default()
            .with_transactional_id(id)
            .with_producer_id(ProducerId(producer_id))
            .with_producer_epoch(producer_epoch))
    }

    /// Tries the servers in turn, until one responds without an error.
    async fn call<R: Request>(
        &self,
        version: i16,
        request: &R,
        error_code: fn(&R::Response) -> i16,
    ) -> Result<R::Response> {
        let mut attempts = 0;
        wait_until(std::any::type_name::<R>(), PATIENCE, async || {
            attempts += 1;
            let mut socket =
                TcpStream::connect(("127.0.0.1", self.0[attempts % self.0.len()].number())).await?;
            let response = kafka::call(&mut socket, version, request).await?;
            kafka::check(error_code(&response))?;
            Ok(Some(response))
        })
        .await
    }
}
