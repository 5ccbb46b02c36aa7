//! The requests of `levee rebalance`.

use anyhow::{Context as _, bail};
use async_nats::{Client, RequestErrorKind};
use levee_protocol::api::rebalance::{RebalancePlan, RebalanceStatus, ReplicaMove};
use levee_protocol::api::{ApiError, Endpoint};
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::connection::Connection;

/// A connection to the cluster. An error response is returned as an [`ApiError`].
pub(super) struct Api {
    client: Client,
    prefix: String,
}

impl Api {
    pub(super) async fn connect(connection: &Connection) -> anyhow::Result<Self> {
        Ok(Self { prefix: connection.api_prefix()?, client: connection.connect("levee rebalance").await? })
    }

    pub(super) async fn plan(&self) -> anyhow::Result<RebalancePlan> {
        self.request(Endpoint::RebalancePlan, Vec::new()).await
    }

    pub(super) async fn status(&self) -> anyhow::Result<RebalanceStatus> {
        self.request(Endpoint::RebalanceStatus, Vec::new()).await
    }

    /// Starts a move. Succeeds also if it was started before.
    pub(super) async fn start(&self, next: &ReplicaMove) -> anyhow::Result<()> {
        self.request::<IgnoredAny>(Endpoint::RebalanceMove, serde_json::to_vec(next)?).await.map(drop)
    }

    async fn request<T: DeserializeOwned>(&self, endpoint: Endpoint, body: Vec<u8>) -> anyhow::Result<T> {
        let subject = format!("{}.{}", self.prefix, endpoint.words());
        let response = match self.client.request(subject, body.into()).await {
            Ok(response) => response,
            Err(error) => match error.kind() {
                RequestErrorKind::NoResponders => {
                    bail!("the server does not support this command: it lacks JetStream, or needs an upgrade")
                }
                RequestErrorKind::TimedOut => {
                    bail!("no response; with accounts configured, connect as a user of the system account")
                }
                _ => return Err(error.into()),
            },
        };
        let mut document: serde_json::Value =
            serde_json::from_slice(&response.payload).context("the response")?;
        if let Some(error) = document.get_mut("error") {
            let error: ApiError = serde_json::from_value(error.take()).context("the response")?;
            if error == ApiError::not_available() {
                return Err(error).context("the cluster has no meta leader, or that server needs an upgrade");
            }
            return Err(error.into());
        }
        serde_json::from_value(document).context("the response")
    }
}
