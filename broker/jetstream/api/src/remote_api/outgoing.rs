//! The sending side: the requests of one account to one site, in order on one channel.
//!
//! Client sessions encode their requests into a shared buffer. A task opens the channel, writes that buffer and routes the
//! responses; it ends when the channel has been idle for a while. Nothing is sent twice: when the channel fails, every
//! request in flight gets an error, and the next request opens a new channel.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use levee_cluster::site::{Channel, ChannelReceiver, ChannelSender, Links, Service};
use levee_meta::remote_request::frame::{self, Decoder, Frame, Kind};
use levee_meta::remote_request::{CLOSED, link_error};
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::{
    AccountTable, ClientInfo, Inbound, InboundItem, MessageRef, RouteBatch, Router, no_responders,
};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::api::denied_dead_letter::marked_header;
use crate::proxy::requests::encode_client;
use crate::remote_api::in_flight::InFlight;
use crate::remote_api::interest::Changes;
use crate::remote_api::push::{Pushes, Target};
use crate::remote_api::subject::{self, Purpose, Remote};

/// Requests that await a response. Further ones are refused.
const IN_FLIGHT_MAX: usize = 65_536;
/// Waiting pulls, and likewise deliver subjects: each is a subscription at the other site. Further ones are refused.
pub(super) const SUBSCRIPTIONS_MAX: usize = 8192;
/// While more than this waits to be written, the sockets of clients that add to it are not read.
const BUFFER_BYTES_MAX: usize = 4 << 20;
/// The other site sends a heartbeat every second. Clients wait five seconds, and should get an error that names the cause.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// A channel without traffic, requests in flight or deliver subjects is closed after this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const STALLED_HEADER: &str = "Nats-Consumer-Stalled";

pub(super) struct Outgoing {
    router: Arc<Router>,
    links: Arc<Links>,
    site: String,
    account: AccountName,
    table: Arc<AccountTable>,
    state: Mutex<State>,
    changes: Arc<Changes>,
    /// Wakes the task: there is something to write, or interest changed.
    wake: Arc<Notify>,
    /// Notified when the buffer was emptied.
    drained: Notify,
}

#[derive(Default)]
struct State {
    /// Encoded frames that the task has yet to write.
    buffer: Vec<u8>,
    /// The client that the last `Client` frame described.
    client: Option<Arc<ClientInfo>>,
    last_id: u64,
    in_flight: BTreeMap<u64, InFlight>,
    /// How many of those are pulls.
    pulls: usize,
    pushes: Pushes,
    has_task: bool,
}

impl State {
    fn is_idle(&self) -> bool {
        self.buffer.is_empty() && self.in_flight.is_empty() && self.pushes.len() == 0
    }

    fn finish(&mut self, id: u64) {
        if self.in_flight.remove(&id).is_some_and(|request| request.is_pull()) {
            self.pulls -= 1;
            frame::encode(&mut self.buffer, Kind::Unsubscribe, id, MessageRef::default());
        }
    }
}

impl Outgoing {
    pub(super) fn new(
        router: &Arc<Router>,
        links: &Arc<Links>,
        site: &str,
        account: &AccountName,
    ) -> Arc<Self> {
        let wake = Arc::default();
        Arc::new(Self {
            router: Arc::clone(router),
            links: Arc::clone(links),
            site: site.to_owned(),
            account: account.clone(),
            table: router.account(account),
            state: Mutex::default(),
            changes: Changes::new(router, account, &wake),
            wake,
            drained: Notify::new(),
        })
    }

    /// Queues messages of one client. If the buffer is full now, the future completes when it is not.
    pub(super) fn send(
        self: &Arc<Self>,
        from: &Arc<ClientInfo>,
        batch: &Inbound,
        items: &[InboundItem],
    ) -> Option<BoxFuture<'static, ()>> {
        let (mut route, mut subject, now) = (self.router.batch(), Vec::new(), clock::monotonic());
        let mut state = self.state.lock();
        // A pull that the client abandoned before this request must not be served instead of it.
        self.follow_interest(&mut state, now);
        if !state.client.as_ref().is_some_and(|client| Arc::ptr_eq(client, from)) {
            let message = MessageRef { payload: &encode_client(from), ..MessageRef::default() };
            frame::encode(&mut state.buffer, Kind::Client, 0, message);
            state.client = Some(Arc::clone(from));
        }
        for item in items {
            let Some(remote) = Remote::parse(batch.subject(item)) else { continue };
            remote.write_served(&mut subject);
            let (reply, header, payload) = (batch.reply(item), batch.header(item), batch.payload(item));
            let request = MessageRef { subject: &subject, reply, header, payload };
            let marked = marked_header(&self.router, from, request);
            let request = MessageRef { header: marked.as_deref().unwrap_or(header), ..request };
            match Purpose::of(&subject) {
                Some(_) if reply.is_empty() => frame::encode(&mut state.buffer, Kind::Request, 0, request),
                Some(purpose) => {
                    let in_flight = InFlight::new(purpose, from.cid, request, now);
                    self.queue(&mut state, in_flight, request, &mut route);
                }
                None if reply.is_empty() => {}
                None => no_responders(&mut route, &self.account, reply, batch.subject(item)),
            }
        }
        let is_full = state.buffer.len() > BUFFER_BYTES_MAX;
        let had_task = std::mem::replace(&mut state.has_task, true);
        drop(state);
        if !had_task {
            tasks::spawn("API requests to a site", Arc::clone(self).run());
        }
        self.wake.notify_one();
        is_full.then(|| Arc::clone(self).has_capacity().boxed())
    }

    fn queue(
        &self,
        state: &mut State,
        mut in_flight: InFlight,
        request: MessageRef<'_>,
        route: &mut RouteBatch,
    ) {
        if state.in_flight.len() >= IN_FLIGHT_MAX {
            let error = ApiError::remote_limit_reached(&self.site, IN_FLIGHT_MAX, "requests in flight");
            return in_flight.fail(route, &self.account, &error);
        }
        state.last_id += 1;
        let (id, mut kind) = (state.last_id, Kind::Request);
        if in_flight.is_pull() {
            if state.pulls >= SUBSCRIPTIONS_MAX {
                let error =
                    ApiError::remote_limit_reached(&self.site, SUBSCRIPTIONS_MAX, "waiting pull requests");
                return in_flight.fail(route, &self.account, &error);
            }
            in_flight.watch = Some(self.changes.watch(id, request.reply));
            state.pulls += 1;
            kind = Kind::Pull;
        }
        frame::encode(&mut state.buffer, kind, id, MessageRef { reply: b"", ..request });
        let is_abandoned = in_flight.is_pull() && !self.table.has_interest(request.reply);
        state.in_flight.insert(id, in_flight);
        if is_abandoned {
            state.finish(id);
        }
    }

    async fn has_capacity(self: Arc<Self>) {
        loop {
            let drained = self.drained.notified();
            if self.state.lock().buffer.len() <= BUFFER_BYTES_MAX {
                return;
            }
            drained.await;
        }
    }

    async fn run(self: Arc<Self>) {
        loop {
            let Err(cause) = self.use_channel().await else { return };
            self.fail_all(&cause);
            // Only deliver subjects remain. They are renewed after a pause, or with the next request.
            let retry_at = clock::monotonic() + PRUNE_INTERVAL;
            loop {
                {
                    let mut state = self.state.lock();
                    if state.is_idle() {
                        state.has_task = false;
                        return;
                    }
                    if !state.buffer.is_empty() {
                        break;
                    }
                }
                if tokio::time::timeout_at(retry_at, self.wake.notified()).await.is_err() {
                    self.prune(&mut self.state.lock(), clock::monotonic());
                    break;
                }
            }
        }
    }

    /// Returns `Ok` when the channel was idle, and the task is to end.
    async fn use_channel(&self) -> Result<(), ApiError> {
        let opened = self.links.open(&self.site, &self.account, Service::Api, None);
        let opened = tokio::time::timeout(SILENCE_TIMEOUT, opened).await.map_err(|_| self.silence())?;
        let Channel { mut sender, mut receiver, .. } =
            opened.map_err(|error| link_error(&self.site, &error))?;
        let mut reading = std::pin::pin!(self.read(&mut receiver));
        // Either half may be cancelled, because the channel ends with it.
        tokio::select! {
            cause = &mut reading => Err(cause),
            written = self.write(&mut sender) => match written {
                Ok(()) => Ok(()),
                // The reader gets the responses that are still on their way, and the reason for a refusal.
                Err(cause) => Err(tokio::time::timeout(PRUNE_INTERVAL, reading).await.unwrap_or(cause)),
            },
        }
    }

    async fn write(&self, sender: &mut ChannelSender) -> Result<(), ApiError> {
        let mut written_at = clock::monotonic();
        let mut prune_at = written_at + PRUNE_INTERVAL;
        loop {
            let now = clock::monotonic();
            let frames = {
                let mut state = self.state.lock();
                self.follow_interest(&mut state, now);
                if now >= prune_at {
                    self.prune(&mut state, now);
                    prune_at = now + PRUNE_INTERVAL;
                }
                if state.is_idle() && now >= written_at + IDLE_TIMEOUT {
                    (state.has_task, state.client) = (false, None);
                    return Ok(());
                }
                std::mem::take(&mut state.buffer)
            };
            if frames.is_empty() {
                let _ = tokio::time::timeout_at(prune_at, self.wake.notified()).await;
                continue;
            }
            self.drained.notify_waiters();
            frame::send(sender, frames).await.map_err(|error| link_error(&self.site, &error))?;
            written_at = now;
        }
    }

    /// Ends the pulls that no client listens to any more, and updates the subscriptions to deliver subjects.
    fn follow_interest(&self, state: &mut State, now: Instant) {
        for id in self.changes.take() {
            match state.in_flight.get(&id) {
                Some(pull) if self.table.has_interest(&pull.reply) => {}
                Some(_) => state.finish(id),
                None => state.pushes.refresh(id, &self.table, now, &mut state.buffer),
            }
        }
    }

    fn prune(&self, state: &mut State, now: Instant) {
        let expired: Vec<u64> = state
            .in_flight
            .iter()
            .filter(|(_, request)| request.is_expired(now))
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            state.finish(id);
        }
        state.pushes.prune(&self.table, now, &mut state.buffer);
    }

    /// Routes responses until the channel fails. Returns the cause.
    async fn read(&self, receiver: &mut ChannelReceiver) -> ApiError {
        let (mut decoder, mut route) = (Decoder::default(), self.router.batch());
        loop {
            let before = receiver.received_bytes();
            let received = tokio::time::timeout(SILENCE_TIMEOUT, receiver.recv()).await;
            match received {
                Ok(Ok(Some(piece))) => decoder.push(&piece),
                Ok(Ok(None)) => return ApiError::remote_request_failed(&self.site, CLOSED),
                Ok(Err(error)) => return link_error(&self.site, &error),
                Err(_) if receiver.received_bytes() > before => continue,
                Err(_) => return self.silence(),
            }
            if let Err(error) = self.route_frames(&mut decoder, &mut route) {
                tracing::warn!("from site {}: {error}", self.site);
                return ApiError::remote_request_failed(&self.site, error);
            }
            route.flush();
            if route.pressure() {
                route.wait_for_drain().await;
            }
        }
    }

    fn route_frames(&self, decoder: &mut Decoder, route: &mut RouteBatch) -> Result<(), frame::Malformed> {
        let (mut reply, now) = (Vec::new(), clock::monotonic());
        let mut state = self.state.lock();
        while let Some(frame) = decoder.next_frame()? {
            if frame.kind == Kind::Message {
                subject::write_reply(&self.site, &frame.reply, &mut reply);
                self.route_message(&mut state, &frame, &reply, route, now);
            }
        }
        if !state.buffer.is_empty() {
            self.wake.notify_one();
        }
        Ok(())
    }

    fn route_message(
        &self,
        state: &mut State,
        frame: &Frame,
        reply: &[u8],
        route: &mut RouteBatch,
        now: Instant,
    ) {
        let mut message =
            MessageRef { subject: &frame.subject, reply, header: &frame.header, payload: &frame.payload };
        let Some(request) = state.in_flight.get_mut(&frame.id) else {
            let Some(to) = state.pushes.deliver_subject(frame.id).filter(|_| !frame.subject.is_empty())
            else {
                return;
            };
            let stalled = self.stalled_heartbeat(&frame.header);
            route.send(
                &self.account,
                to,
                MessageRef { header: stalled.as_deref().unwrap_or(message.header), ..message },
            );
            return;
        };
        let describes_consumer = matches!(
            request.purpose,
            Purpose::Api(Some(
                Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate | Endpoint::ConsumerInfo
            ))
        );
        if describes_consumer && let Some(target) = Target::of(&frame.payload) {
            if state.pushes.len() >= SUBSCRIPTIONS_MAX {
                let error = ApiError::remote_limit_reached(&self.site, SUBSCRIPTIONS_MAX, "push consumers");
                request.fail(route, &self.account, &error);
                return state.finish(frame.id);
            }
            state.last_id += 1;
            let id = state.pushes.offer(target, request.cid, state.last_id, &self.changes, now);
            state.pushes.refresh(id, &self.table, now, &mut state.buffer);
        }
        let is_last = request.count(&frame.header, now);
        if message.subject.is_empty() {
            message.subject = &request.reply;
        }
        route.send(&self.account, &request.reply, message);
        if is_last {
            state.finish(frame.id);
        }
    }

    /// The heartbeat of a stalled consumer names a flow control subject, which has to lead back to its site too.
    fn stalled_heartbeat(&self, header: &[u8]) -> Option<Vec<u8>> {
        let block = HeaderBlock(header);
        let stalled = block.status().and_then(|_| block.get(STALLED_HEADER))?;
        let (mut rewritten, mut reply) = (HeaderBuilder::from_block(header), Vec::new());
        subject::write_reply(&self.site, stalled, &mut reply);
        rewritten.replace(STALLED_HEADER, reply);
        Some(rewritten.finish())
    }

    fn fail_all(&self, error: &ApiError) {
        let in_flight = {
            let mut state = self.state.lock();
            (state.buffer, state.client, state.pulls) = (Vec::new(), None, 0);
            state.pushes.channel_lost();
            std::mem::take(&mut state.in_flight)
        };
        self.drained.notify_waiters();
        tracing::debug!("account {}: {}", self.account, error.description);
        let mut route = self.router.batch();
        for request in in_flight.values() {
            request.fail(&mut route, &self.account, error);
        }
    }

    fn silence(&self) -> ApiError {
        ApiError::remote_request_failed(
            &self.site,
            format!("no response for {} s", SILENCE_TIMEOUT.as_secs()),
        )
    }
}
