//! The JetStream API of one side of a migration.

use std::rc::Rc;

use anyhow::Context as _;
use async_nats::Client;
use bytes::Bytes;
use levee_protocol::api::{ApiError, ConsumerInfo, StreamInfo};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::{Unanswered, decode, send};
use crate::connection::Connection;

pub(super) const CLIENT_NAME: &str = "levee migrate";
pub(super) const STREAM_NOT_FOUND: u16 = 10059;
/// Error codes that the next attempt can cure: no meta leader, stream offline, consumer offline, and a stream that was deleted
/// during a turn.
const UNAVAILABLE: [u16; 4] = [10008, 10118, 10119, STREAM_NOT_FOUND];

/// A connection to the source or to the target.
pub(super) struct Api {
    /// `source` or `target`, for error messages.
    pub(super) side: &'static str,
    pub(super) connection: Connection,
    pub(super) client: Client,
    pub(super) prefix: String,
    /// Each temporary consumer holds a clone, so the reference count says how many there are.
    pub(super) pulls: Rc<()>,
}

/// A failure that a retry can cure.
#[derive(Debug)]
pub(super) struct Transient(pub(super) String);

impl std::fmt::Display for Transient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Transient {}

pub(super) fn is_transient(error: &anyhow::Error) -> bool {
    let is_busy = |error: &ApiError| error.code == 429 || UNAVAILABLE.contains(&error.err_code);
    error.is::<Transient>() || error.downcast_ref().is_some_and(is_busy)
}

/// The `err_code` of an error that a server responded with.
pub(super) fn error_code(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiError>().map(|error| error.err_code)
}

impl Api {
    pub(super) async fn connect(side: &'static str, connection: Connection) -> anyhow::Result<Self> {
        let client = connection.connect(CLIENT_NAME).await.with_context(|| format!("the {side}"))?;
        Ok(Self { side, prefix: connection.api_prefix()?, connection, client, pulls: Rc::new(()) })
    }

    /// Sends a JSON request. `endpoint` is the subject behind the API prefix.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: &Value,
    ) -> anyhow::Result<T> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        self.request_bytes(endpoint, body).await
    }

    pub(super) async fn request_bytes<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        body: Bytes,
    ) -> anyhow::Result<T> {
        let response = send(&self.client, format!("{}.{endpoint}", self.prefix), body).await;
        let response = response.map_err(|error| match Unanswered::of(&error) {
            Some(Unanswered::NoResponders) => {
                Transient("no responders: JetStream is not available".to_owned()).into()
            }
            Some(timed_out) => Transient(timed_out.to_string()).into(),
            None => error,
        });
        response
            .and_then(|response| decode(&response))
            .with_context(|| format!("{endpoint} on the {}", self.side))
    }

    /// The names of all streams, or of those that store messages of `subject`.
    pub(super) async fn stream_names(&self, subject: Option<&str>) -> anyhow::Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Page {
            total: usize,
            streams: Option<Vec<String>>,
        }
        let mut names = Vec::new();
        loop {
            let request = json!({"offset": names.len(), "subject": subject.unwrap_or_default()});
            let page: Page = self.request("STREAM.NAMES", &request).await?;
            let streams = page.streams.unwrap_or_default();
            let is_last = streams.is_empty() || names.len() + streams.len() >= page.total;
            names.extend(streams);
            if is_last {
                return Ok(names);
            }
        }
    }

    /// `None` if there is no such stream.
    pub(super) async fn stream_info(&self, stream: &str) -> anyhow::Result<Option<StreamInfo>> {
        self.stream_info_with(stream, &Value::Null).await
    }

    pub(super) async fn stream_info_with(
        &self,
        stream: &str,
        request: &Value,
    ) -> anyhow::Result<Option<StreamInfo>> {
        match self.request::<StreamInfo>(&format!("STREAM.INFO.{stream}"), request).await {
            // Without a leader, a replica that may be behind responds.
            Ok(info)
                if info
                    .cluster
                    .as_ref()
                    .is_some_and(|group| group.leader.is_empty() && !group.replicas.is_empty()) =>
            {
                Err(Transient(format!("the stream has no leader on the {}", self.side)).into())
            }
            Ok(info) => Ok(Some(info)),
            Err(error) if error_code(&error) == Some(STREAM_NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All consumers of a stream, sorted by name.
    pub(super) async fn consumers(&self, stream: &str) -> anyhow::Result<Vec<ConsumerInfo>> {
        #[derive(Deserialize)]
        struct Page {
            total: usize,
            consumers: Option<Vec<ConsumerInfo>>,
            missing: Option<Vec<String>>,
        }
        let mut all: Vec<ConsumerInfo> = Vec::new();
        loop {
            let page: Page =
                self.request(&format!("CONSUMER.LIST.{stream}"), &json!({"offset": all.len()})).await?;
            // An incomplete list would delete the copies of the other consumers.
            if let Some(name) = page.missing.iter().flatten().next() {
                return Err(
                    Transient(format!("consumer {name:?} does not respond on the {}", self.side)).into()
                );
            }
            let consumers = page.consumers.unwrap_or_default();
            let is_last = consumers.is_empty() || all.len() + consumers.len() >= page.total;
            all.extend(consumers);
            if is_last {
                all.sort_by(|one, other| one.name.cmp(&other.name));
                all.dedup_by(|one, other| one.name == other.name);
                return Ok(all);
            }
        }
    }
}
