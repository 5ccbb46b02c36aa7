//! The requests of `levee apply` and `levee export`: JetStream's API, and the gateway's routes over the same connection.

use std::fmt::Write as _;

use anyhow::{Context as _, bail};
use async_nats::{Client, HeaderMap, RequestErrorKind};
use bytes::Bytes;
use levee_gateway::over_nats::{Request, Response, SUBJECT};
use levee_protocol::api::ApiError;
use serde_json::{Value, json};

use crate::api::decode;
use crate::connection::Connection;

pub(crate) struct Api {
    client: Client,
    prefix: String,
}

impl Api {
    pub(crate) fn new(client: Client, prefix: String) -> Self {
        Self { client, prefix }
    }

    pub(super) async fn connect(connection: &Connection, name: &str) -> anyhow::Result<Self> {
        Ok(Self { prefix: connection.api_prefix()?, client: connection.connect(name).await? })
    }

    /// Sends a JetStream request. `None` if its stream, consumer or message does not exist.
    pub(super) async fn jetstream(&self, endpoint: &str, body: &Value) -> anyhow::Result<Option<Value>> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.client.request(format!("{}.{endpoint}", self.prefix), body.into()).await;
        match decode(&response.with_context(|| format!("request {endpoint}"))?.payload) {
            Err(error) if error.downcast_ref().is_some_and(|error: &ApiError| error.code == 404) => Ok(None),
            outcome => Ok(Some(outcome?)),
        }
    }

    /// All items of a paged list.
    pub(super) async fn list(&self, endpoint: &str, member: &str) -> anyhow::Result<Vec<Value>> {
        let mut items = Vec::new();
        loop {
            let mut page =
                self.jetstream(endpoint, &json!({"offset": items.len()})).await?.unwrap_or_default();
            if page["missing"].as_array().is_some_and(|missing| !missing.is_empty()) {
                bail!("{endpoint} is incomplete, because these have no leader: {}", page["missing"]);
            }
            let (total, before) = (page["total"].as_u64().unwrap_or(0), items.len());
            items.extend(
                page.get_mut(member).and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default(),
            );
            if items.len() == before || items.len() as u64 >= total {
                return Ok(items);
            }
        }
    }

    /// Publishes to a stream, and waits for the PubAck.
    pub(super) async fn publish(
        &self,
        subject: String,
        headers: HeaderMap,
        payload: Bytes,
    ) -> anyhow::Result<()> {
        decode::<Value>(&self.client.request_with_headers(subject, headers, payload).await?.payload).map(drop)
    }

    /// Whether the server has an event gateway.
    pub(super) async fn has_gateway(&self) -> anyhow::Result<bool> {
        Ok(self.send("GET", "/v1/hooks", &Value::Null).await?.is_some())
    }

    /// Reads a resource or a list of them. `None` if it does not exist.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Option<Value>> {
        match self.send("GET", path, &Value::Null).await? {
            Some(Response { status: 404, .. }) => Ok(None),
            response => accepted(response).map(Some),
        }
    }

    pub(super) async fn put(&self, path: &str, spec: &Value) -> anyhow::Result<()> {
        accepted(self.send("PUT", path, spec).await?).map(drop)
    }

    /// `None` if the server has no gateway.
    async fn send(&self, method: &str, path: &str, body: &Value) -> anyhow::Result<Option<Response>> {
        let request = Request { method: method.to_owned(), path: path.to_owned(), body: body.clone() };
        match self.client.request(SUBJECT, serde_json::to_vec(&request)?.into()).await {
            Ok(response) => serde_json::from_slice(&response.payload).context("the gateway's response"),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => Ok(None),
            Err(error) => Err(error).with_context(|| {
                format!("request {SUBJECT}, which the user must be permitted to publish to")
            }),
        }
    }
}

fn accepted(response: Option<Response>) -> anyhow::Result<Value> {
    match response
        .context("this server has no event gateway; add `levee { event_gateway {} }` to its configuration")?
    {
        Response { status: 200..300, body } => Ok(body),
        Response { status, body } => {
            bail!("{} (status {status})", body["detail"].as_str().unwrap_or("refused"))
        }
    }
}

/// A name as one segment of a path.
pub(super) fn encode_segment(name: &str) -> String {
    name.bytes().fold(String::new(), |mut segment, byte| {
        if byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
            segment.push(char::from(byte));
        } else {
            write!(segment, "%{byte:02X}").expect("writing to a string does not fail");
        }
        segment
    })
}
