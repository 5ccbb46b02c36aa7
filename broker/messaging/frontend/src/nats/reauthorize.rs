//! Reauthorizes a connected client after a reload or a change of account JWTs. It stays, with the new permissions and
//! limits, if its credentials still admit it to the same account. Otherwise it is disconnected, as on
//! nats-server.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_auth::{Identity, Rejection};
use levee_protocol::permission::Permissions;
use levee_protocol::wire::parse::Limits;
use levee_protocol::wire::quoted;
use levee_router::Subscription;
use levee_router::closing::CloseReason;
use levee_router::table::unsubscribe_all;

use crate::nats::authenticate::{self, PreviousAuth};
use crate::nats::{Ending, Session};

impl Session {
    /// Applies a pending reload, if one was signalled.
    pub(super) async fn apply_pending_reload(&mut self) -> Result<(), Ending> {
        self.may_have_reload = false;
        if self.handle.reload_signal.take() {
            // Boxed, because it is rare and would enlarge every session's future.
            Box::pin(self.reauthorize()).await?;
        }
        Ok(())
    }

    async fn reauthorize(&mut self) -> Result<(), Ending> {
        let listener = self.sessions.listener_of(&self.handle);
        self.limits = self.sessions.limits();
        self.parser.set_limits(Limits {
            max_control_line: self.limits.max_control_line,
            max_payload: self.limits.max_payload,
        });
        if self.publisher.account.is_none() {
            // It has sent nothing yet.
            listener.await_credentials(&self.handle);
            self.listener = listener;
            return Ok(());
        }
        let rechecked =
            self.handle.identity.load().as_ref().and_then(|before| listener.authenticator.recheck(before));
        let identity = if let Some(outcome) = rechecked {
            let identity = outcome.map_err(|rejection| self.revoke(&rejection))?;
            let given = authenticate::credentials(&self.options, &self.handle);
            listener.authenticator.require_proof(identity, given, self.handle.certificate())
        } else if self.connected {
            let known = PreviousAuth { before: &self.listener, user: &self.client.user };
            authenticate::identify(&listener, Some(known), &self.options, &self.handle).await
        } else {
            listener.guest(&self.handle).ok_or(Rejection::Credentials)
        };
        self.listener = listener;
        let identity = identity.map_err(|rejection| self.reauthentication_failed(&rejection))?;
        let name = self.options.name.clone();
        let identity = self.enter_requested_account(identity, &name)?;
        if identity.account != self.client.account {
            return Err(Ending::silently(CloseReason::ClientClosed));
        }
        self.update_identity(identity);
        self.publisher.stage.flush_own();
        Ok(())
    }

    /// Closes a client whose JWT is no longer valid.
    fn revoke(&self, rejection: &Rejection) -> Ending {
        tracing::warn!(
            "{} - closing the connection of user {:?}: {rejection}",
            self.handle.label(),
            self.client.user
        );
        Ending { reason: rejection.into(), error: rejection.error_text() }
    }

    /// Closes a client that failed reauthorization. A removed user gets no error until it reconnects.
    fn reauthentication_failed(&self, rejection: &Rejection) -> Ending {
        let user = &self.options.user;
        if user.is_empty() || self.listener.authenticator.has_user(user) {
            self.authentication_failed(&self.options, rejection)
        } else {
            Ending::silently(CloseReason::ClientClosed)
        }
    }

    fn update_identity(&mut self, identity: Identity) {
        self.admission.renew(&self.sessions, &identity);
        let permissions = identity.permissions.clone();
        self.join_account(identity);
        if self.publisher.guard().map(|guard| guard.permissions()) != permissions.as_deref() {
            self.apply_permissions(permissions);
        }
    }

    /// Applies changed permissions: removes subscriptions that are now denied, and filters deliveries to the
    /// others.
    fn apply_permissions(&mut self, permissions: Option<Arc<Permissions>>) {
        self.set_permissions(permissions);
        let mut forbidden: Vec<Arc<Subscription>> = Vec::new();
        if let Some(guard) = self.publisher.guard() {
            self.handle.subscriber.subscriptions.lock().retain(|_, subscription| {
                let (filter, queue) = (&subscription.filter, &subscription.queue);
                let is_allowed = guard.permissions().may_subscribe(filter, queue);
                if is_allowed {
                    guard.prepare(filter, queue);
                } else {
                    forbidden.push(Arc::clone(subscription));
                }
                is_allowed
            });
        }
        self.handle.subscriber.permissions_changed.store(true, Ordering::Relaxed);
        for subscription in &forbidden {
            self.report_removal(subscription);
        }
        unsubscribe_all(self.sessions.router(), forbidden);
        // Routes to and from the client cache its old permissions.
        self.sessions.router().invalidate_routes();
        self.publisher.clear_routes();
    }

    fn report_removal(&mut self, subscription: &Subscription) {
        let (subject, sid) = (quoted(&subscription.filter), quoted(&subscription.sid));
        let mut queue = String::new();
        if !subscription.queue.is_empty() {
            queue = format!(" using queue {}", quoted(&subscription.queue));
        }
        self.err(&format!("Permissions Violation for Subscription to {subject}{queue} (sid {sid})"));
        let user = &self.client.user;
        tracing::info!("Removed sub {subject}{queue} (sid {sid}) for user {user:?} - not authorized");
    }
}

#[cfg(test)]
mod tests {
    use levee_auth::users::{AuthConfig, User};
    use levee_config::connection_limits::{ConnectionLimits, SessionLimits};
    use levee_protocol::ids::AccountName;
    use levee_protocol::permission::{Grant, GroupFilter};
    use levee_protocol::subject::Filter;

    use super::*;
    use crate::nats::testing::{Client, Server, user, wait_until};

    /// A user that may subscribe to `allow` except for `deny`, and publish only to `allow`.
    fn limited(user: User, allow: &str, deny: &str) -> User {
        let filter = |text: &str| Filter::parse(text).unwrap();
        let entries = |text: &str| vec![GroupFilter { filter: filter(text), queue: None }];
        let mut grant = Grant::default();
        grant.publish.allow = vec![filter(allow)];
        (grant.subscribe.allow, grant.subscribe.deny) = (entries(allow), entries(deny));
        User { permissions: Some(Arc::new(Permissions::new(grant))), ..user }
    }

    fn auth(users: Vec<User>) -> AuthConfig {
        AuthConfig { users, ..AuthConfig::default() }
    }

    async fn client(server: &Server, user: &str, password: &str) -> Client {
        server.client_with(&format!(r#""headers":true,"user":"{user}","pass":"{password}""#)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_reload_closes_only_clients_that_no_longer_authenticate() {
        let hash = |password: &str| bcrypt::hash(password, 4).unwrap();
        let same = hash("same");
        let before = vec![
            user("stays", "pw", "A"),
            user("hashed", &same, "A"),
            user("rehashed", "pw", "A"),
            user("gone", "pw", "A"),
            user("moved", "pw", "A"),
            user("changed", "pw", "A"),
        ];
        let server = Server::with(SessionLimits::default(), auth(before));
        let mut staying = Vec::new();
        for (name, password) in [("stays", "pw"), ("hashed", "same"), ("rehashed", "pw")] {
            staying.push(client(&server, name, password).await);
        }
        let mut gone = client(&server, "gone", "pw").await;
        let mut moved = client(&server, "moved", "pw").await;
        let mut changed = client(&server, "changed", "pw").await;

        let now = vec![
            user("stays", "pw", "A"),
            user("hashed", &same, "A"),
            user("rehashed", &hash("pw"), "A"),
            user("moved", "pw", "B"),
            user("changed", "other", "A"),
        ];
        server.sessions.change(SessionLimits::default(), auth(now));

        gone.expect_end().await;
        moved.expect_end().await;
        changed.expect("-ERR 'Authorization Violation'\r\n").await;
        changed.expect_end().await;
        wait_until("three are left", || server.sessions.connections().len() == 3).await;
        for client in &mut staying {
            client.expect_nothing().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_client_gets_new_permissions_at_once() {
        let users = |ann: User| auth(vec![ann, user("bob", "", "A")]);
        let server = Server::with(SessionLimits::default(), users(user("ann", "", "A")));
        let (mut ann, mut bob) = (client(&server, "ann", "").await, client(&server, "bob", "").await);
        ann.send("SUB a.> 1\r\nSUB b 2\r\n").await;
        ann.expect_nothing().await;
        let say = "PUB a.no 1\r\nx\r\nPUB b 1\r\nx\r\nPUB a.yes 1\r\nx\r\n";
        bob.send(say).await;
        ann.expect("MSG a.no 1 1\r\nx\r\nMSG b 2 1\r\nx\r\nMSG a.yes 1 1\r\nx\r\n").await;

        server.sessions.change(SessionLimits::default(), users(limited(user("ann", "", "A"), "a.>", "a.no")));

        ann.expect("-ERR 'Permissions Violation for Subscription to \"b\" (sid \"2\")'\r\n").await;
        bob.send(say).await;
        ann.expect("MSG a.yes 1 1\r\nx\r\n").await;
        ann.send("PUB b 1\r\nx\r\nSUB b 3\r\n").await;
        ann.expect("-ERR 'Permissions Violation for Publish to \"b\"'\r\n").await;
        ann.expect("-ERR 'Permissions Violation for Subscription to \"b\"'\r\n").await;

        server.sessions.change(SessionLimits::default(), users(user("ann", "", "A")));

        ann.expect_nothing().await;
        bob.send(say).await;
        ann.expect("MSG a.no 1 1\r\nx\r\nMSG a.yes 1 1\r\nx\r\n").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn new_limits_apply_to_connected_clients_and_close_the_excess() {
        let server = Server::start();
        let (mut first, mut last) = (server.client().await, server.client().await);
        let one = ConnectionLimits { max_subscriptions: Some(1), ..ConnectionLimits::default() };
        let limits = SessionLimits {
            max_payload: 5,
            max_connections: 1,
            accounts: [(AccountName::global(), one)].into(),
            ..SessionLimits::default()
        };

        server.sessions.change(limits, AuthConfig::default());

        last.expect("-ERR 'maximum connections exceeded'\r\n").await;
        last.expect_end().await;
        first.send("SUB a 1\r\nSUB a 2\r\nPUB b 5\r\n12345\r\nPUB b 6\r\n").await;
        first.expect("-ERR 'maximum subscriptions exceeded'\r\n").await;
        first.expect("-ERR 'Maximum Payload Violation'\r\n").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_client_must_authenticate_once_a_reload_requires_it() {
        let server = Server::start();
        let mut silent = server.dial().await;
        let limits = SessionLimits { auth_timeout: std::time::Duration::ZERO, ..SessionLimits::default() };

        server.sessions.change(limits, auth(vec![user("ann", "pw", "A")]));

        silent.expect("-ERR 'Authentication Timeout'\r\n").await;
    }
}
