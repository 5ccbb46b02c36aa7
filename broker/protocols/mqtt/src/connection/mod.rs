//! Hot path: one client's task. It handles a whole read chunk, then all that has arrived for the client, and flushes once.
//! A QoS 0 message costs no allocation, lock or system call.
//!
//! | file | contents |
//! |---|---|
//! | this one | the loop, its timers, and the end of the connection |
//! | [`handshake`] | CONNECT |
//! | [`receive`], [`held`] | the client's publishes; those that are stored before they are routed |
//! | [`refused`] | the publishes that can never be stored |
//! | [`subscribe`] | SUBSCRIBE and UNSUBSCRIBE |
//! | [`burst`] | many of them in a row |
//! | [`retained`] | the retained messages that a subscription brings |
//! | [`feed`], [`shared`] | the deliveries of consumers; membership in shared subscriptions |
//! | [`deliver`], [`output`] | the messages to the client, and their acknowledgments |

mod burst;
mod deliver;
mod feed;
mod handshake;
mod held;
mod output;
mod receive;
mod refused;
mod retained;
mod shared;
mod subscribe;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures::FutureExt;
use futures::future::OptionFuture;
use levee_frontend::client::Event;
use levee_router::closing::CloseReason;
use levee_router::local_client::Response;
use levee_runtime::clock;
use levee_runtime::net::tcp::ReadHalf;
use prost::Message as _;
use rmqtt_codec::v5;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::burst::Burst;
use self::deliver::Queue;
use self::feed::Feed;
use self::held::Held;
use self::output::Output;
use self::receive::Inbound;
use self::refused::Original;
use self::retained::RetainedReads;
use crate::account::{Account, Accounts, Membership};
use crate::confirm::check_stored;
use crate::ending::Ending;
use crate::frontend::Client;
use crate::packet::{Ack, Frame, Version, control, kind, reason};
use crate::refusal::Refusal;
use crate::session::{Session, WINDOW};
use crate::store::StoreError;
use crate::subscriptions::Subscriptions;
use crate::window::Window;
use crate::writes::Writes;
use crate::{monitoring, reaper};

const READ_MIN: usize = 512;
const READ_MAX: usize = 256 << 10;
/// The timer of a connection without deadlines.
const IDLE: Duration = Duration::from_secs(24 * 3600);

/// Serves a client until it disconnects.
pub(crate) async fn serve(accounts: Arc<Accounts>, client: Box<Client>, mut reader: ReadHalf) {
    let mut input = BytesMut::new();
    // The rare steps are boxed, so that the task of an idle client stays small.
    if let Some(mut connection) =
        Box::pin(handshake::accept(&accounts, client, &mut reader, &mut input)).await
    {
        let Err(ending) = connection.run(&mut reader, input).await;
        Box::pin(connection.finish(ending)).await;
    }
    reader.discard().await;
}

/// A connection that owns its session.
struct Connection {
    client: Box<Client>,
    account: Arc<Account>,
    membership: Membership,
    session: Session,
    version: Version,
    /// Whether the client is an MQTT 3.1.1 bridge, whose subscriptions have No Local and Retain As Published.
    is_bridge: bool,
    /// How long the client may be silent, if there is a limit.
    silence_max: Option<Duration>,
    subscriptions: Subscriptions,
    burst: Burst,
    inbound: Inbound,
    held: Held,
    writes: Writes<Then, Response>,
    /// Only if the session has had a subscription with a consumer.
    feed: Option<Box<Feed>>,
    retained: RetainedReads,
    queue: Queue,
    window: Window,
    output: Output,
}

/// What follows a write.
enum Then {
    Nothing,
    Send(Ack),
    /// The write stores a message with this QoS, so a refusal ends only that message.
    Stored {
        qos: u8,
        original: Option<Box<Original>>,
    },
    /// A message is refused for this cause, and is kept before anything else is acknowledged.
    Keep(Box<Original>, String),
    /// The next acknowledgment gets this reason code.
    Refuse(u8),
    /// A QoS 2 message of which the session has a receipt is published or refused.
    Receipt(u16),
    /// A released QoS 2 message is stored, and the session can drop it.
    Complete(u16),
    /// The window is saved, with the packet ids of the packets that wait for that.
    SendHeld,
}

/// Why the handling of input stopped.
enum Step {
    NeedsInput,
    /// Much is staged, or the time slice is used up.
    Pause,
    /// The first publish under a rate limit waits for its turn.
    NeedsTurn,
    /// A packet whose handling may wait.
    Control(Box<v5::Packet>),
}

impl Connection {
    async fn run(&mut self, reader: &mut ReadHalf, mut input: BytesMut) -> Result<Infallible, Ending> {
        let mut heard = clock::monotonic();
        let mut timer = pin!(sleep_until(heard + IDLE));
        let mut read_size = READ_MIN;
        loop {
            if let Some(held) = self.client.hold_after_pause() {
                held.await;
            }
            if self.client.needs_reauthorization() {
                if let Some(refusal) = self.client.site_refusal() {
                    // The client would send unacknowledged messages to the other site again.
                    Box::pin(self.settle()).await.map_err(|error| self.account.failed(error))?;
                    return Err(Ending::moved(refusal));
                }
                Box::pin(self.reauthorize()).await?;
            }
            if self.burst.is_over() {
                Box::pin(self.end_burst()).await.map_err(|error| self.account.failed(error))?;
            }
            let has_input = match self.handle_input(&mut input)? {
                Step::NeedsInput => false,
                Step::Pause => true,
                Step::NeedsTurn => {
                    Box::pin(self.take_turn()).await?;
                    heard = clock::monotonic();
                    continue;
                }
                Step::Control(packet) => {
                    Box::pin(self.handle_control(*packet, &mut input)).await?;
                    !input.is_empty()
                }
            };
            self.complete_writes().await.map_err(|error| self.account.failed(error))?;
            let has_output = self.deliver().await?;
            self.pull_shared();
            self.extend_ack_wait();
            self.flush().await;

            let is_reading = !has_input && !self.is_write_bound();
            let has_work = has_output || (has_input && !self.is_write_bound());
            if !is_reading {
                heard = clock::monotonic();
            } else if input.is_empty() && (read_size == READ_MIN && input.capacity() > 2 * READ_MIN) {
                input = BytesMut::new();
            }
            input.reserve(read_size);
            let silence_ends = self.silence_max.map(|silence| heard + silence);
            let write_due = self.write_due();
            let feed_due = self.feed.as_ref().and_then(|feed| feed.next_due());
            // A later deadline does not move the timer: it fires early, once.
            let due = [silence_ends, write_due, feed_due, self.burst.ends()]
                .into_iter()
                .flatten()
                .min()
                .unwrap_or(heard + IDLE);
            if due < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due.max(clock::monotonic()));
            }

            // Cancel safe: what was read is in the buffer, and the others only wait.
            let read = tokio::select! {
                read = reader.read(&mut input), if is_reading => read,
                event = self.client.event() => match event {
                    Event::Ready => continue,
                    Event::Closed(close) => return Err(closed_by_server(close)),
                },
                () = self.held.done() => continue,
                () = self.writes.done() => continue,
                Some(()) = OptionFuture::from(self.feed.as_mut().map(|feed| feed.ready())) => continue,
                () = tokio::task::yield_now(), if has_work => continue,
                ending = self.membership.evicted() => return Err(ending),
                () = &mut timer => {
                    let is_past = |due: Option<Instant>| due.is_some_and(|due| due <= clock::monotonic());
                    let timeout = self.account.store.timeout();
                    if self.held.is_overdue(timeout) || self.writes.is_overdue(timeout) {
                        return Err(self.account.failed(StoreError::timed_out()));
                    }
                    if !is_past(silence_ends) {
                        heard = if silence_ends.is_none() { clock::monotonic() } else { heard };
                        continue;
                    }
                    // The client's packets may have waited while this task did.
                    reader.read(&mut input).now_or_never().ok_or_else(keep_alive_timeout)?
                }
            };
            match read {
                Ok(0) => return Err(Ending::silent(CloseReason::ClientClosed)),
                Ok(count) if count >= read_size => read_size = (2 * read_size).min(READ_MAX),
                Ok(count) if count < read_size / 8 => read_size = (read_size / 8).max(READ_MIN),
                Ok(_) => {}
                Err(_) => return Err(Ending::silent(CloseReason::ReadError)),
            }
            heard = clock::monotonic();
        }
    }

    fn handle_input(&mut self, input: &mut BytesMut) -> Result<Step, Ending> {
        let (mut rest, bytes_max) = (&input[..], self.packet_bytes_max());
        let mut publishes = 0;
        let step = loop {
            self.skip(&mut rest);
            let frame = match Frame::first(rest, bytes_max) {
                Ok(Some(frame)) => frame,
                Ok(None) => break Step::NeedsInput,
                Err(refusal) => match self.begin_skip(rest, refusal)? {
                    true => continue,
                    false => break Step::NeedsInput,
                },
            };
            if self.is_write_bound() || self.client.should_flush() {
                break Step::Pause;
            }
            if self.client.needs_turn() && (kind::PUBLISH..=kind::PUBLISH_LAST).contains(&frame.kind()) {
                break Step::NeedsTurn;
            }
            rest = &rest[frame.bytes.len()..];
            match frame.kind() {
                kind::PUBLISH..=kind::PUBLISH_LAST => {
                    self.on_publish(frame)?;
                    publishes += 1;
                }
                kind::PUBREL => self.on_pubrel(Ack::parse(frame, self.version)?.id),
                kind::PUBACK | kind::PUBREC | kind::PUBCOMP => self.on_ack(Ack::parse(frame, self.version)?),
                kind::PINGREQ if frame.body.is_empty() => self.on_ping(),
                _ => break Step::Control(Box::new(control::decode(frame, self.version)?)),
            }
        };
        if publishes > 0 {
            self.account.metrics.received.increment(publishes);
        }
        let handled = input.len() - rest.len();
        input.advance(handled);
        Ok(step)
    }

    async fn take_turn(&mut self) -> Result<(), Ending> {
        self.flush().await;
        // Cancel safe: both only wait.
        tokio::select! {
            taken = self.client.take_turn() => taken.map_err(closed_by_server),
            ending = self.membership.evicted() => Err(ending),
        }
    }

    /// Whether so many writes are in flight that the client has to wait.
    #[inline]
    fn is_write_bound(&self) -> bool {
        self.writes.is_full() || self.held.is_full()
    }

    /// When the oldest write times out.
    fn write_due(&self) -> Option<Instant> {
        let oldest = self.writes.oldest().into_iter().chain(self.held.oldest()).min()?;
        Some(oldest + self.account.store.timeout())
    }

    /// The limit on the part of a packet after its fixed header: a topic, a packet id and a message.
    fn packet_bytes_max(&self) -> usize {
        let limits = self.client.limits();
        limits.max_payload + limits.max_subject + 8
    }

    /// A client pings when it is idle, so its buffers are freed.
    fn on_ping(&mut self) {
        self.client.release_buffers();
        self.held.shrink();
        self.writes.shrink();
        self.queue.shrink();
        self.retained.shrink();
        self.output.shrink();
        self.output.ready().extend_from_slice(&[kind::PINGRESP, 0]);
    }

    async fn handle_control(&mut self, packet: v5::Packet, input: &mut BytesMut) -> Result<(), Ending> {
        match packet {
            v5::Packet::Subscribe(subscribe) => self.on_subscribe(subscribe, input).await,
            v5::Packet::Unsubscribe(unsubscribe) => self.on_unsubscribe(unsubscribe, input).await,
            v5::Packet::Disconnect(disconnect) => {
                let record = &mut self.session.record;
                match disconnect.session_expiry_interval_secs {
                    Some(1..) if record.expiry_secs == 0 => {
                        return Err(Ending::protocol_error(
                            "DISCONNECT gives an expiry to a session without one",
                        ));
                    }
                    expiry => record.expiry_secs = expiry.unwrap_or(record.expiry_secs),
                }
                if disconnect.reason_code == v5::DisconnectReasonCode::NormalDisconnection {
                    record.will = None;
                }
                Err(Ending::silent(CloseReason::ClientClosed))
            }
            v5::Packet::Connect(_) => Err(Ending::protocol_error("a second CONNECT")),
            _ => Err(Ending::protocol_error("a packet that a client must not send")),
        }
    }

    /// Whether the session outlives this connection, so that its state has to be stored.
    fn is_persistent(&self) -> bool {
        self.session.record.expiry_secs > 0
    }

    async fn complete_writes(&mut self) -> Result<(), StoreError> {
        self.advance_held()?;
        while let Some((outcome, then)) = self.writes.take_done() {
            let outcome = outcome.map(|response| check_stored(response).map_err(StoreError::from));
            let completed = match then {
                Then::Receipt(id) if self.inbound.refusal.is_some() => {
                    Box::pin(self.delete_receipt(id)).await
                }
                then => match self.complete_write(outcome, then) {
                    Ok(Some((original, cause))) => Box::pin(self.keep(&original, &cause)).await,
                    other => other.map(drop),
                },
            };
            if completed.is_err() {
                // Nothing may follow a failed write. The client repeats what is not acknowledged.
                (self.held, self.writes) = (Held::new(), Writes::new());
                return completed;
            }
        }
        Ok(())
    }

    /// Returns the message that has to be kept, if one is refused, and the cause.
    fn complete_write(
        &mut self,
        outcome: Option<Result<(), StoreError>>,
        then: Then,
    ) -> Result<Option<(Box<Original>, String)>, StoreError> {
        match outcome {
            Some(Ok(())) if matches!(then, Then::Send(_)) => self.account.request_failure.clear(),
            Some(Err(error)) => {
                let (Then::Stored { qos, original }, Some(refusal)) = (then, Refusal::of(&error)) else {
                    return Err(error);
                };
                self.report(&refusal);
                self.inbound.refusal = (qos > 0).then_some(refusal.code);
                return Ok(original.map(|original| (original, refusal.cause)));
            }
            Some(Ok(())) | None => {}
        }
        match then {
            Then::Nothing | Then::Stored { .. } => {}
            Then::Keep(original, cause) => return Ok(Some((original, cause))),
            Then::Refuse(code) => self.inbound.refusal = Some(code),
            Then::Send(ack) => self.send_ack(ack),
            Then::Receipt(id) => self.complete_receipt(id),
            Then::Complete(id) => self.complete_release(id),
            Then::SendHeld => self.output.saved(),
        }
        Ok(None)
    }

    fn stage_window(&mut self, then: Then) {
        if self.has_own_consumer() {
            // A fence may have been set and lifted since the consumer was provided.
            self.account.store.roles.advance(&mut self.window.provenance);
        }
        let write = self.session.state_write(WINDOW, self.window.saved().encode_to_vec());
        self.writes.stage(Some(write), then);
    }

    /// Sends all that is staged: to other clients, to streams, and to the client. Waits under backpressure.
    async fn flush(&mut self) {
        let backpressure = self.client.flush();
        if self.output.begin_save() {
            self.stage_window(Then::SendHeld);
        }
        self.output.send(&self.client, &self.account.metrics);
        let streams = &self.account.store.streams;
        self.writes.send(|message| streams.requester().send(Vec::new(), message)).await;
        if let Some(feed) = &mut self.feed {
            feed.count_queued(self.queue.bytes());
            feed.send_acks(streams.requester()).await;
        }
        // A bus may still be transforming earlier QoS 0 messages, which the held ones must not overtake.
        OptionFuture::from(backpressure).await;
        self.held.send(&self.account.store).await;
    }

    /// Waits for all writes. They are conditional on the session's record, so this precedes each change of that.
    async fn settle(&mut self) -> Result<(), StoreError> {
        loop {
            self.flush().await;
            let Some(due) = self.write_due() else { return Ok(()) };
            let done = async {
                // Cancel safe: both only wait.
                tokio::select! {
                    () = self.held.done() => {}
                    () = self.writes.done() => {}
                }
            };
            timeout_at(due, done).await.map_err(|_| StoreError::timed_out())?;
            self.complete_writes().await?;
        }
    }

    /// Closes the socket, saves the session and publishes the will.
    async fn finish(mut self: Box<Self>, ending: Ending) {
        drop(self.client.flush());
        self.output.send(&self.client, &self.account.metrics);
        let mut last_words = Vec::new();
        control::put_disconnect(&mut last_words, self.version, &ending, self.output.packet_bytes_max);
        close(&mut self.client, &ending, &last_words);
        if matches!(ending.close, CloseReason::AuthenticationFailure | CloseReason::Revocation) {
            self.session.record.will = None;
        }

        // Otherwise the session would queue more than it has asked for while the client is away.
        if self.burst.is_active()
            && self.is_persistent()
            && ending.close != CloseReason::StorageFailure
            && let Err(error) = self.end_burst().await
        {
            tracing::debug!("{} - failed to narrow an MQTT consumer: {error}", self.client.label());
        }
        self.return_shared();
        if self.is_persistent() {
            self.stage_window(Then::Nothing);
        } else {
            // These end with the session. If the server is the cause, their messages are kept for the client's return.
            let is_servers_fault =
                matches!(ending.close, CloseReason::ServerShutdown | CloseReason::StorageFailure);
            let shared = self.subscriptions.iter().filter(|(_, one)| one.is_shared() && !is_servers_fault);
            self.session.record.subscriptions = shared.map(|(_, one)| one.clone()).collect();
        }
        if let Err(error) = self.settle().await {
            tracing::debug!("{} - failed to complete the last MQTT writes: {error}", self.client.label());
        }
        if ending.code == reason::USE_ANOTHER_SERVER {
            return self.leave_to_other_site();
        }
        self.leave().await;
    }

    /// Leaves the record as it is. The site that takes over treats this server as lost, and so publishes the will once, where
    /// its subscribers are.
    fn leave_to_other_site(&self) {
        if self.session.record.will.is_some() {
            self.account.displaced.lock().insert(self.session.record.connection);
        }
    }

    /// Gives up the session.
    async fn leave(self: Box<Self>) {
        let Self { account, membership, mut session, feed, .. } = *self;
        drop(feed);
        session.record.disconnect(account.store.now());
        match session.advance(&account.store).await {
            Ok(()) => reaper::schedule(&account, session),
            Err(error) => {
                tracing::debug!("failed to save the MQTT session of {:?}: {error}", session.record.client_id);
                // The server or site that took the session has the will.
                let is_taken = matches!(error, StoreError::Conflict | StoreError::Elsewhere(_));
                if let Some(will) = session.record.will.filter(|_| !is_taken) {
                    will.publish(&account.store).await;
                }
            }
        }
        drop(membership);
    }
}

fn closed_by_server(reason: CloseReason) -> Ending {
    if reason == CloseReason::ServerShutdown { Ending::shutting_down() } else { Ending::silent(reason) }
}

fn keep_alive_timeout() -> Ending {
    Ending::new(
        CloseReason::StaleConnection,
        reason::KEEP_ALIVE_TIMEOUT,
        "no packet within the keep-alive interval",
    )
}

/// Closes a client's socket, and logs the reason if the client or the streams are at fault.
fn close(client: &mut Client, ending: &Ending, last_words: &[u8]) {
    monitoring::count_disconnect(ending.close);
    let is_fault = matches!(
        ending.close,
        CloseReason::ProtocolViolation | CloseReason::MaximumPayloadExceeded | CloseReason::StorageFailure
    );
    if is_fault {
        tracing::warn!("{} - closing the MQTT connection: {}", client.label(), ending.text);
    }
    client.close(ending.close, last_words);
}
