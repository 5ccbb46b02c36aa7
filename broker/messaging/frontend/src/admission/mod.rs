//! Hot path: what a connection of any protocol holds once it is admitted to an account.

mod http_reader;
pub(crate) mod quota;

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use levee_auth::Identity;
use levee_auth::rate_limits::{Throttle, Turn};
use levee_config::connection_limits::ConnectionLimits;
use levee_router::ClientInfo;
use levee_router::closing::CloseReason;
use levee_router::outbound::TrafficCount;
use levee_router::publisher::Publisher;
use levee_runtime::net::refusals::ConnectionLimit;

pub use self::http_reader::HttpReader;
use self::quota::{ConnectionPermit, ConnectionQuota, Full};
use crate::nats::{SessionHandle, Sessions};

/// A connection's place in its account's quota, and the limits of the server, the account and the user together. Dropping it
/// frees the place. The default has no place and no limits.
#[derive(Debug, Default)]
pub struct Admission {
    permit: Option<ConnectionPermit>,
    limits: ConnectionLimits,
    throttle: Throttle,
    /// The messages and bytes after which the connection waits for its rate limits.
    slice: Option<(u64, u64)>,
    /// It has rate limits, and has not published yet. Without a turn, each new connection would get a slice for free.
    needs_turn: bool,
    /// Until its first messages are charged.
    turn: Option<Turn>,
}

impl Admission {
    /// Admits a user without a place in the quota, for requests that do not keep a connection open.
    #[must_use]
    pub fn uncounted(sessions: &Sessions, identity: &Identity) -> Self {
        let mut admission = Self::default();
        admission.reload_limits(sessions, identity);
        admission
    }

    /// Admits a connection, unless its account has no place left in `quota`.
    pub(crate) fn within(
        quota: &ConnectionQuota,
        sessions: &Sessions,
        identity: &Identity,
    ) -> Result<Self, Full> {
        let permit =
            quota.take(&identity.account).inspect_err(|_| ConnectionLimit::Account.count_refusal())?;
        let admission = Self::uncounted(sessions, identity);
        Ok(Self { permit, needs_turn: admission.is_limited(), ..admission })
    }

    /// Admits a client, or logs that its account is full.
    pub(crate) fn of_client(
        sessions: &Sessions,
        handle: &SessionHandle,
        identity: &Identity,
    ) -> Result<Self, Full> {
        Self::within(sessions.quota(), sessions, identity).inspect_err(|_| {
            tracing::warn!(
                "{} - maximum connections of account {} exceeded",
                handle.label(),
                identity.account
            );
        })
    }

    /// Keeps a client admitted after a reload, even to a full account: the sessions decide which of its clients are closed.
    pub(crate) fn renew(&mut self, sessions: &Sessions, identity: &Identity) {
        self.permit = sessions.quota().renew(&identity.account);
        self.reload_limits(sessions, identity);
    }

    /// Takes the limits of the current configuration.
    pub(crate) fn reload_limits(&mut self, sessions: &Sessions, identity: &Identity) {
        self.limits = sessions.limits().of(&identity.account).within(identity.limits);
        self.throttle = sessions.rate_limits().of(&identity.account, &identity.user);
        self.slice = self.throttle.slice();
    }

    /// Takes only the current `max_payload`, for a hub that this node has dialed.
    pub(crate) fn reload_payload_limit(&mut self, sessions: &Sessions, identity: &Identity) {
        self.limits.max_payload = sessions.limits().of(&identity.account).within(identity.limits).max_payload;
    }

    /// Bytes of a message's header and payload.
    #[inline]
    #[must_use]
    pub fn max_payload(&self) -> usize {
        self.limits.max_payload.and_then(|max| usize::try_from(max).ok()).unwrap_or(usize::MAX)
    }

    /// Subscriptions of the connection.
    #[inline]
    #[must_use]
    pub(crate) fn max_subscriptions(&self) -> Option<u64> {
        self.limits.max_subscriptions
    }

    /// The rate limits of the user and its account.
    #[must_use]
    pub fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    /// Whether it has rate limits.
    #[inline]
    pub(crate) fn is_limited(&self) -> bool {
        self.slice.is_some()
    }

    /// Whether [`take_turn`](Self::take_turn) must precede the next publish.
    #[inline]
    pub(crate) fn needs_turn(&self) -> bool {
        self.needs_turn
    }

    /// Waits for the payments of other connections, and holds up new ones until the next [charge](Self::charge). Cancel safe.
    pub(crate) async fn take_turn(&mut self) {
        self.turn = Some(self.throttle.clone().turn().await);
        self.needs_turn = false;
    }

    /// Like [`take_turn`](Self::take_turn), but returns without the turn at a reload, which may change the limits. Fails if the
    /// connection ends first.
    pub(crate) async fn take_turn_of(&mut self, client: &SessionHandle) -> Result<(), CloseReason> {
        tokio::select! {
            biased;
            _ = client.reload_signal.unless_signalled(self.take_turn()) => Ok(()),
            () = client.outbound.cut_off() => Err(client.outbound.ended().unwrap_or(CloseReason::ClientClosed)),
        }
    }

    /// Whether the messages since the last flush must be [charged](Self::charge) before more are read.
    #[inline]
    pub(crate) fn is_charge_due(&self, received: TrafficCount) -> bool {
        self.slice.is_some_and(|(msgs, bytes)| received.msgs >= msgs || received.bytes >= bytes)
    }

    /// See [`Throttle::turn`]. `None` without rate limits.
    pub(crate) fn turn(&self) -> Option<BoxFuture<'static, Turn>> {
        self.slice.map(|_| self.throttle.clone().turn().boxed())
    }

    /// Counts messages against the rate limits, if there are any. Over a limit, returns a future that resolves when it allows more.
    #[inline]
    pub(crate) fn charge(&mut self, received: TrafficCount) -> Option<BoxFuture<'static, ()>> {
        let TrafficCount { msgs, bytes } = received;
        match self.turn.take() {
            Some(turn) => turn.charge(msgs, bytes),
            None if self.is_limited() && msgs > 0 => self.throttle.clone().charge(msgs, bytes),
            None => None,
        }
    }
}

/// A connection as routing and monitoring see it: its own description, with its user's account and permissions.
#[must_use]
pub(crate) fn client_info(identity: &Identity, described: ClientInfo) -> ClientInfo {
    ClientInfo {
        account: identity.account.clone(),
        user: identity.user.clone(),
        permissions: identity.permissions.clone(),
        is_unrestricted: identity.permissions.is_none(),
        ..described
    }
}

/// Moves an admitted client into its account: it publishes there, and monitoring lists it there.
pub(crate) fn join_account(
    sessions: &Sessions,
    handle: &SessionHandle,
    publisher: &mut Publisher,
    identity: Identity,
    described: ClientInfo,
) -> Arc<ClientInfo> {
    publisher.account = Some(sessions.router().account(&identity.account));
    handle.set_user(identity, described)
}
