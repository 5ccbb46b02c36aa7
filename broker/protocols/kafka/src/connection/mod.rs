//! Hot path: one client's task. Responses keep the order of their requests. Produce requests overlap, and any other request
//! runs alone, as on Kafka.

mod frames;
mod login;
mod scram;
mod unread;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, OptionFuture};
use futures::stream::{FuturesOrdered, StreamExt};
use kafka_protocol::messages::{ApiKey, ProduceRequest};
use kafka_protocol::protocol::{Encodable, HeaderVersion};
use levee_auth::rate_limits::Turn;
use levee_frontend::client::{Client, Event};
use levee_kafka_wire::request::{self, Body, DecodeError, Header, Request};
use levee_kafka_wire::response;
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_runtime::clock;
use levee_runtime::net::tcp::ReadHalf;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use self::frames::{Frame, Frames};
pub(crate) use self::unread::UnreadBytes;
use crate::api::fetch::Fetcher;
use crate::api::produce::Producer;
use crate::error::Code;
use crate::groups::LastCommit;
use crate::server::Server;
use crate::user::User;
use crate::{Settings, api, brokers};

/// The socket is not read while this many Produce requests, or bytes of their records, await their responses.
const IN_FLIGHT_MAX: usize = 128;
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;
/// What the response for a partition counts besides its records. It may have an error message.
const PARTITION_BYTES: u64 = 512;
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// As on Kafka. Clients close their idle connections a minute earlier.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// A client that is sent to another site gets this long to handle its last Metadata response. librdkafka returns to its bootstrap
/// servers when its last connection closes. A response that it handles after that cancels the return, and it never tries again.
const METADATA_SETTLE_TIME: Duration = Duration::from_millis(500);
const CAUSE_CHARS_MAX: usize = 400;

/// Why a connection ends.
pub(crate) struct Closed {
    reason: CloseReason,
    /// For the log.
    cause: Option<String>,
}

/// An encoded response, which is empty if the client expects none.
#[derive(Default)]
pub(crate) struct Reply {
    /// The bytes to send, in order.
    parts: Vec<Vec<u8>>,
    /// The records in it.
    sent: TrafficCount,
    /// Resolves when the client has sent the offsets that its request has announced, or with true when they are overdue.
    pub(crate) offsets_overdue: Option<BoxFuture<'static, bool>>,
}

#[expect(clippy::large_enum_variant, reason = "it is only returned, and a box would cost each request")]
enum Decoded {
    Request(Request),
    /// ApiVersions, which needs no login.
    Answered(Header, Reply),
}

/// A Produce request that waits for its user's rate limits.
struct Throttled {
    turn: BoxFuture<'static, Turn>,
    header: Header,
    request: ProduceRequest,
    reserved: Option<OwnedSemaphorePermit>,
}

struct Connection<'a> {
    client: &'a mut Client<Settings>,
    frames: Frames,
    user: Arc<User>,
    producer: Producer,
    fetcher: Fetcher,
    /// With the bytes of their records.
    produces: FuturesOrdered<BoxFuture<'static, (u64, Result<Reply, Closed>)>>,
    bytes_in_flight: u64,
    unread: unread::Share,
    /// No frame is taken while there is one.
    throttled: Option<Throttled>,
    /// Another request. It starts when `produces` is empty, and no frame is taken meanwhile.
    exclusive: Option<BoxFuture<'static, Result<Reply, Closed>>>,
    /// Whether that is a Metadata request.
    awaits_metadata: bool,
    /// When the last of those was answered.
    metadata_sent_at: Option<Instant>,
    /// From the last reply that had one.
    offsets_overdue: Option<BoxFuture<'static, bool>>,
}

pub(crate) async fn serve(server: Arc<Server>, mut client: Client<Settings>, reader: ReadHalf) {
    let Err(Closed { reason, cause }) = run(server, &mut client, Frames::new(reader)).await;
    if let Some(cause) = cause {
        tracing::warn!("{} - closing a Kafka connection: {cause}", client.label());
    }
    client.close(reason, b"");
}

async fn run(
    server: Arc<Server>,
    client: &mut Client<Settings>,
    mut frames: Frames,
) -> Result<std::convert::Infallible, Closed> {
    if !brokers::registered(&server.jetstream).await {
        return Err(Closed::because(
            CloseReason::ProtocolViolation,
            "this server is not a member of the cluster, or the cluster is not ready",
        ));
    }
    let first = Box::pin(login::run(client, &mut frames)).await?;
    let account = server.account(&client.info().account);
    account.metrics.connections.increment(1);
    let user = Arc::new(User {
        last_commit: LastCommit::default(),
        server,
        account,
        client: client.info().clone(),
        max_payload: client.limits().max_payload,
        listener: client.listener().to_owned(),
    });
    let ((producer, produces), unread) = (Default::default(), unread::Share::of(&user.account.unread));
    let fetcher = Fetcher::new(client.unread_share());
    let mut connection = Connection {
        client,
        frames,
        user,
        producer,
        fetcher,
        produces,
        bytes_in_flight: 0,
        unread,
        throttled: None,
        exclusive: None,
        awaits_metadata: false,
        metadata_sent_at: None,
        offsets_overdue: None,
    };
    first.map_or(Ok(()), |request| connection.take(request, None))?;
    connection.run().await
}

impl Connection<'_> {
    async fn run(&mut self) -> Result<std::convert::Infallible, Closed> {
        let (mut housekeeping, mut active_at) =
            (tokio::time::interval(HOUSEKEEPING_INTERVAL), clock::ticks());
        let mut is_leaving = false;
        loop {
            self.unread.update(self.client.queued_bytes())?;
            if self.client.needs_reauthorization() {
                is_leaving = self.client.site_refusal().is_some();
                Box::pin(self.reauthorize()).await?;
                // Its rate limits may have changed.
                if let Some(Throttled { header, request, reserved, .. }) = self.throttled.take() {
                    self.take(Request { header, body: Body::Produce(request) }, reserved)?;
                }
            }
            // A producer would send unacknowledged records to the other site again.
            if is_leaving && self.produces.is_empty() {
                if let Some(sent_at) = self.metadata_sent_at {
                    tokio::time::sleep_until(sent_at + METADATA_SETTLE_TIME).await;
                }
                return Err(CloseReason::Kicked.into());
            }
            let has_room = self.produces.len() < IN_FLIGHT_MAX && self.bytes_in_flight < IN_FLIGHT_BYTES_MAX;
            let takes_frames = !self.client.is_congested() && has_room && !self.is_busy() && !is_leaving;
            // A producer that wants no acknowledgment may send its last request and disconnect.
            let outlives_client =
                self.throttled.as_ref().is_some_and(|throttled| throttled.request.acks == 0);
            let is_idle = !self.is_busy() && self.produces.is_empty();
            let (frames, budget) = (&mut self.frames, &self.user.account.frame_budget);
            let next_frame = async {
                if takes_frames {
                    frames.next(Some(budget)).await
                } else if outlives_client {
                    std::future::pending().await
                } else {
                    Err(frames.closed().await)
                }
            };
            let exclusive = OptionFuture::from(self.exclusive.as_mut().filter(|_| self.produces.is_empty()));
            let turn = OptionFuture::from(self.throttled.as_mut().map(|throttled| &mut throttled.turn));
            let offsets_overdue = OptionFuture::from(self.offsets_overdue.as_mut().filter(|_| is_idle));
            // All are cancel safe.
            tokio::select! {
                biased;
                event = self.client.event() => if let Event::Closed(reason) = event {
                    return Err(reason.into());
                },
                Some(first) = self.produces.next() => self.acknowledge(first)?,
                Some(reply) = exclusive => {
                    self.exclusive = None;
                    let mut reply = reply?;
                    self.offsets_overdue = reply.offsets_overdue.take().or_else(|| self.offsets_overdue.take());
                    reply.send(self.client);
                    if std::mem::take(&mut self.awaits_metadata) {
                        self.metadata_sent_at = Some(clock::monotonic());
                    }
                }
                Some(turn) = turn => {
                    let Throttled { header, request, .. } = self.throttled.take().expect("it had the turn");
                    self.produce(&header, request, Some(turn));
                }
                frame = next_frame => {
                    let Frame { bytes, reserved } = frame?;
                    active_at = clock::ticks();
                    match decode(bytes)? {
                        Decoded::Request(request) => self.take(request, reserved)?,
                        Decoded::Answered(_, reply) => self.exclusive = Some(std::future::ready(Ok(reply)).boxed()),
                    }
                }
                Some(is_overdue) = offsets_overdue => {
                    self.offsets_overdue = None;
                    // On a thin link, the offsets can be behind a batch that is still arriving.
                    if is_overdue && !self.frames.has_begun() {
                        let cause = "it has not sent its transaction's offsets, and may be waiting for a former coordinator";
                        return Err(Closed::because(CloseReason::StaleConnection, cause));
                    }
                }
                _ = housekeeping.tick() => self.tidy(clock::since(active_at))?,
            }
        }
    }

    fn is_busy(&self) -> bool {
        self.exclusive.is_some() || self.throttled.is_some()
    }

    fn take(
        &mut self,
        Request { header, body }: Request,
        reserved: Option<OwnedSemaphorePermit>,
    ) -> Result<(), Closed> {
        let account = &self.user.account.name;
        if !self.user.server.jetstream.server.accounts().may_have_streams(account) {
            return Err(Closed::because(
                CloseReason::ProtocolViolation,
                format_args!("account {account} has no JetStream"),
            ));
        }
        if let Body::Produce(request) = body {
            match self.client.turn() {
                Some(turn) => self.throttled = Some(Throttled { turn, header, request, reserved }),
                None => self.produce(&header, request, None),
            }
        } else {
            let user = Arc::clone(&self.user);
            self.client.record(TrafficCount::default());
            self.awaits_metadata = matches!(body, Body::Metadata(_));
            let unread = matches!(body, Body::Fetch(_)).then(|| Arc::clone(&user.account.unread));
            let reply = api::respond(user, &self.fetcher, header, body);
            self.exclusive = Some(Box::pin(async move {
                if let Some(unread) = unread {
                    unread.room().await;
                }
                let reply = reply.await;
                drop(reserved);
                reply
            }));
        }
        Ok(())
    }

    fn produce(&mut self, header: &Header, request: ProduceRequest, turn: Option<Turn>) {
        let partitions: usize = request.topic_data.iter().map(|topic| 1 + topic.partition_data.len()).sum();
        let (received, reply) = self.producer.produce(Arc::clone(&self.user), header, request);
        let bytes = received.bytes + partitions as u64 * PARTITION_BYTES;
        self.bytes_in_flight += bytes;
        self.produces.push_back(reply.map(move |reply| (bytes, reply)).boxed());
        if self.producer.take_deferred() {
            self.exclusive = Some(std::future::ready(Ok(Reply::default())).boxed());
        }
        self.client.record(received);
        if let Some(turn) = turn {
            // The next turn waits for the payment.
            drop(turn.charge(received.msgs, received.bytes));
        }
    }

    /// Sends all Produce responses that are ready with one write.
    fn acknowledge(&mut self, first: (u64, Result<Reply, Closed>)) -> Result<(), Closed> {
        let mut all = Vec::new();
        let ready = std::iter::from_fn(|| self.produces.next().now_or_never()?);
        let outcome = std::iter::once(first).chain(ready).try_for_each(|(bytes, reply)| {
            self.bytes_in_flight -= bytes;
            reply.map(|reply| reply.parts.iter().for_each(|part| all.extend_from_slice(part)))
        });
        if !all.is_empty() {
            self.client.send(&mut all, TrafficCount::default());
        }
        outcome
    }

    /// A waiting request has the earlier rights, so a change ends the connection. Clients reconnect and repeat it.
    async fn reauthorize(&mut self) -> Result<(), Closed> {
        self.client.reauthenticate().await.map_err(|_| CloseReason::AuthenticationFailure)?;
        let rights = (&self.client.info().permissions, self.client.limits().max_payload);
        if rights == (&self.user.client.permissions, self.user.max_payload) {
            Ok(())
        } else {
            Err(CloseReason::Revocation.into())
        }
    }

    fn tidy(&mut self, idle: Duration) -> Result<(), Closed> {
        if self.frames.is_overdue() {
            return Err(Closed::because(CloseReason::StaleConnection, "a large frame arrives too slowly"));
        }
        if idle > IDLE_MAX && !self.is_busy() {
            return Err(CloseReason::StaleConnection.into());
        }
        self.frames.shrink();
        self.producer.expire();
        // Every response brings its own buffers, so spare ones are of no use.
        self.client.release_buffers();
        Ok(())
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.user.account.metrics.connections.decrement(1);
        // Their records stay queued, so their share of the budget must stay taken.
        if !self.produces.is_empty() {
            levee_runtime::tasks::spawn(
                "abandoned Kafka requests",
                std::mem::take(&mut self.produces).count(),
            );
        }
    }
}

fn decode(frame: bytes::Bytes) -> Result<Decoded, Closed> {
    let (header, error) = match request::decode(frame) {
        Ok(Request { header, body: Body::ApiVersions(_) }) => (header, 0),
        Ok(request) => return Ok(Decoded::Request(request)),
        // The client tries again with a version from this response.
        Err(DecodeError::UnsupportedVersion(header)) if header.api_key == ApiKey::ApiVersions => {
            (Header { version: 0, ..header }, Code::UnsupportedVersion.code())
        }
        Err(error) => return Err(Closed::because(CloseReason::ParseError, error)),
    };
    let response = response::api_versions().with_error_code(error);
    Reply::new(&header, &response).map(|reply| Decoded::Answered(header, reply))
}

impl Reply {
    pub(crate) fn new<R: Encodable + HeaderVersion>(header: &Header, response: &R) -> Result<Self, Closed> {
        let frame = response::encode(header, response)
            .map_err(|error| Closed::because(CloseReason::WriteError, error))?;
        Ok(Self::of_parts(vec![frame.into()], TrafficCount::default()))
    }

    pub(crate) fn of_parts(parts: Vec<Vec<u8>>, sent: TrafficCount) -> Self {
        Self { parts, sent, offsets_overdue: None }
    }

    pub(crate) fn into_bytes(self) -> bytes::Bytes {
        self.parts.concat().into()
    }

    fn send(self, client: &Client<Settings>) {
        client.send_parts(self.parts, self.sent);
    }
}

impl Closed {
    pub(crate) fn because(reason: CloseReason, cause: impl Display) -> Self {
        Self { reason, cause: Some(cause.to_string().chars().take(CAUSE_CHARS_MAX).collect()) }
    }
}

impl From<CloseReason> for Closed {
    fn from(reason: CloseReason) -> Self {
        Self { reason, cause: None }
    }
}
