//! The access rules of one configuration: who can log in, and which users operate the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use levee_auth::account_access::AccountAccess;
use levee_auth::users::{Credentials, Identity};
use levee_auth::{Authenticator, ClientDetails, Rejection};
use levee_config::Config;
use levee_config::account::Accounts;
use levee_frontend::nats::Sessions;
use levee_frontend::settings;
use levee_gateway::{Client, Problem, policy};
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

/// How long a login may wait for password hashing, a resolver or an auth callout.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The requests whose contents the reports show to a user of the system account.
const OPERATOR_SUBJECTS: [&str; 4] = [
    "$SYS.REQ.SERVER.PING.VARZ",
    "$SYS.REQ.SERVER.PING.JSZ",
    "$SYS.REQ.SERVER.PING.CONNZ",
    "$SYS.REQ.SERVER.PING.HEALTHZ",
];

pub(crate) struct Policy {
    pub(crate) config: Arc<Config>,
    pub(crate) accounts: Accounts,
    sessions: Arc<Sessions>,
    authenticator: Authenticator,
    /// Set if this port would expose the passwords that TLS protects on the client port.
    login_refusal: Option<String>,
    /// The client that local requests share.
    guest: Mutex<Option<Arc<Client>>>,
    access: AccountAccess,
    /// The clients of users in other accounts: at most one for each user and account of the grants.
    entered: Mutex<BTreeMap<(String, AccountName), Arc<Client>>>,
}

/// What a user logs in with. The secret is never empty, because NATS would then accept `no_auth_user`, or a user whose only
/// credential is its certificate.
pub(super) enum Login {
    Password { user: String, password: String },
    Token(String),
}

impl Policy {
    pub(crate) fn new(config: Arc<Config>, sessions: &Arc<Sessions>) -> Self {
        Self {
            authenticator: sessions.authenticator(settings::auth(&config, None, |types| types.standard)),
            login_refusal: config.console_login_refusal(),
            accounts: Accounts::of(&config),
            access: AccountAccess::of(&config),
            entered: Mutex::default(),
            config,
            sessions: Arc::clone(sessions),
            guest: Mutex::default(),
        }
    }

    /// The monitoring port verifies no client certificates, so the console would be a way around them.
    fn requires_certificates(&self) -> bool {
        policy::requires_certificates(&self.config)
    }

    pub(crate) fn has_users(&self) -> bool {
        self.authenticator.config().is_required()
    }

    pub(super) fn has_logins(&self) -> bool {
        self.has_users() && !self.requires_certificates() && self.login_refusal.is_none()
    }

    pub(super) fn has_guest(&self) -> bool {
        !self.requires_certificates() && self.authenticator.config().anonymous().is_some()
    }

    /// Why an anonymous viewer cannot simply log in or use local access.
    pub(super) fn notice(&self, not_local: Option<&'static str>) -> Option<&str> {
        if self.requires_certificates() {
            return Some("this server requires client certificates, which the console cannot verify");
        }
        self.login_refusal.as_deref().or(not_local)
    }

    /// The client of a NATS client without credentials, if the server accepts those.
    pub(super) fn guest(&self) -> Option<Arc<Client>> {
        let identity = self.authenticator.config().anonymous()?;
        let mut guest = self.guest.lock();
        guest.take_if(|client| client.streams.is_closed());
        Some(Arc::clone(guest.get_or_insert_with(|| self.connect(identity))))
    }

    pub(crate) fn connect(&self, identity: Identity) -> Arc<Client> {
        Client::named(&self.sessions, identity, "web console")
    }

    /// The client of a user in another account. `None` without a grant.
    pub(super) fn enter(&self, own: &Client, account: &str) -> Option<Arc<Client>> {
        let identity = self.access.enter(&own.identity, account)?;
        let key = (identity.user.clone(), identity.account.clone());
        let mut entered = self.entered.lock();
        entered.retain(|_, client| !client.streams.is_closed());
        Some(Arc::clone(entered.entry(key).or_insert_with(|| self.connect(identity))))
    }

    /// The other accounts with JetStream in which a user may act.
    pub(super) fn granted_accounts(&self, own: &Client) -> Vec<&AccountName> {
        let granted = self.access.accounts(&own.identity).into_iter().flatten();
        granted.filter(|account| self.accounts.may_have_streams(account)).collect()
    }

    /// Checks a login, or checks it again after a reload if it had the identity `before`.
    pub(super) async fn authenticate(
        &self,
        login: &Login,
        address: Option<IpAddr>,
        before: Option<&Identity>,
    ) -> Result<Result<Identity, Rejection>, Problem> {
        // Without users, the authenticator accepts any name.
        if !self.has_logins() {
            return Ok(Err(Rejection::Other("the server has no logins".to_owned())));
        }
        let client = ClientDetails { address, name: "web console", ..ClientDetails::default() };
        let given = match login {
            Login::Password { user, password } => {
                Credentials { user, password, client, ..Credentials::default() }
            }
            Login::Token(token) => Credentials { token, client, ..Credentials::default() },
        };
        let outcome = async {
            match before {
                Some(before) => self.authenticator.reauthenticate(before, given, None).await,
                None => self.authenticator.authenticate(given, None).await,
            }
        };
        let outcome = tokio::time::timeout(LOGIN_TIMEOUT, outcome).await;
        let outcome = outcome.map_err(|_| Problem::unavailable("the login could not be checked in time"))?;
        Ok(outcome.and_then(|identity| {
            if policy::is_default_sentinel(&identity, given.token) {
                Err(Rejection::Credentials)
            } else {
                Ok(identity)
            }
        }))
    }

    /// Whether a user's JWT has expired or was revoked.
    pub(super) fn is_revoked(&self, identity: &Identity) -> bool {
        self.authenticator.revoked(identity).now_or_never().is_some()
    }

    /// The name with which a user's NATS clients log in. A token or a JWT has none.
    pub(crate) fn user_name<'a>(&self, client: &'a Client) -> Option<&'a str> {
        let auth = self.authenticator.config();
        Some(client.identity.user.as_str())
            .filter(|name| !name.is_empty() && auth.token.is_none() && auth.operator.is_none())
    }

    /// Whether a user gets the reports of all servers and accounts over NATS.
    pub(crate) fn is_operator(&self, client: &Client) -> bool {
        if self.is_system(client.account()) {
            return OPERATOR_SUBJECTS.iter().all(|subject| client.may_publish(subject));
        }
        *client.account() == self.accounts.operator() && client.identity.permissions.is_none()
    }

    /// Whether a user may close the connections of clients. NATS allows that only in the system account. A server without
    /// users has no login for that account, so there the local operator may.
    pub(crate) fn may_disconnect(&self, client: &Client) -> bool {
        self.is_system(client.account()) || (!self.has_users() && self.is_operator(client))
    }

    pub(crate) fn is_system(&self, account: &AccountName) -> bool {
        account == self.accounts.system()
    }
}
