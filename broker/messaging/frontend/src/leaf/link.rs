//! Hot path: an open link. Like a client's session, it reads large chunks, processes them in place and flushes once per
//! chunk; no lock, allocation or system call per message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use levee_auth::Identity;
use levee_auth::permissions::{PermissionChecker, Verdict};
use levee_protocol::permission::SubscribeGrant;
use levee_protocol::subject::is_valid_filter;
use levee_protocol::wire::{PublishOp, Span, encode, quoted};
use levee_router::closing::CloseReason;
use levee_router::leaf::rules::SubjectRules;
use levee_router::leaf::subscriptions::LeafSubscriptions;
use levee_router::leaf::{self, LOOP_PREFIX, LeafEnd, LinkRules, Origin, Role};
use levee_router::outbound::{Outbound, TrafficCount};
use levee_router::publisher::Publisher;
use levee_router::stage::Staged;
use levee_router::yield_budget::YieldBudget;
use levee_router::{ClientInfo, InboundItem, MessageRef, Subscriber, local_client};
use levee_runtime::tasks;
use parking_lot::Mutex;

use super::documents::{Info, LinkPermissions};
use super::registry::{Counterpart, LeafLinks, LinkHandle};
use crate::admission::{self, Admission};
use crate::nats::{tail, without_domain};
use crate::server_link::STAGED_MAX;
use crate::server_link::connection::Connection;
use crate::server_link::decode::{self, DecodeError, Decoded, Dialect, Op};
use crate::server_link::ending::Ending;
use crate::server_link::error::{parse_info, remote_error};
use crate::server_link::input::{Input, Step};
use crate::server_link::keep_alive::KeepAlive;

const FIRST_PING: Duration = Duration::from_secs(1);

/// What a handshake has agreed on.
pub(super) struct Terms {
    pub(super) id: u64,
    /// The local account, and the user if the other server dialed.
    pub(super) identity: Identity,
    pub(super) counterpart: Counterpart,
    /// The other server's JetStream domain.
    pub(super) domain: String,
    /// The permissions that the hub has reported, if this node dialed.
    pub(super) hub_permissions: Option<LinkPermissions>,
    pub(super) role: Role,
    pub(super) is_isolated: bool,
    pub(super) takes_headers: bool,
    pub(super) outbound: SubscribeGrant,
    pub(super) inbound: SubscribeGrant,
    pub(super) responses: Option<Arc<PermissionChecker>>,
}

/// The task's half of a link. Dropping it closes the link.
pub(super) struct Link {
    /// The hub's last INFO, with its cluster's addresses.
    pub(super) latest_info: Option<Info>,
    links: Arc<LeafLinks>,
    handle: Arc<LinkHandle>,
    end: Arc<LeafEnd>,
    client: Arc<ClientInfo>,
    hub_permissions: Option<LinkPermissions>,
    identity: Identity,
    admission: Admission,
    loop_subject: Vec<u8>,
    /// `None` once the link has ended.
    subscriptions: Option<LeafSubscriptions>,
    publisher: Publisher,
    input: Input,
    received: TrafficCount,
}

impl Link {
    /// Registers a link, and sends `welcome` and then the account's interest.
    pub(super) fn open(
        links: &Arc<LeafLinks>,
        connection: Connection,
        terms: Terms,
        admission: Admission,
        mut welcome: Vec<u8>,
    ) -> Self {
        let Connection { reader, writer, buf, address, .. } = connection;
        let (router, account) = (links.sessions.router(), terms.identity.account.clone());
        let end = Arc::new(terms.end(links));
        let max_pending = links.sessions.limits().max_pending;
        let outbound = Outbound::of_link(writer, max_pending, links.settings().write_deadline);
        let outbound = Arc::new(
            outbound.within(&links.sessions.unread.load_full(), levee_config::memory::is_nearly_full),
        );
        tasks::spawn("leaf link write", Arc::clone(&outbound).write_when_needed());
        let client = ClientInfo {
            name: terms.counterpart.name.clone(),
            ..ClientInfo::unnamed(local_client::next_cid(), address)
        };
        let client = ClientInfo { is_unrestricted: false, ..admission::client_info(&terms.identity, client) };
        let subscriber = Subscriber::for_leaf(client, outbound, Arc::clone(&end));
        subscriber.headers.store(terms.takes_headers, Ordering::Relaxed);
        let handle = Arc::new(LinkHandle {
            id: terms.id,
            subscriber: Arc::clone(&subscriber),
            account: account.clone(),
            address,
            started: links.sessions.now(),
            counterpart: terms.counterpart,
            is_accepted: terms.hub_permissions.is_none(),
            received: Mutex::default(),
            keep_alive: KeepAlive::default(),
        });
        let (label, name) = (handle.label(), &handle.counterpart.name);
        tracing::info!("{label} - Leafnode connection created for account: {account}, with server {name:?}");
        if !terms.domain.is_empty() && terms.domain == links.sessions.info().domain {
            tracing::warn!(
                "{label} - both sides have the JetStream domain {:?}, so neither reaches the other's",
                terms.domain
            );
        }
        let loop_subject = links.loop_subject(&account);
        leaf::encode::interest(&mut welcome, &loop_subject, b"", 1);
        handle.send(welcome);
        let table = router.account(&account);
        let subscriptions = Some(LeafSubscriptions::attach(router, &table, &subscriber));
        links.register(&handle);
        let mut publisher = Publisher::new(Arc::clone(router), Arc::clone(&subscriber));
        publisher.account = Some(table);
        publisher.set_leaf(&end);
        Self {
            latest_info: None,
            links: Arc::clone(links),
            handle,
            end,
            client: subscriber.client(),
            hub_permissions: terms.hub_permissions,
            identity: terms.identity,
            admission,
            loop_subject,
            subscriptions,
            publisher,
            input: Input::new(reader, buf),
            received: TrafficCount::default(),
        }
    }

    /// Serves the link until it breaks, or until `revoked` resolves.
    pub(super) async fn run(&mut self, revoked: impl Future<Output = Ending>) -> Ending {
        let (links, handle, end) = (Arc::clone(&self.links), Arc::clone(&self.handle), Arc::clone(&self.end));
        let outbound = &handle.subscriber.outbound;
        // Cancel safe: the read loop waits only after it has flushed.
        let ending = tokio::select! {
            biased;
            ending = Ending::of_cut_off(outbound) => ending,
            ending = revoked => ending,
            ending = reconfigured(&links, &handle, &end) => ending,
            ending = handle.keep_alive.run(&links.sessions, outbound, FIRST_PING, Duration::MAX) => ending,
            ending = self.read_loop() => ending,
        };
        handle.close(ending.reason, ending.error.as_deref().unwrap_or_default());
        self.unregister();
        let (label, account) = (handle.label(), &handle.account);
        if ending.is_ordinary() {
            tracing::info!("{label} - Leafnode connection closed: {} - Account: {account}", ending.cause);
        } else {
            tracing::warn!("{label} - Leafnode connection closed: {} - Account: {account}", ending.cause);
        }
        self.input.discard().await;
        ending
    }

    fn unregister(&mut self) {
        if self.subscriptions.take().is_some() {
            self.links.unregister(&self.handle);
        }
    }

    async fn read_loop(&mut self) -> Ending {
        self.load_limits();
        if self.admission.needs_turn() {
            self.admission.take_turn().await;
        }
        loop {
            if let Some(held) = self.links.sessions.router().pause_gate().hold() {
                held.await;
            }
            // A reload invalidates all routes.
            if self.publisher.refresh_routes() {
                self.load_limits();
            }
            let buf = std::mem::take(&mut self.input.buf);
            let step = self.process(&buf);
            self.input.buf = buf;
            let full = self.flush();
            let step = match step {
                Ok(step) => step,
                Err(ending) => return ending,
            };
            for capacity in full {
                capacity.await;
            }
            if self.publisher.stage.is_congested() {
                self.publisher.stage.wait_for_drain().await;
            }
            if let Err(ending) = self.input.resume(step, &self.handle.keep_alive).await {
                return ending;
            }
        }
    }

    /// The limits of the account's clients apply to links too, but a hub is bound only by `max_payload`.
    fn load_limits(&mut self) {
        if self.handle.is_accepted {
            self.admission.reload_limits(&self.links.sessions, &self.identity);
        } else {
            self.admission.reload_payload_limit(&self.links.sessions, &self.identity);
        }
    }

    /// Processes the buffer for at most one time slice.
    fn process(&mut self, buf: &[u8]) -> Result<Step, Ending> {
        let mut budget = YieldBudget::default();
        loop {
            let (op, next) =
                match decode::decode(buf, self.input.at, self.admission.max_payload(), Dialect::Leaf)? {
                    Decoded::Op(op, next) => (op, next),
                    Decoded::NeedMore(missing) => return Ok(Step::NeedMore(missing)),
                };
            let should_yield = if let Op::Message { publish, queues, .. } = op {
                let work = self.message(&publish, queues, buf)? + self.publisher.take_looked_up();
                self.admission.is_charge_due(self.received)
                    || self.publisher.stage.staged() > STAGED_MAX
                    || budget.should_yield_after(work)
            } else {
                self.operate(op, buf)?;
                budget.is_time_up()
            };
            self.input.at = next;
            if should_yield {
                return Ok(Step::Pause);
            }
        }
    }

    /// Stages a message. Returns the number of copies.
    #[inline]
    fn message(&mut self, op: &PublishOp, queues: Span, buf: &[u8]) -> Result<usize, Ending> {
        self.received.msgs += 1;
        self.received.bytes += (op.header.len() + op.payload.len()) as u64;
        if !self.admits(op.subject.of(buf))? {
            return Ok(0);
        }
        let to = without_domain(op.subject, buf, self.end.rules.domain_prefix.as_deref());
        let reply = decode::without_gateway_prefix(op.reply, buf);
        let (reply, subject) = decode::split_delivery(reply, buf).unwrap_or((reply, to));
        let (header, payload) = (op.header.of(buf), op.payload.of(buf));
        let message = MessageRef { subject: subject.of(buf), reply: reply.of(buf), header, payload };
        let tail = if reply == op.reply && queues.is_empty() { tail(op, buf) } else { &[] };
        let staged = Staged { message, to: to.of(buf), tail: if subject == to { tail } else { &[] } };
        let item = InboundItem { subject: to, reply, header: op.header, payload: op.payload };
        Ok(decode::with_queue_names(queues, buf, |names| {
            let is_for_services = self.end.service_queue.as_deref().is_none_or(|own| names.contains(&own));
            self.publisher.publish_from_leaf(&staged, names, is_for_services.then_some(item))
        }))
    }

    /// Whether a message is taken. A leaf knows its permissions, so one that exceeds them loses its link.
    #[inline]
    fn admits(&self, subject: &[u8]) -> Result<bool, Ending> {
        let LeafEnd { rules, responses, .. } = &*self.end;
        // The other server may not know that a topic counts, so such a message does not close the link.
        if rules.is_local_jetstream(subject) || !rules.inbound.permits_topic(subject, &rules.frontends) {
            return Ok(false);
        }
        // Both are answers to something that this side has sent.
        let is_exempt = || subject.starts_with(b"$JS.ACK.") || subject.starts_with(b"_R_.");
        if let Some(user) = responses {
            let topic =
                rules.frontends.published_topic(subject).filter(|_| rules.inbound.permits(subject, b""));
            return Ok(user.authorize_publish(topic.unwrap_or(subject)) == Verdict::Allowed
                || is_exempt()
                || user.take_response(subject));
        }
        if rules.inbound.permits(subject, b"") || is_exempt() {
            return Ok(true);
        }
        if self.handle.is_accepted {
            return Err(self.violation("Publish", subject));
        }
        Ok(rules.inbound.permits_some_queue(subject))
    }

    #[cold]
    fn violation(&self, what: &str, subject: &[u8]) -> Ending {
        let error = format!("Permissions Violation for {what} to {}", quoted(subject));
        let cause = format!("user {:?} - {error}", self.client.user);
        Ending::error(CloseReason::ProtocolViolation, &error).because(cause)
    }

    /// Executes any operation but a message.
    fn operate(&mut self, op: Op, buf: &[u8]) -> Result<(), Ending> {
        match op {
            Op::Interest { filter, queue, weight, .. } => {
                return self.interest(filter.of(buf), queue.of(buf), weight);
            }
            Op::Ping => self.publisher.stage.own().extend_from_slice(encode::PONG),
            Op::Pong => drop(self.handle.keep_alive.on_pong()),
            Op::Info { json } => {
                let Some(known) = &self.hub_permissions else { return Ok(()) };
                let info: Info = parse_info(json, buf)
                    .map_err(|cause| Ending::silent(CloseReason::ParseError, cause.to_string()))?;
                if info.connect_info && info.permissions != *known {
                    return Err(Ending::silent(
                        CloseReason::ClientClosed,
                        "its permissions have changed".to_owned(),
                    ));
                }
                self.latest_info = Some(info);
            }
            Op::Err { text } => {
                return Err(Ending::silent(
                    CloseReason::ProtocolViolation,
                    remote_error(text, buf).to_string(),
                ));
            }
            Op::Connect { .. } => return Err(DecodeError::UnknownOperation.into()),
            Op::Ok | Op::Message { .. } => {}
        }
        Ok(())
    }

    fn interest(&mut self, filter: &[u8], queue: &[u8], weight: u32) -> Result<(), Ending> {
        let (Some(subscriptions), rules) = (&self.subscriptions, &self.end.rules) else { return Ok(()) };
        if weight > 0 {
            if filter == self.loop_subject {
                let account = self.handle.account.as_str();
                let error = format!(
                    "Loop detected for leafnode account={account:?}. Delaying attempt to reconnect for 30s"
                );
                return Err(Ending::error(CloseReason::ProtocolViolation, &error));
            }
            let is_exempt = [LOOP_PREFIX, b"_GR_.", b"$GR."].iter().any(|prefix| filter.starts_with(prefix));
            let is_permitted = is_exempt || rules.outbound.permits_interest(filter, queue);
            if !is_permitted && self.handle.is_accepted {
                return Err(self.violation("Subscription", filter));
            }
            // No message could be sent for these.
            if !is_permitted || rules.is_local_jetstream(filter) || !is_valid_filter(filter) {
                return Ok(());
            }
        }
        // Earlier messages are routed without this interest, and sent before peers learn of it.
        self.publisher.flush_messages();
        if let Some(peer) = subscriptions.set(filter, queue, weight) {
            self.publisher.stage.note_link(peer);
        }
        if self.admission.max_subscriptions().is_some_and(|max| subscriptions.len() as u64 > max) {
            return Err(Ending::error(CloseReason::ProtocolViolation, "maximum subscriptions exceeded"));
        }
        Ok(())
    }

    /// Flushes everything that is staged. Returns the futures to await before the next chunk.
    fn flush(&mut self) -> Vec<BoxFuture<'static, ()>> {
        self.publisher.flush_messages();
        let mut full = self.input.consume(&mut self.publisher.stage, &self.client);
        full.extend(self.admission.charge(self.received));
        if self.received.msgs > 0 {
            *self.handle.received.lock() += std::mem::take(&mut self.received);
        }
        full
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.handle.close(CloseReason::ClientClosed, "");
        self.unregister();
    }
}

impl Terms {
    fn end(&self, links: &LeafLinks) -> LeafEnd {
        let (settings, account, cluster) =
            (links.settings(), &self.identity.account, &self.counterpart.cluster);
        let is_named_leaf = self.role == Role::Hub && !cluster.is_empty();
        // The hub may have other links with this node's cluster name.
        let shares_hub = self.role == Role::Leaf && !links.sessions.info().cluster.is_empty();
        LeafEnd {
            role: self.role,
            origin: if is_named_leaf { Origin::named(account, cluster) } else { Origin::unique() },
            is_isolated: self.is_isolated || settings.leaf.is_isolated,
            service_queue: shares_hub.then(|| format!("_levee_{}", links.own_cluster()).into_bytes().into()),
            rules: LinkRules {
                outbound: SubjectRules::new(self.outbound.clone()),
                inbound: SubjectRules::new(self.inbound.clone()),
                domain_prefix: links.sessions.domain_prefix().map(Into::into),
                shares_jetstream: settings.shares_jetstream(account),
                frontends: links.frontend_subjects.load_full(),
            },
            responses: self.responses.clone(),
            cluster: None,
        }
    }
}

/// Resolves when a reload has changed what may cross the link, which then starts anew.
async fn reconfigured(links: &LeafLinks, link: &LinkHandle, end: &LeafEnd) -> Ending {
    let mut reloads = links.settings.subscribe();
    let was_isolating = reloads.borrow().leaf.is_isolated;
    let is_changed = reloads.wait_for(|settings| {
        settings.leaf.is_isolated != was_isolating
            || settings.shares_jetstream(&link.account) != end.rules.shares_jetstream
    });
    // The sender outlives the links.
    let _ = is_changed.await.is_ok();
    Ending::silent(CloseReason::ClientClosed, "its settings have changed".to_owned())
}
