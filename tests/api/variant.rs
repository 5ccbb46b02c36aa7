//! The parameters of the [matrix](crate::matrix): the kind of a claim's first stream, and the way in of its messages.

use std::collections::HashMap;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use bytes::Bytes;
use kafka_protocol::messages::{
    EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProducerId, TopicName, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use levee_tests::kafka::{call, check, produce_request, record};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::Value;
use tokio::net::TcpStream;

#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(crate) enum Kind {
    #[default]
    Plain,
    Partitioned,
}

#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(crate) enum Way {
    #[default]
    Nats,
    Kafka,
    Transaction,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Variant {
    pub(crate) kind: Kind,
    pub(crate) way: Way,
    pub(crate) kafka_port: u16,
}

impl Variant {
    /// All messages of a claim have one key, so they keep the order and the sequences that it expects.
    pub(crate) fn metadata(self) -> HashMap<String, String> {
        let options = [("levee.partitions", "3"), ("levee.key", "token:1")];
        let used = options.into_iter().filter(|_| self.kind == Kind::Partitioned);
        used.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// The stream or partition that stores the messages of `stream`. The refusal of a publish names it.
    pub(crate) async fn storing(self, client: &Client, stream: &str) -> Result<String> {
        if self.kind == Kind::Plain {
            return Ok(stream.to_owned());
        }
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Expected-Last-Sequence", "1000000000");
        let response = client.request_with_headers(format!("{stream}.a"), headers, Bytes::new()).await?;
        let response: Value = serde_json::from_slice(&response.payload)?;
        Ok(response["stream"].as_str().with_context(|| response.to_string())?.to_owned())
    }

    /// Stores a message through the Kafka port, and returns its sequence.
    pub(crate) async fn produce(self, client: &Client, stream: &str, last: &str, body: &str) -> Result<u64> {
        let storing = self.storing(client, stream).await?;
        let partition: i32 = storing.rsplit_once('~').map_or(Ok(0), |(_, index)| index.parse())?;
        let (name, mut record) = (StrBytes::from_string(stream.to_owned()), record(body.to_owned().into()));
        let subject = Bytes::from(format!("{stream}.{last}"));
        record.headers.insert(StrBytes::from_static_str("Nats-Subject"), Some(subject));
        let transaction = (self.way == Way::Transaction).then(|| TransactionalId(name.clone()));
        if let Some(id) = &transaction {
            record.transactional = true;
            (record.producer_id, record.producer_epoch) =
                wait_until("the producer has an id", PATIENCE, async || self.begin(id).await.map(Some))
                    .await?;
        }
        let request = produce_request(TopicName(name), partition, &record)?
            .with_transactional_id(transaction.clone())
            .with_timeout_ms(30_000);
        let mut socket = self.connect().await?;
        let response = call(&mut socket, 12, &request).await?;
        let stored = &response.responses[0].partition_responses[0];
        ensure!(stored.error_code == 0, "{stored:?}");
        if let Some(id) = transaction {
            let commit = EndTxnRequest::default()
                .with_transactional_id(id)
                .with_producer_id(ProducerId(record.producer_id))
                .with_producer_epoch(record.producer_epoch)
                .with_committed(true);
            check(call(&mut socket, 5, &commit).await?.error_code)?;
        }
        Ok(u64::try_from(stored.base_offset)? + 1)
    }

    /// The id and the epoch of a transactional producer.
    async fn begin(self, id: &TransactionalId) -> Result<(i64, i16)> {
        let mut socket = self.connect().await?;
        let find = FindCoordinatorRequest::default().with_key(id.0.clone()).with_key_type(1);
        check(call(&mut socket, 3, &find).await?.error_code)?;
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(id.clone()))
            .with_transaction_timeout_ms(60_000);
        let producer = call(&mut socket, 5, &init).await?;
        check(producer.error_code)?;
        Ok((producer.producer_id.0, producer.producer_epoch))
    }

    async fn connect(self) -> Result<TcpStream> {
        Ok(TcpStream::connect(("127.0.0.1", self.kafka_port)).await?)
    }
}
