//! The three streams that hold an account's MQTT state, and requests to them. The broker makes these in its own name, so
//! users need no permissions for them.

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_frontend::mqtt::MqttParts;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::resources::{MQTT_MESSAGES, MQTT_RETAINED, MQTT_SESSIONS};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::local_client::{LocalClient, LocalUser, Received, Request, RequestError, Requester};
use levee_router::{ClientInfo, ConnectionKind, MessageRef, Router};
use levee_runtime::{clock, nuid};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::site::{self, Roles};

pub(crate) const MSG_ID: &str = "Nats-Msg-Id";
pub(crate) const TTL: &str = "Nats-TTL";

/// Wildcard filters of MQTT clients do not match it, unlike `_INBOX`.
const INBOX: &str = "$MQTT.inbox";
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const PAGE_MESSAGES_MAX: usize = 256;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A connection reads several pages of retained messages at once, and each page of many matches costs a count of them all.
const LATEST_MESSAGES_MAX: usize = 4096;
const LATEST_BYTES_MAX: usize = 256 << 10;
/// The status of a get of the last messages of too many subjects.
const TOO_MANY_RESULTS: u16 = 413;
const REPLICAS_DEFAULT: usize = 3;
const CONSUMERS_DEFAULT: u64 = 1_000_000;

/// One of the streams.
pub(crate) struct Stream {
    pub(crate) name: &'static str,
    /// The start of its subjects.
    pub(crate) prefix: &'static str,
    description: &'static str,
}

pub(crate) const MESSAGES: Stream = Stream {
    name: MQTT_MESSAGES,
    prefix: "$MQTT.message.",
    description: "MQTT messages with QoS 1 and 2, until their subscribers have acknowledged them",
};
pub(crate) const RETAINED: Stream =
    Stream { name: MQTT_RETAINED, prefix: "$MQTT.retained.", description: "Retained MQTT messages" };
pub(crate) const SESSIONS: Stream =
    Stream { name: MQTT_SESSIONS, prefix: "$MQTT.session.", description: "MQTT sessions" };

/// Why a request failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum StoreError {
    /// A conditional write found that its session has changed.
    #[error("the session was changed concurrently")]
    Conflict,
    /// It had no effect, and a retry would fail too.
    #[error("JetStream refused a request: {0}")]
    Refused(ApiError),
    /// It may have had its effect.
    #[error("JetStream is unavailable: {0}")]
    Unavailable(String),
    /// It had no effect, because another site serves the account's clients.
    #[error("{0}")]
    Elsewhere(String),
}

impl StoreError {
    pub(crate) fn unavailable(cause: impl Display) -> Self {
        Self::Unavailable(cause.to_string())
    }

    pub(crate) fn timed_out() -> Self {
        Self::unavailable("no response within js_api_timeout")
    }
}

impl From<ApiError> for StoreError {
    fn from(error: ApiError) -> Self {
        let is = |other: ApiError| other.err_code == error.err_code;
        if is(ApiError::wrong_last_sequence(0)) {
            Self::Conflict
        } else if is(ApiError::stream_fenced("", 0)) || is(ApiError::stream_is_standby("")) {
            Self::Elsewhere(error.description)
        } else if [ApiError::not_available, ApiError::publish_outcome_unknown, ApiError::too_many_requests]
            .into_iter()
            .any(|transient| is(transient()))
            || is(ApiError::stream_offline())
            || is(ApiError::consumer_offline())
            || is(ApiError::sync_site_unreachable(""))
            || is(ApiError::sync_site_unconfirmed(""))
        {
            Self::unavailable(error)
        } else {
            Self::Refused(error)
        }
    }
}

/// A message read from a stream.
pub(crate) struct Stored {
    pub(crate) seq: u64,
    /// With its subject in the stream.
    pub(crate) message: Received,
}

/// Some of the messages that match a filter.
pub(crate) struct Page {
    pub(crate) messages: Vec<Stored>,
    /// The sequence from which to read the rest, if there is any.
    pub(crate) next: Option<u64>,
}

/// The streams of one account.
pub(crate) struct Store {
    pub(crate) parts: Arc<MqttParts>,
    pub(crate) account: AccountName,
    pub(crate) requester: Requester,
    pub(crate) roles: Roles,
    /// Whether the streams existed at the last check.
    is_ready: AtomicBool,
    creating: tokio::sync::Mutex<()>,
}

impl Store {
    pub(crate) fn new(parts: Arc<MqttParts>, account: AccountName) -> Self {
        let requester = Requester::with_inbox(parts.sessions.router(), own_user(&account), INBOX);
        let roles = Roles::default();
        Self {
            parts,
            account,
            requester,
            roles,
            is_ready: AtomicBool::new(false),
            creating: Default::default(),
        }
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        self.parts.sessions.router()
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.parts.sessions.now()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.parts.settings.load().js_api_timeout
    }

    /// Creates the streams that are missing, unless another site serves the account. Existing ones keep the limits and
    /// metadata that an operator gave them.
    pub(crate) async fn create_streams(&self) -> Result<(), StoreError> {
        match site::check(self).await {
            // The client may not need the stream that has no leader, and a frozen stream refuses its writes anyway.
            Err(StoreError::Unavailable(_)) if self.is_ready.load(Ordering::Relaxed) => {}
            checked => checked?,
        }
        if self.is_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _creating =
            timeout(2 * self.timeout(), self.creating.lock()).await.map_err(|_| StoreError::timed_out())?;
        if !self.is_ready.load(Ordering::Relaxed) {
            futures::future::try_join_all(
                [&MESSAGES, &RETAINED, &SESSIONS].map(|stream| self.create(stream)),
            )
            .await?;
            self.is_ready.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Makes the next connection check the streams, because a failure may mean that one was deleted.
    pub(crate) fn distrust_streams(&self) {
        self.is_ready.store(false, Ordering::Relaxed);
    }

    async fn create(&self, stream: &Stream) -> Result<(), StoreError> {
        if self.api_if_exists(&format!("STREAM.INFO.{}", stream.name), &Value::Null).await?.is_some() {
            return Ok(());
        }
        let replicas = self.parts.settings.load().stream_replicas;
        let mut config = json!({
            "name": stream.name,
            "description": stream.description,
            "subjects": [format!("{}>", stream.prefix)],
            "num_replicas": replicas.unwrap_or_else(|| (self.parts.jetstream_servers)().clamp(1, REPLICAS_DEFAULT)),
            "allow_msg_ttl": true,
        });
        if stream.name == MESSAGES.name {
            config["retention"] = "interest".into();
            // A full stream refuses publishes, and does not drop acknowledged ones.
            config["discard"] = "new".into();
            config["max_consumers"] = self.consumers_max().await?.into();
        } else {
            config["max_msgs_per_subject"] = 1.into();
            config["allow_direct"] = true.into();
        }
        match self.api(&format!("STREAM.CREATE.{}", stream.name), &config).await {
            Err(StoreError::Refused(error)) if error == ApiError::stream_name_exists() => Ok(()),
            created => created.map(drop),
        }
    }

    /// Each session has a consumer, so the server's default limit for a stream is too low. The account's limit still applies.
    async fn consumers_max(&self) -> Result<u64, StoreError> {
        let account = self.api("INFO", &Value::Null).await?;
        let tiers = account["tiers"].as_object().into_iter().flat_map(|tiers| tiers.values());
        let limits = tiers.chain([&account]).filter_map(|tier| tier["limits"]["max_consumers"].as_u64());
        Ok(limits.filter(|max| *max > 0).min().unwrap_or(CONSUMERS_DEFAULT))
    }

    /// Calls the JetStream API, and retries while it is unavailable. The request must be idempotent.
    pub(crate) async fn api(&self, endpoint: &str, body: &Value) -> Result<Value, StoreError> {
        let request = api_request(endpoint, body);
        self.retrying(|| async {
            let response = self.requester.request(request.clone()).await.map_err(StoreError::unavailable)?;
            let mut body: Value =
                serde_json::from_slice(&response.payload).map_err(StoreError::unavailable)?;
            match body.get_mut("error").map(Value::take) {
                Some(error) => Err(ApiError::deserialize(error).map_err(StoreError::unavailable)?.into()),
                None => Ok(body),
            }
        })
        .await
    }

    /// Like [`Self::api`]; `None` if the stream or consumer does not exist.
    pub(crate) async fn api_if_exists(
        &self,
        endpoint: &str,
        body: &Value,
    ) -> Result<Option<Value>, StoreError> {
        match self.api(endpoint, body).await {
            Err(StoreError::Refused(error)) if error.code == 404 => Ok(None),
            response => response.map(Some),
        }
    }

    /// Stores a message, which must have an id, and returns its sequence.
    pub(crate) async fn write(&self, request: Request) -> Result<u64, StoreError> {
        // A write always gets a response, also if its leader dies.
        self.retrying_after(self.timeout(), || async {
            stored_seq(self.requester.request(request.clone()).await)
        })
        .await
    }

    /// The last message on a subject.
    pub(crate) async fn last(&self, stream: &Stream, subject: &str) -> Result<Option<Stored>, StoreError> {
        let request =
            api_request(&format!("DIRECT.GET.{}", stream.name), &json!({ "last_by_subj": subject }));
        self.retrying(|| async {
            read_response(self.requester.request(request.clone()).await.map_err(StoreError::unavailable)?)
        })
        .await
    }

    /// The first messages from a sequence on that match a filter.
    pub(crate) async fn page(&self, stream: &Stream, filter: &str, from: u64) -> Result<Page, StoreError> {
        let body = json!({ "seq": from, "next_by_subj": filter, "batch": PAGE_MESSAGES_MAX, "max_bytes": PAGE_BYTES_MAX });
        self.batch(stream, &body).await?.ok_or_else(|| StoreError::unavailable("too many results"))
    }

    /// Like [`Self::page`], for a stream with one message per subject. Up to a number of matches, the stream finds them in its
    /// index, and reads none of the messages between them.
    pub(crate) async fn latest(&self, stream: &Stream, filter: &str, from: u64) -> Result<Page, StoreError> {
        let few = json!({ "seq": from, "multi_last": [filter], "max_bytes": LATEST_BYTES_MAX });
        if let Some(page) = self.batch(stream, &few).await? {
            return Ok(page);
        }
        let many = json!({ "seq": from, "next_by_subj": filter, "batch": LATEST_MESSAGES_MAX, "max_bytes": LATEST_BYTES_MAX });
        self.batch(stream, &many).await?.ok_or_else(|| StoreError::unavailable("too many results"))
    }

    /// `None` if the request matches too many subjects.
    async fn batch(&self, stream: &Stream, body: &Value) -> Result<Option<Page>, StoreError> {
        let request = api_request(&format!("DIRECT.GET.{}", stream.name), body);
        self.retrying(|| self.read_batch(&request)).await
    }

    async fn read_batch(
        &self,
        Request { subject, payload, .. }: &Request,
    ) -> Result<Option<Page>, StoreError> {
        // The request bounds the responses.
        let mut client = LocalClient::connect(self.router(), own_user(&self.account), usize::MAX);
        let inbox = format!("{INBOX}.{}", nuid::generate(22));
        client.listen(inbox.as_bytes());
        let request = MessageRef { subject, reply: inbox.as_bytes(), header: &[], payload };
        client.publish(request).map_err(StoreError::unavailable)?;
        drop(client.flush());
        let mut messages: Vec<Stored> = Vec::new();
        loop {
            let Some(response) = client.next() else {
                client.arrival().await;
                continue;
            };
            if matches!(HeaderBlock(&response.header).status(), Some((TOO_MANY_RESULTS, _))) {
                return Ok(None);
            }
            let pending = number(&response.header, "Nats-Num-Pending").unwrap_or(0);
            let Some(stored) = read_response(response)? else {
                let next = messages.last().filter(|_| pending > 0).map(|last| last.seq + 1);
                return Ok(Some(Page { messages, next }));
            };
            messages.push(stored);
        }
    }

    /// Repeats an attempt while JetStream is unavailable. A leader that dies does not respond, so an attempt gets only a
    /// part of the time.
    async fn retrying<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.retrying_after(self.timeout() / 2, attempt).await
    }

    async fn retrying_after<T, F>(
        &self,
        attempt_timeout: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let until = clock::monotonic() + self.timeout();
        loop {
            match timeout(attempt_timeout, attempt()).await.unwrap_or_else(|_| Err(StoreError::timed_out())) {
                Err(StoreError::Unavailable(_)) if clock::monotonic() < until => {}
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

fn own_user(account: &AccountName) -> LocalUser {
    // The API only serves clients with an address.
    let remote = Some((Ipv4Addr::UNSPECIFIED, 0).into());
    let client = ClientInfo { remote, kind: ConnectionKind::Mqtt, ..ClientInfo::node(account.clone()) };
    // The MQTT client's own limit was checked before the broker added its headers.
    LocalUser { client, domain_prefix: None, max_payload: usize::MAX }
}

fn api_request(endpoint: &str, body: &Value) -> Request {
    let payload = if body.is_null() { Bytes::new() } else { body.to_string().into() };
    Request { subject: format!("$JS.API.{endpoint}").into(), header: Bytes::new(), payload }
}

/// The sequence in the response to a write.
pub(crate) fn stored_seq(response: Result<Received, RequestError>) -> Result<u64, StoreError> {
    #[derive(Deserialize)]
    struct PubAck {
        #[serde(default)]
        seq: u64,
        error: Option<ApiError>,
    }
    let response = response.map_err(StoreError::unavailable)?;
    let ack: PubAck = serde_json::from_slice(&response.payload).map_err(StoreError::unavailable)?;
    ack.error.map_or(Ok(ack.seq), |error| Err(error.into()))
}

/// A response to a direct get. `None` if there is no message, or no further one.
fn read_response(response: Received) -> Result<Option<Stored>, StoreError> {
    let header = HeaderBlock(&response.header);
    match header.status() {
        Some((204 | 404, _)) => Ok(None),
        // The stream is fenced.
        Some((409, text)) => Err(StoreError::Elsewhere(String::from_utf8_lossy(text).into_owned())),
        Some((code, text)) => Err(StoreError::unavailable(format_args!("{code} {}", text.escape_ascii()))),
        None => {
            let origin = number(header.0, "Nats-Sequence").zip(header.get("Nats-Subject"));
            let (seq, subject) =
                origin.ok_or_else(|| StoreError::unavailable("invalid response to a get"))?;
            let subject = response.header.slice_ref(subject);
            Ok(Some(Stored { seq, message: Received { subject, ..response } }))
        }
    }
}

fn number(header: &[u8], name: &str) -> Option<u64> {
    HeaderBlock(header).get_str(name)?.parse().ok()
}
