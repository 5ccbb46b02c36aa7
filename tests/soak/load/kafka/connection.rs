//! Kafka's protocol without a client library, whose retries could not be sent to another site.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    FindCoordinatorRequest, MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use levee_tests::kafka::{self, check};
use levee_tests::sites::Side;
use tokio::net::TcpStream;

use super::{GROUP, topic};
use crate::application::TOPIC;
use crate::route::{KAFKA_PORT, Route};

pub(super) struct Connection(TcpStream);

fn address(host: &str, port: i32) -> Result<SocketAddr> {
    Ok(SocketAddr::new(host.parse()?, port.try_into()?))
}

impl Connection {
    async fn open(server: SocketAddr) -> Result<Self> {
        let mut this = Self(TcpStream::connect(server).await?);
        check(
            this.call(1, SaslHandshakeRequest::default().with_mechanism(StrBytes::from("PLAIN")))
                .await?
                .error_code,
        )?;
        let login = format!("\0{0}\0{0}", TOPIC.account);
        check(
            this.call(1, SaslAuthenticateRequest::default().with_auth_bytes(login.into())).await?.error_code,
        )?;
        Ok(this)
    }

    pub(super) async fn to_leader(route: &Route, side: Side, partition: i32) -> Result<Self> {
        let topics = vec![MetadataRequestTopic::default().with_name(Some(topic()))];
        let request =
            MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
        let found = Self::open(route.any_server(side, KAFKA_PORT)).await?.call(7, request).await?;
        let partition = found.topics[0].partitions.iter().find(|one| one.partition_index == partition);
        let leader = partition
            .and_then(|partition| found.brokers.iter().find(|one| one.node_id == partition.leader_id));
        let leader = leader.context("the partition has no leader")?;
        Self::open(address(&leader.host, leader.port)?).await
    }

    pub(super) async fn to_coordinator(route: &Route, side: Side) -> Result<Self> {
        let request = FindCoordinatorRequest::default().with_key(GROUP.into());
        let found = Self::open(route.any_server(side, KAFKA_PORT)).await?.call(2, request).await?;
        check(found.error_code).with_context(|| format!("{:?}", found.error_message))?;
        Self::open(address(&found.host, found.port)?).await
    }

    pub(super) async fn call<R: Request>(&mut self, version: i16, request: R) -> Result<R::Response> {
        kafka::call(&mut self.0, version, &request).await
    }
}
