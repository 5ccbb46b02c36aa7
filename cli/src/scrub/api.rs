//! The requests of `levee scrub`.

use anyhow::{Context as _, bail};
use async_nats::{Client, RequestErrorKind};
use levee_protocol::api::scrub::{ScrubStatus, ServerScrub};
use levee_protocol::api::{ApiError, Endpoint};
use serde::Deserialize;

use crate::connection::Connection;

/// A connection to the cluster.
pub(super) struct Api {
    client: Client,
    prefix: String,
}

#[derive(Deserialize)]
struct Response {
    error: Option<ApiError>,
    #[serde(flatten)]
    status: ScrubStatus,
}

impl Api {
    pub(super) async fn connect(connection: &Connection) -> anyhow::Result<Self> {
        Ok(Self { prefix: connection.api_prefix()?, client: connection.connect("levee scrub").await? })
    }

    pub(super) async fn status(&self) -> anyhow::Result<Vec<ServerScrub>> {
        self.request(Endpoint::ScrubStatus, Vec::new()).await
    }

    pub(super) async fn request(
        &self,
        endpoint: Endpoint,
        body: Vec<u8>,
    ) -> anyhow::Result<Vec<ServerScrub>> {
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
        let Response { error, status } = serde_json::from_slice(&response.payload).context("the response")?;
        error.map_or(Ok(status.servers), |error| Err(error.into()))
    }
}
