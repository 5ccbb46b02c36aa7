//! The streams that hold an account's MQTT state, and requests to them. The broker makes these in its own name, so
//! users need no permissions for them.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use levee_protocol::api::site::resources::{MQTT_MESSAGES, MQTT_REFUSED, MQTT_RETAINED, MQTT_SESSIONS};
use levee_protocol::api::{
    AccountLimits, ApiError, Call, DiscardPolicy, GetRequest, MessageSelector, RetentionPolicy, StreamConfig,
    StreamInfo, call, code,
};
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_router::local_client::{LocalClient, LocalUser, Requester};
use levee_router::{ClientInfo, ConnectionKind, Router};
use levee_runtime::clock;
use levee_stream_handle::{Error, Message, Options, Page, Read, Streams};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::frontend::MqttParts;
use crate::headers::Position;
use crate::site::{self, Roles};

pub(crate) const MSG_ID: &str = "Nats-Msg-Id";
pub(crate) const TTL: &str = "Nats-TTL";

/// Wildcard filters of MQTT clients do not match it, unlike `_INBOX`.
pub(crate) const INBOX: &str = "$MQTT.inbox";
/// How long a server may take to confirm that it knows the subscriptions.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const PAGE_MESSAGES_MAX: u32 = 256;
const PAGE_BYTES_MAX: u32 = 1 << 20;
/// A connection reads several pages of retained messages at once, and each page of many matches costs a count of them all.
const LATEST_MESSAGES_MAX: u32 = 4096;
const LATEST_BYTES_MAX: u32 = 256 << 10;
/// The status of a get of the last messages of too many subjects.
const TOO_MANY_RESULTS: u16 = 413;
/// The status of a get from a fenced stream.
const FENCED: u16 = 409;
/// The `max_consumers` of the stream of messages, unless the account has a limit.
pub const CONSUMERS_DEFAULT: i64 = 1_000_000;
/// The most that the stream of refused messages holds, unless it has limits of its own.
const REFUSED_BYTES_MAX: i64 = 256 << 20;
/// It also holds at most this share of the account's storage limit.
const REFUSED_PERCENT_MAX: i64 = 10;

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
/// It is created for its first message.
pub(crate) const REFUSED: Stream = Stream {
    name: MQTT_REFUSED,
    prefix: "$MQTT.refused.",
    description: "Messages of MQTT 3.1.1 clients that were refused, and acknowledged",
};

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

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(error) => match error.err_code {
                code::WRONG_LAST_SEQUENCE => Self::Conflict,
                code::STREAM_FENCED | code::STREAM_IS_STANDBY => Self::Elsewhere(error.description),
                _ if error.is_transient() => Self::unavailable(error),
                _ => Self::Refused(error),
            },
            Error::Status { code: FENCED, description } => Self::Elsewhere(description),
            error => Self::unavailable(error),
        }
    }
}

/// The streams of one account.
pub(crate) struct Store {
    pub(crate) parts: Arc<MqttParts>,
    pub(crate) account: AccountName,
    pub(crate) streams: Streams,
    pub(crate) roles: Roles,
    /// By the account of the streams.
    confirmations: Mutex<HashMap<AccountName, Requester>>,
    /// Whether the streams existed at the last check.
    is_ready: AtomicBool,
    /// The creation time of the stream of retained messages, as of that check.
    retained_created: AtomicI64,
    creating: tokio::sync::Mutex<()>,
}

impl Store {
    pub(crate) fn new(parts: Arc<MqttParts>, account: AccountName) -> Self {
        let user = Self::user(&account);
        // A reload can change `js_api_timeout`, so each attempt has its own timeout.
        let streams =
            Streams::start(parts.sessions.router(), user, Options { inbox: INBOX, timeout: Duration::MAX });
        let roles = Roles::default();
        Self {
            parts,
            account,
            streams,
            roles,
            confirmations: Mutex::default(),
            is_ready: AtomicBool::new(false),
            retained_created: AtomicI64::new(0),
            creating: Default::default(),
        }
    }

    fn user(account: &AccountName) -> LocalUser {
        let client = ClientInfo {
            kind: ConnectionKind::Mqtt,
            is_own_work: true,
            ..ClientInfo::internal(account.clone())
        };
        // The MQTT client's own limit was checked before the broker added its headers.
        LocalUser { client, domain_prefix: None, max_payload: usize::MAX }
    }

    /// The queue for the streams of users, in this account or behind an import. It is separate, so that a congested one delays no
    /// session.
    pub(crate) fn confirmations(&self, account: &AccountName) -> Requester {
        let start = || Requester::to_streams(self.router(), Self::user(account), INBOX);
        self.confirmations.lock().entry(account.clone()).or_insert_with(start).clone()
    }

    /// A client for requests whose responses go to another one.
    pub(crate) fn publisher(&self) -> LocalClient {
        LocalClient::connect(self.router(), Self::user(&self.account), usize::MAX)
    }

    /// Waits until the other servers know the subscriptions of this one.
    pub(crate) async fn flush_subscriptions(&self) {
        self.parts.peers.flush(FLUSH_TIMEOUT).await;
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
            let created = [&RETAINED, &MESSAGES, &SESSIONS].map(|stream| self.create(stream));
            let created = futures::future::try_join_all(created).await?;
            self.retained_created.store(created[0].created.0, Ordering::Relaxed);
            self.is_ready.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Makes the next connection check the streams, because a failure may mean that one was deleted.
    pub(crate) fn distrust_streams(&self) {
        self.is_ready.store(false, Ordering::Relaxed);
    }

    /// Creates the stream of refused messages if it is missing, and fails if it is full. Its bound is no `max_bytes`, because
    /// that reservation could make the creation of this stream, or of a user's, fail.
    pub(crate) async fn check_room_for_refused(&self) -> Result<(), StoreError> {
        let StreamInfo { config, state, .. } = self.create(&REFUSED).await?;
        if config.max_bytes > 0 || config.max_msgs > 0 {
            return Ok(());
        }
        let of_account = self.lowest_limit(|limits| limits.max_storage).await?;
        let max = of_account.map_or(REFUSED_BYTES_MAX, |all| {
            REFUSED_BYTES_MAX.min(all / 100 * REFUSED_PERCENT_MAX / config.replica_count() as i64)
        });
        if state.bytes <= max.unsigned_abs() {
            return Ok(());
        }
        Err(StoreError::Refused(ApiError::stream_store_failed(format_args!(
            "stream {MQTT_REFUSED} holds more than {max} bytes: read and purge it, or give it a higher max_bytes"
        ))))
    }

    /// Creates the stream if it is missing.
    async fn create(&self, stream: &Stream) -> Result<StreamInfo, StoreError> {
        if let Some(info) = self.call_if_exists(call::stream_info(stream.name)).await? {
            return Ok(info);
        }
        let chosen = self.parts.settings.load().stream_replicas;
        let mut config = StreamConfig {
            name: stream.name.to_owned(),
            description: stream.description.to_owned(),
            subjects: vec![format!("{}>", stream.prefix)],
            num_replicas: chosen.map_or(0, |count| i32::try_from(count).unwrap_or(i32::MAX)),
            allow_msg_ttl: true,
            ..StreamConfig::default()
        };
        if stream.name == MESSAGES.name {
            config.retention = RetentionPolicy::Interest;
            // A full stream refuses publishes, and does not drop acknowledged ones.
            config.discard = DiscardPolicy::New;
            // Each session has a consumer, so the server's default limit is too low. The account's limit still applies.
            config.max_consumers =
                self.lowest_limit(|limits| limits.max_consumers).await?.unwrap_or(CONSUMERS_DEFAULT);
        } else if stream.name == REFUSED.name {
            config.discard = DiscardPolicy::New;
        } else {
            config.max_msgs_per_subject = 1;
            config.allow_direct = true;
        }
        match self.call(call::stream_create(&config)).await {
            Err(StoreError::Refused(error)) if error.err_code == code::STREAM_NAME_EXISTS => {
                self.call(call::stream_info(stream.name)).await
            }
            created => created,
        }
    }

    pub(crate) fn retained_position(&self, seq: u64) -> Position {
        Position { stream: self.retained_created.load(Ordering::Relaxed), seq }
    }

    /// One limit of the account, or the lowest among its tiers. `None` if it has none.
    async fn lowest_limit(&self, limit: fn(AccountLimits) -> i64) -> Result<Option<i64>, StoreError> {
        let account = self.call(call::account_info()).await?;
        let limits = account.tiers.values().map(|tier| tier.limits).chain([account.limits]);
        Ok(limits.map(limit).filter(|max| *max > 0).min())
    }

    /// Calls the JetStream API, and retries while it is unavailable. The request must be idempotent.
    pub(crate) async fn call<R>(&self, call: Call<R>) -> Result<R, StoreError> {
        self.retrying(|| self.streams.call(&call)).await
    }

    /// Like [`Self::call`]; `None` if the stream or consumer does not exist.
    pub(crate) async fn call_if_exists<R>(&self, call: Call<R>) -> Result<Option<R>, StoreError> {
        self.retrying(|| self.streams.call_if_exists(&call)).await
    }

    /// The last sequence of a stream.
    pub(crate) async fn last_seq(&self, stream: &Stream) -> Result<u64, StoreError> {
        Ok(self.retrying(|| self.streams.last_seq(stream.name)).await?.0)
    }

    /// Stores a message, which must have an id, and returns its sequence.
    pub(crate) async fn write(&self, message: Message) -> Result<u64, StoreError> {
        // A write always gets a response, also if its leader dies. A duplicate is an earlier attempt of this write.
        Ok(self.retrying_after(self.timeout(), || self.streams.store(message.clone())).await?.seq.0)
    }

    /// The last message on a subject.
    pub(crate) async fn last(&self, stream: &Stream, subject: &str) -> Result<Option<Record>, StoreError> {
        let request = GetRequest::from(MessageSelector::Last(subject));
        Ok(self.retrying(|| self.streams.read_direct(stream.name, &request)).await?.records.pop())
    }

    /// The first messages from a sequence on that match a filter.
    pub(crate) async fn page(&self, stream: &Stream, filter: &str, from: Seq) -> Result<Page, StoreError> {
        let read = Read { from, filter, messages_max: PAGE_MESSAGES_MAX, bytes_max: PAGE_BYTES_MAX };
        let request = read.request();
        self.retrying(|| self.streams.read_direct(stream.name, &request)).await
    }

    /// Like [`Self::page`], for a stream with one message per subject. Up to a number of matches, the stream finds them in its
    /// index, and reads none of the messages between them.
    pub(crate) async fn latest(&self, stream: &Stream, filter: &str, from: Seq) -> Result<Page, StoreError> {
        let (multi_last, max_bytes) = (vec![filter.to_owned()], LATEST_BYTES_MAX.into());
        let few = GetRequest { seq: from.0, multi_last, max_bytes, ..GetRequest::default() };
        let indexed = self.retrying(|| async {
            match self.streams.read_direct(stream.name, &few).await {
                Err(Error::Status { code: TOO_MANY_RESULTS, .. }) => Ok(None),
                page => page.map(Some),
            }
        });
        if let Some(page) = indexed.await? {
            return Ok(page);
        }
        let read = Read { from, filter, messages_max: LATEST_MESSAGES_MAX, bytes_max: LATEST_BYTES_MAX };
        let many = read.request();
        self.retrying(|| self.streams.read_direct(stream.name, &many)).await
    }

    /// Repeats an attempt while JetStream is unavailable. A leader that dies does not respond, so an attempt gets only a
    /// part of the time.
    async fn retrying<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.retrying_after(self.timeout() / 2, attempt).await
    }

    async fn retrying_after<T, F>(
        &self,
        attempt_timeout: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let until = clock::monotonic() + self.timeout();
        loop {
            let outcome = timeout(attempt_timeout, attempt()).await;
            match outcome
                .map_or_else(|_| Err(StoreError::timed_out()), |outcome| outcome.map_err(StoreError::from))
            {
                Err(StoreError::Unavailable(_)) if clock::monotonic() < until => {}
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
