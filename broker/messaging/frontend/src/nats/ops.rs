//! Hot path: the client protocol operations.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use levee_auth::{Identity, Rejection};
use levee_protocol::permission::Permissions;
use levee_protocol::subject;
use levee_protocol::wire::{ClientOp, ConnectOptions, PublishOp, Span, encode, quoted};
use levee_router::closing::CloseReason;
use levee_router::crossing::caller::ConnectionTimes;
use levee_router::publisher::{Refusal, RouteId};
use levee_router::stage::Staged;
use levee_router::table::unsubscribe_all;
use levee_router::{ClientInfo, InboundItem, MessageRef, Subscription};
use levee_runtime::clock;

use crate::admission::{self, Admission};
use crate::nats::message_trace::Trace;
use crate::nats::{Ending, READ_MAX, READ_MIN, Session, authenticate, moved};

impl Session {
    /// Executes any op but a publish of an authenticated client. CONNECT is returned, to be handled between
    /// chunks.
    pub(super) fn operate(
        &mut self,
        op: ClientOp,
        buf: &BytesMut,
    ) -> Result<Option<Box<ConnectOptions>>, Ending> {
        self.is_active |= op != ClientOp::Pong;
        if let ClientOp::Connect { json } = op {
            let options = self.options.updated(json.of(buf)).map_err(|error| {
                if error.is_too_deep() {
                    tracing::warn!("{} - CONNECT JSON is nested too deeply", self.handle.label());
                    return Ending::with(CloseReason::ParseError, "CONNECT JSON is nested too deeply");
                }
                tracing::debug!("cid {}: {error}", self.handle.cid);
                Ending::silently(CloseReason::ParseError)
            })?;
            return Ok(Some(Box::new(options)));
        }
        match op {
            ClientOp::Ping => self.ping(),
            ClientOp::Pong => self.pong(),
            ClientOp::Subscribe { subject, queue, sid } => {
                self.subscribe(subject.of(buf), queue.of(buf), sid.of(buf));
            }
            ClientOp::Unsubscribe { sid, max } => self.unsubscribe(sid.of(buf), max),
            ClientOp::Info | ClientOp::Ok => {}
            ClientOp::Err => return Err(Ending::silently(CloseReason::ClientClosed)),
            ClientOp::Publish(_) | ClientOp::Connect { .. } => {}
        }
        Ok(None)
    }

    /// Returns the work done, in message copies.
    #[inline]
    pub(super) fn publish(&mut self, op: &PublishOp, buf: &BytesMut) -> Result<usize, Ending> {
        let op =
            &PublishOp { subject: without_domain(op.subject, buf, self.sessions.domain_prefix()), ..*op };
        let subject = op.subject.of(buf);
        let reply = op.reply.of(buf);
        if op.is_hpub && !self.options.headers {
            return Err(Ending::silently(CloseReason::MessageHeaderViolation));
        }
        self.received.msgs += 1;
        self.received.bytes += (op.header.len() + op.payload.len()) as u64;
        if self.options.pedantic && !subject::is_valid_literal(subject) {
            self.err("Invalid Publish Subject");
        }
        let at = match self.publisher.authorize(subject, reply) {
            Ok(at) => at,
            Err(refusal) => {
                self.report_refusal(refusal, subject, reply);
                return Ok(0);
            }
        };
        if self.is_in_other_account {
            self.log_if_change(subject, op.payload.of(buf));
        }
        if self.options.verbose {
            self.publisher.stage.own().extend_from_slice(encode::OK);
        }
        if !op.header.is_empty()
            && let Some(trace) = Trace::from_header(op.header.of(buf))
        {
            return Ok(self.publish_traced(&trace, subject, op, buf));
        }
        Ok(self.stage_publish(at, subject, op, buf))
    }

    /// Stages a message for all destinations of its route. Returns the number of copies.
    #[inline]
    pub(super) fn stage_publish(
        &mut self,
        at: RouteId,
        subject: &[u8],
        op: &PublishOp,
        buf: &BytesMut,
    ) -> usize {
        let reply = op.reply.of(buf);
        let message = MessageRef { subject, reply, header: op.header.of(buf), payload: op.payload.of(buf) };
        let staged = Staged { message, to: subject, tail: tail(op, buf) };
        let item =
            InboundItem { subject: op.subject, reply: op.reply, header: op.header, payload: op.payload };
        let published = self.publisher.publish(at, &staged, item, self.options.no_responders);
        if published.has_no_responders {
            self.publisher.send_no_responders(subject, reply);
        }
        published.copies
    }

    #[cold]
    fn report_refusal(&mut self, refusal: Refusal, subject: &[u8], reply: &[u8]) {
        match refusal {
            Refusal::NoAccount => {}
            Refusal::Subject => {
                let mapped = self.publisher.take_refused_subject();
                self.violation("Publish to", mapped.as_deref().unwrap_or(subject));
            }
            Refusal::Reply => self.violation("Publish with Reply of", reply),
        }
    }

    fn subscribe(&mut self, subject: &[u8], queue: &[u8], sid: &[u8]) {
        // Earlier messages are routed without this subscription and sent before peers learn of it. A
        // subscription that one of them exhausted frees its sid.
        self.publisher.flush_messages();
        let Some(account) = &self.publisher.account else { return };
        let may_subscribe =
            self.publisher.guard().is_none_or(|guard| guard.permissions().may_subscribe(subject, queue));
        if !may_subscribe || queue == SYSTEM_GROUP {
            self.subscription_violation(subject, queue, sid);
            return;
        }
        let tokens_max = self.limits.max_subscription_tokens;
        if tokens_max > 0 && subject::tokens(subject).count() > tokens_max {
            let text =
                format!("Permissions Violation for Subscription to {}, too many tokens", quoted(subject));
            self.err(&text);
            return;
        }
        if !subject::is_valid_filter(subject) {
            self.err("Invalid Subject");
            return;
        }
        let subscription = {
            let mut owned = self.handle.subscriber.subscriptions.lock();
            if owned.get(sid).is_some_and(|known| known.has_ended())
                && let Some(ended) = owned.remove(sid)
            {
                // The client has its last message, but the publisher may not have removed the subscription
                // yet.
                self.publisher.stage.end(ended);
            }
            if owned.contains_key(sid) {
                // A sid that is in use stays with its subscription.
                None
            } else if self.admission.max_subscriptions().is_some_and(|max| owned.len() as u64 >= max) {
                drop(owned);
                self.err("maximum subscriptions exceeded");
                return;
            } else {
                let narrows = self.publisher.guard().is_some_and(|guard| guard.prepare(subject, queue));
                let subscription = Subscription::new(
                    account,
                    subject,
                    queue,
                    sid,
                    Arc::clone(&self.handle.subscriber),
                    self.publisher.guard().cloned(),
                );
                owned.insert(sid.into(), Arc::clone(&subscription));
                Some((subscription, narrows))
            }
        };
        if let Some((subscription, narrows)) = subscription {
            if narrows {
                self.sessions.router().invalidate_routes();
            }
            if let Some(link) = self.sessions.router().subscribe(&subscription) {
                self.publisher.stage.note_link(link);
            }
            self.refresh();
        }
        self.ok();
    }

    fn unsubscribe(&mut self, sid: &[u8], max: Option<u64>) {
        let known = self.handle.subscriber.subscriptions.lock().get(sid).cloned();
        if let Some(subscription) = known {
            if self.publisher.stage.staged() > 0 {
                // Staged messages count toward its limit.
                self.publisher.flush_messages();
            }
            let goes_on = max.is_some_and(|max| max > 0 && subscription.limit(max));
            if !goes_on {
                self.handle.subscriber.subscriptions.lock().remove(sid);
                self.has_left_group |= !subscription.queue.is_empty();
                self.publisher.stage.end(subscription);
            }
        }
        self.ok();
    }

    fn ping(&mut self) {
        self.publisher.stage.own().extend_from_slice(encode::PONG);
        self.handle.note_ping(&self.options.lang);
        if self.connected && !self.ponged {
            self.ponged = true;
            if self.options.protocol >= 1 {
                let account = &self.client.account;
                let mut info = self.sessions.info_for(&self.handle);
                info.connect_info = true;
                info.account_is_system = *account == self.limits.system_account;
                info.remote_account = account.as_str().to_owned();
                encode::info(self.publisher.stage.own(), &info);
                // From now on INFO may come at any time.
                self.handle.takes_info.store(true, Ordering::Relaxed);
            }
        }
    }

    fn pong(&mut self) {
        let liveness = &self.handle.liveness;
        if liveness.unanswered.swap(0, Ordering::Relaxed) > 0 {
            let round_trip = clock::since(liveness.pinged.load(Ordering::Relaxed)).as_nanos();
            self.set_round_trip(round_trip);
        }
    }

    fn set_round_trip(&mut self, nanos: u128) {
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX).max(1);
        self.handle.liveness.round_trip.store(nanos, Ordering::Relaxed);
        let (started, round_trip) = (Some(self.handle.started), Duration::from_nanos(nanos));
        self.publisher.stage.set_connection_times(ConnectionTimes { started, round_trip });
    }

    /// CONNECT, the first or another one: options, credentials, account.
    pub(super) async fn connect(&mut self, options: ConnectOptions) -> Result<(), Ending> {
        if let Some(text) = options.refusal() {
            let reason = match text {
                "invalid client protocol" => CloseReason::BadClientProtocolVersion,
                "no responders requires headers support" => CloseReason::NoRespondersRequiresHeaders,
                _ => CloseReason::AuthenticationFailure,
            };
            return Err(Ending::with(reason, text));
        }
        // CONNECT arrived in time, however long verifying it takes.
        self.handle.liveness.auth_due.store(0, Ordering::Relaxed);
        let identity = self.identify(&options).await?;
        let identity = identity.map_err(|rejection| self.authentication_failed(&options, &rejection))?;
        let identity = self.enter_requested_account(identity, &options.name)?;
        if self.connected || identity.account != self.client.account {
            // This includes subscriptions made as a guest of another account.
            self.drop_subscriptions();
        }
        if !self.connected {
            // The first estimate of the round trip: from INFO to CONNECT.
            let round_trip = clock::since(self.handle.liveness.accepted.load(Ordering::Relaxed)).as_nanos();
            self.set_round_trip(round_trip);
        }
        if self.sessions.router().homes().is_arriving(&identity.account) {
            Box::pin(self.sessions.wait_for_arrival(&self.handle, &identity, &options.name)).await;
        }
        self.connected = true;
        self.handle.subscriber.headers.store(options.headers, Ordering::Relaxed);
        self.publisher.set_echo(options.echo);
        self.options = options;
        self.become_user(identity)?;
        if !self.handle.subscriber.subscriptions.lock().is_empty() {
            // Publishers' routes cache whether this client accepts headers.
            self.sessions.router().invalidate_routes();
        }
        self.publisher.clear_routes();
        // The user may have been revoked while its login was checked.
        self.may_have_reload = true;
        self.sessions.announce_connect(&self.handle);
        self.ok();
        self.publisher.stage.flush_own();
        Ok(())
    }

    /// Authenticates the client. If it disconnects during a slow check, it stops waiting for a hashing
    /// permit.
    async fn identify(&mut self, options: &ConnectOptions) -> Result<Result<Identity, Rejection>, Ending> {
        self.listener = self.sessions.listener_of(&self.handle);
        let identify = authenticate::identify(&self.listener, None, options, &self.handle);
        tokio::pin!(identify);
        while self.buf.len() < READ_MAX {
            self.buf.reserve(READ_MIN);
            // Cancel safe: what was read is in the buffer.
            tokio::select! {
                biased;
                identity = &mut identify => return Ok(identity),
                read = self.reader.read(&mut self.buf) => match read {
                    Ok(1..) => {}
                    // A client that waits for a response has sent at most a PING.
                    _ if self.buf.len() <= encode::PING.len() => {
                        return Err(Ending::silently(CloseReason::ClientClosed));
                    }
                    _ => break,
                }
            }
        }
        Ok(identify.await)
    }

    /// Closes the connection after authentication failed, for any reason.
    #[cold]
    pub(super) fn authentication_failed(&self, options: &ConnectOptions, rejection: &Rejection) -> Ending {
        if let Some(reason) = self.handle.outbound.ended() {
            // It was closed while it waited, so its credentials were never checked.
            return Ending::silently(reason);
        }
        let claimed = if options.user.is_empty() { &options.nkey } else { &options.user };
        self.handle.refused_user.get_or_init(|| claimed.clone());
        let label = self.handle.label();
        let user = match (&options.user, &options.nkey) {
            (user, _) if !user.is_empty() => format!(" - User {user:?}"),
            // Anything else in this field may be a seed.
            (_, nkey) if nkey.starts_with('U') => format!(" - Nkey {nkey:?}"),
            _ => String::new(),
        };
        let cause =
            if *rejection == Rejection::Credentials { String::new() } else { format!(": {rejection}") };
        tracing::warn!("{label} - authentication error{user}{cause}");
        Ending::unauthorized()
    }

    /// Treats a client that sends an operation without credentials as a guest.
    #[cold]
    pub(super) fn become_guest(&mut self) -> Result<(), Ending> {
        self.listener = self.sessions.listener_of(&self.handle);
        let identity = self.listener.guest(&self.handle).ok_or_else(Ending::unauthorized)?;
        self.become_user(identity)
    }

    /// Fails if the account is at its connection limit, or its clients belong to another site.
    fn become_user(&mut self, identity: Identity) -> Result<(), Ending> {
        // A second CONNECT gives up the place of the first.
        self.admission = Admission::default();
        self.admission = Admission::of_client(&self.sessions, &self.handle, &identity)
            .map_err(|_| Ending::account_full())?;
        let permissions = identity.permissions.clone();
        self.join_account(identity);
        self.set_permissions(permissions);
        if let Some(refusal) = self.sessions.site_refusal(&self.handle) {
            let last_words = moved::refusal_errors(&refusal, &self.options.lang);
            self.handle.outbound.end(CloseReason::Kicked, &last_words);
            return Err(Ending::silently(CloseReason::Kicked));
        }
        Ok(())
    }

    /// Sets the user's permissions. Existing subscriptions and routes are not updated.
    pub(super) fn set_permissions(&mut self, permissions: Option<Arc<Permissions>>) {
        self.publisher.set_guard(self.sessions.permission_checker(permissions));
    }

    /// Applies the limits of its admission, and publishes the client's identity.
    pub(super) fn join_account(&mut self, identity: Identity) {
        self.parser.set_max_payload(self.admission.max_payload());
        let described = ClientInfo {
            name: self.options.name.clone(),
            lang: self.options.lang.clone(),
            version: self.options.version.clone(),
            ..ClientInfo::unnamed(self.handle.cid, self.handle.remote)
        };
        self.client =
            admission::join_account(&self.sessions, &self.handle, &mut self.publisher, identity, described);
    }

    pub(super) fn drop_subscriptions(&mut self) {
        let owned = std::mem::take(&mut *self.handle.subscriber.subscriptions.lock());
        unsubscribe_all(self.sessions.router(), owned.into_values().collect());
    }

    fn ok(&mut self) {
        if self.options.verbose {
            self.publisher.stage.own().extend_from_slice(encode::OK);
        }
    }

    pub(super) fn err(&mut self, text: &str) {
        encode::err(self.publisher.stage.own(), text);
    }

    #[cold]
    pub(super) fn violation(&mut self, what: &str, subject: &[u8]) {
        let subject = quoted(subject);
        self.err(&format!("Permissions Violation for {what} {subject}"));
        self.log_violation(&format!("{what} {subject}"));
    }

    #[cold]
    fn subscription_violation(&mut self, subject: &[u8], queue: &[u8], sid: &[u8]) {
        let mut what = format!("Subscription to {}", quoted(subject));
        if !queue.is_empty() {
            what += &format!(" using queue {}", quoted(queue));
        }
        self.err(&format!("Permissions Violation for {what}"));
        self.log_violation(&format!("{what}, sid {}", quoted(sid)));
    }

    /// Rate-limited, because a client can be refused millions of times per second.
    fn log_violation(&mut self, what: &str) {
        let violations = &mut self.violations;
        if violations.logged_at != 0 && clock::since(violations.logged_at) < VIOLATION_LOG_PAUSE {
            violations.unlogged += 1;
            return;
        }
        violations.logged_at = clock::ticks().max(1);
        let unlogged = match std::mem::take(&mut violations.unlogged) {
            0 => String::new(),
            count => format!(" (and {count} more before)"),
        };
        let label = self.handle.label();
        let (account, user) = (&self.client.account, &self.client.user);
        tracing::warn!("{label} - user {user:?} of {account} - Violation: {what}{unlogged}");
    }
}

/// With a JetStream domain, clients write to key-value and object stores through `$JS.<domain>.API.$KV.>`
/// and `$JS.<domain>.API.$OBJ.>`. Receivers see `$KV.>` and `$OBJ.>`.
#[inline]
pub(crate) fn without_domain(subject: Span, buf: &[u8], domain_prefix: Option<&[u8]>) -> Span {
    let text = subject.of(buf);
    if text.first() == Some(&b'$')
        && let Some(prefix) = domain_prefix
        && let Some(rest) = text.strip_prefix(prefix)
        && (rest.starts_with(b"$KV.") || rest.starts_with(b"$OBJ."))
    {
        return Span { start: subject.start + prefix.len() as u32, end: subject.end };
    }
    subject
}

/// What follows the subject in a PUB is what follows the sid in a MSG, if the client wrote it the usual way: one
/// blank between arguments, sizes without leading zeros, CRLF. Then it is copied in one piece.
#[inline]
pub(crate) fn tail<'a>(op: &PublishOp, buf: &'a [u8]) -> &'a [u8] {
    let body_len = op.header.len() + op.payload.len();
    let sizes = if op.is_hpub { digits(op.header.len()) + 1 + digits(body_len) } else { digits(body_len) };
    let body = if op.is_hpub { op.header.start } else { op.payload.start } as usize;
    let end = op.payload.end as usize + 2;
    let Some(sizes_at) = body.checked_sub(sizes + 2) else { return &[] };
    let is_after = |span: Span| span.end as usize + 1 == sizes_at && buf[sizes_at - 1] == b' ';
    let is_usual = if op.reply.is_empty() {
        is_after(op.subject)
    } else {
        is_after(op.reply) && op.subject.end + 1 == op.reply.start
    };
    // An HPUB without header block is delivered as MSG, which has one size.
    let is_usual = is_usual
        && (!op.is_hpub || (!op.header.is_empty() && buf[sizes_at + digits(op.header.len())] == b' '));
    if !is_usual || buf[body - 2] != b'\r' {
        return &[];
    }
    let start = if op.reply.is_empty() { sizes_at } else { op.reply.start as usize };
    &buf[start..end]
}

#[inline]
fn digits(number: usize) -> usize {
    match number {
        0..10 => 1,
        10..100 => 2,
        100..1000 => 3,
        _ => number.ilog10() as usize + 1,
    }
}

/// The queue group of nats-server's own services, which no client joins.
const SYSTEM_GROUP: &[u8] = b"_sys_";
const VIOLATION_LOG_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use levee_auth::users::{AuthConfig, Secret};
    use levee_config::connection_limits::{ConnectionLimits, SessionLimits};
    use levee_protocol::ids::AccountName;
    use levee_protocol::wire::Parser;
    use levee_protocol::wire::parse::Limits;

    use super::*;
    use crate::nats::testing::Server;

    fn check(line: &str, expected: &str) {
        let Ok(Some((ClientOp::Publish(op), _))) = Parser::new(Limits::default()).next(line.as_bytes(), 0)
        else {
            panic!("{line:?} is not a publish");
        };
        assert_eq!(String::from_utf8_lossy(tail(&op, line.as_bytes())), expected, "{line:?}");
    }

    #[test]
    fn the_usual_publish_is_delivered_as_it_was_written() {
        check("PUB foo 2\r\nhi\r\n", "2\r\nhi\r\n");
        check("PUB foo 0\r\n\r\n", "0\r\n\r\n");
        check("PUB foo bar 12\r\nhello, world\r\n", "bar 12\r\nhello, world\r\n");
        check("HPUB foo 12 14\r\nNATS/1.0\r\n\r\nhi\r\n", "12 14\r\nNATS/1.0\r\n\r\nhi\r\n");
        check("HPUB foo r 12 14\r\nNATS/1.0\r\n\r\nhi\r\n", "r 12 14\r\nNATS/1.0\r\n\r\nhi\r\n");
    }

    #[test]
    fn an_unusual_publish_is_written_anew() {
        for line in [
            "PUB foo  2\r\nhi\r\n",
            "PUB foo\t2\r\nhi\r\n",
            "PUB foo 02\r\nhi\r\n",
            "PUB foo 2 \r\nhi\r\n",
            "PUB foo 2\nhi\r\n",
            "PUB foo  bar 2\r\nhi\r\n",
            "PUB foo bar\t2\r\nhi\r\n",
            "PUB foo bar 2\nhi\r\n",
            "HPUB foo 12\t14\r\nNATS/1.0\r\n\r\nhi\r\n",
            "HPUB foo 012 14\r\nNATS/1.0\r\n\r\nhi\r\n",
            "HPUB foo 0 2\r\nhi\r\n",
        ] {
            check(line, "");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_unidentified_client_does_not_use_the_guest_quota() {
        let account = AccountName::parse("GUESTS").unwrap();
        let auth = AuthConfig {
            token: Some(Secret::new("t0k")),
            guest: Some(Identity::unrestricted(account.clone(), "guest")),
            ..AuthConfig::default()
        };
        let one = ConnectionLimits { max_connections: Some(1), ..ConnectionLimits::default() };
        let limits = SessionLimits { accounts: [(account, one)].into(), ..SessionLimits::default() };
        let server = Server::with(limits, auth);
        let mut silent = server.dial().await;

        let mut guest = server.dial().await;
        guest.send("PING\r\n").await;
        guest.expect("PONG\r\n").await;

        silent.send("PING\r\n").await;
        silent.expect("-ERR 'maximum account active connections exceeded'\r\n").await;
    }

    #[test]
    fn digits_are_counted_as_they_are_written() {
        for number in [0_usize, 1, 9, 10, 99, 100, 999, 1000, 9999, 10_000, 1_048_576] {
            assert_eq!(digits(number), number.to_string().len());
        }
    }
}
