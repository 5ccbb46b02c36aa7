//! Authenticates HTTP clients as NATS users. Each user has one client inside the broker, which all of its requests share,
//! so that concurrent requests reach a stream as one batch.

pub(crate) mod author;
pub(crate) mod token;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use http::{StatusCode, header};
use levee_auth::rate_limits::Throttle;
use levee_auth::users::{Credentials, Identity};
use levee_auth::{Authenticator, ClientDetails, RecordedUsers, Rejection};
use levee_config::Config;
use levee_frontend::admission::Admission;
use levee_frontend::nats::Sessions;
use levee_frontend::settings;
use levee_protocol::api::call::{self, SUBJECT_START};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_router::local_client::{LocalUser, Requester};
use levee_router::{ClientInfo, ConnectionKind};
use levee_stream_handle::{Error, Message, Options, Streams};
use parking_lot::RwLock;
use serde_json::Value;

use self::author::Author;
use crate::block::GatewayBlock;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::server::Connection;
use crate::{policy, shares};

/// How long a request waits for JetStream, which itself gives up after 4 s without a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// What a dead letter may have beyond `max_payload`, so that the largest event can still become one.
const ANNOTATION_BYTES_MAX: usize = 32 << 10;

const CLIENT_NAME: &str = "event gateway";

/// The cache of clients starts over at this size, because JWTs and callouts admit any number of users.
const CLIENTS_MAX: usize = 10_000;

/// Account and user. The gateway's own client in an account has no user.
type ClientKey = (AccountName, Option<String>);

/// The users of one configuration.
pub(crate) struct Access {
    sessions: Arc<Sessions>,
    authenticator: Authenticator,
    options: GatewayBlock,
    requires_certificates: bool,
    pub(crate) users: RecordedUsers,
    clients: RwLock<HashMap<ClientKey, Arc<Client>>>,
    /// By the revision of their resource.
    authors: RwLock<HashMap<u64, Arc<Author>>>,
}

impl Access {
    pub(crate) fn new(config: &Config, options: &GatewayBlock, sessions: &Arc<Sessions>) -> Self {
        let tls = options.tls.as_ref();
        let authenticator = sessions.authenticator(settings::auth(config, tls, |types| types.standard));
        Self {
            sessions: Arc::clone(sessions),
            authenticator,
            options: options.clone(),
            requires_certificates: policy::requires_certificates(config),
            users: sessions.recorded_users(config),
            clients: RwLock::default(),
            authors: RwLock::default(),
        }
    }

    async fn authenticate(&self, request: &Parts) -> Result<Arc<Client>, Problem> {
        let authorization = request.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        // Without users, any name would be accepted and get a client of its own.
        let authorization = authorization.filter(|_| self.authenticator.config().is_required());
        let (scheme, value) = authorization.and_then(|value| value.split_once(' ')).unwrap_or_default();
        let basic = scheme
            .eq_ignore_ascii_case("basic")
            .then(|| String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok());
        let given = match &basic {
            Some(basic) => {
                let pair = basic.as_deref().and_then(|pair| pair.split_once(':'));
                let (user, password) =
                    pair.ok_or_else(|| unauthorized("Basic credentials are user:password in Base64"))?;
                Credentials { user, password, ..Credentials::default() }
            }
            None => Credentials { token: value.trim(), ..Credentials::default() },
        };
        let connection = request.extensions.get::<Arc<Connection>>();
        let address = connection.map(|connection| connection.remote.ip().to_canonical());
        let given = Credentials { client: ClientDetails { address, ..ClientDetails::default() }, ..given };
        let certificate = connection.and_then(|connection| connection.certificate.as_ref());
        let identity =
            Box::pin(tokio::time::timeout(TIMEOUT, self.authenticator.authenticate(given, certificate)))
                .await;
        let identity = identity.map_err(|_| Problem::unavailable("too many passwords are being checked"))?;
        let identity = identity.map_err(|rejection| {
            if let Some(connection) =
                connection.filter(|connection| authorization.is_some() && connection.is_first_failure())
            {
                let (remote, user) = (connection.remote, given.user);
                tracing::warn!(
                    "{remote} - event gateway - authentication error - User {user:?}: {rejection}"
                );
            }
            unauthorized("the credentials are missing or wrong")
        })?;
        let secret = if given.user.is_empty() { given.token } else { given.password };
        if secret.is_empty() || policy::is_default_sentinel(&identity, given.token) {
            self.admit_anonymous(request, connection)?;
        }
        Ok(self.client((identity.account.clone(), Some(identity.user.clone())), identity))
    }

    /// Applies the [`policy`] to a request that presented no secret.
    fn admit_anonymous(&self, request: &Parts, connection: Option<&Arc<Connection>>) -> Result<(), Problem> {
        if connection.is_some_and(|connection| connection.certificate.is_some()) {
            return Ok(());
        }
        if self.requires_certificates {
            return Err(unauthorized(
                "this server requires client certificates, so a request needs a password, a token, or a certificate that \
                 event_gateway.tls verifies",
            ));
        }
        let peer = connection.map(|connection| connection.remote.ip().to_canonical());
        policy::check_host(&self.options, peer, request).map_err(|name| {
            let detail =
                format!("a request without credentials is refused for {name:?}; add it to allowed_hosts");
            Problem::new(StatusCode::FORBIDDEN, detail)
        })
    }

    /// Resolves when the JWT of a client's user expires or is revoked, or when its token expires. Cancel safe.
    pub(crate) async fn revoked(&self, client: &Client) -> Rejection {
        let validity =
            client.token_expires.map_or(Duration::MAX, |at| at.since(self.sessions.now()).to_std());
        let revoked = tokio::time::timeout(validity, self.authenticator.revoked(&client.identity)).await;
        revoked.unwrap_or_else(|_| Rejection::Other("the token has expired".to_owned()))
    }

    /// An unrestricted client, for what the gateway does itself after it has checked a user's permissions.
    pub(crate) fn own_client(&self, account: &AccountName) -> Arc<Client> {
        self.client((account.clone(), None), Identity::unrestricted(account.clone(), ""))
    }

    fn client(&self, key: (AccountName, Option<String>), identity: Identity) -> Arc<Client> {
        // Two JWTs of one user may grant different rights.
        let is_usable = |client: &&Arc<Client>| !client.streams.is_closed() && client.identity == identity;
        if let Some(client) = self.clients.read().get(&key).filter(is_usable) {
            return Arc::clone(client);
        }
        let client =
            Client::start(&self.sessions, identity, None, |client| client.is_own_work = key.1.is_none());
        let mut clients = self.clients.write();
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }
        clients.insert(key, Arc::clone(&client));
        client
    }
}

fn unauthorized(detail: &str) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, detail)
}

/// A user's connection to the broker.
pub struct Client {
    /// The user.
    pub identity: Identity,
    /// The account's streams, with the user's permissions.
    pub streams: Streams,
    /// The queue of `streams`.
    pub requester: Requester,
    /// The rate limits of the user and its account.
    pub throttle: Throttle,
    /// The limit on the headers and payload of a message.
    pub max_payload: usize,
    /// When the token expires with which it authenticated.
    token_expires: Option<Timestamp>,
}

impl Client {
    /// Starts a client for the requests that `sender` has sent over NATS.
    pub(crate) fn for_sender(sessions: &Sessions, identity: Identity, sender: &ClientInfo) -> Arc<Self> {
        Self::start(sessions, identity, None, |client| {
            (client.remote, client.kind) = (sender.remote, sender.kind);
            client.name.clone_from(&sender.name);
        })
    }

    /// Starts a client for one request that changes something, so that its audit records name the address and the protocol.
    pub fn connected_from(&self, address: SocketAddr, kind: ConnectionKind) -> Arc<Self> {
        self.described(self.identity.clone(), |client| (client.remote, client.kind) = (Some(address), kind))
    }

    /// Starts a client without restrictions in this user's name, for changes whose permission the gateway has checked.
    pub(crate) fn privileged(&self) -> Arc<Self> {
        let identity = Identity::unrestricted(self.account().clone(), self.identity.user.clone());
        // The subjects come from buses that another user may have written, so it may not operate the cluster.
        self.described(identity, |client| (client.permissions, client.is_unrestricted) = (None, false))
    }

    fn described(&self, identity: Identity, describe: impl FnOnce(&mut ClientInfo)) -> Arc<Self> {
        let streams = self.streams.described(describe);
        let (requester, throttle) = (streams.requester().clone(), self.throttle.clone());
        Arc::new(Self { identity, streams, requester, throttle, ..*self })
    }

    /// Starts a client with this name in advisories. Its user chooses the subjects, so it may operate the cluster. The gateway's
    /// own clients may not, because their subjects come from buses that another user may have written.
    pub fn named(sessions: &Sessions, identity: Identity, name: &str) -> Arc<Self> {
        let is_unrestricted = identity.permissions.is_none();
        Self::start(sessions, identity, None, |client| {
            name.clone_into(&mut client.name);
            client.is_unrestricted = is_unrestricted;
        })
    }

    fn until(sessions: &Sessions, identity: Identity, token_expires: Timestamp) -> Arc<Self> {
        Self::start(sessions, identity, Some(token_expires), |_| {})
    }

    fn start(
        sessions: &Sessions,
        identity: Identity,
        token_expires: Option<Timestamp>,
        describe: impl FnOnce(&mut ClientInfo),
    ) -> Arc<Self> {
        let admission = Admission::uncounted(sessions, &identity);
        let max_payload = admission.max_payload();
        let mut user = local_user(sessions, &identity, max_payload + ANNOTATION_BYTES_MAX);
        describe(&mut user.client);
        let throttle = admission.throttle().clone();
        let streams =
            Streams::start(sessions.router(), user, Options { timeout: TIMEOUT, ..Options::default() });
        Arc::new(Self {
            requester: streams.requester().clone(),
            streams,
            identity,
            throttle,
            max_payload,
            token_expires,
        })
    }

    /// The user's account.
    pub fn account(&self) -> &AccountName {
        &self.identity.account
    }

    /// Whether the user may publish to this subject.
    pub fn may_publish(&self, subject: &str) -> bool {
        self.identity
            .permissions
            .as_ref()
            .is_none_or(|permissions| permissions.may_publish(subject.as_bytes()))
    }

    /// Whether the user's subscribe permissions deny messages of this subject.
    pub fn is_denied(&self, subject: &[u8]) -> bool {
        self.identity
            .permissions
            .as_ref()
            .is_some_and(|permissions| permissions.denies_delivery(subject, b""))
    }

    /// Fails unless the user may publish to this subject.
    pub fn require(&self, subject: &str) -> Result<(), Problem> {
        if self.may_publish(subject) {
            return Ok(());
        }
        Err(Error::Forbidden(subject.to_owned()).into())
    }

    /// Fails unless the user may send this request to the JetStream API.
    pub fn require_api(&self, endpoint: Endpoint, arguments: &[&str]) -> Result<(), Problem> {
        self.require(&endpoint.target(arguments).subject())
    }

    /// Fails unless the user may create this consumer, in either form of the request.
    pub(crate) fn require_consumer(
        &self,
        stream: &str,
        name: &str,
        filter: Option<&str>,
    ) -> Result<(), Problem> {
        let create = Endpoint::ConsumerCreate.target(&[stream, name]).subject();
        if filter.is_some_and(|filter| self.may_publish(&format!("{create}.{filter}"))) {
            return Ok(());
        }
        self.require(&create)
    }

    /// Passes JSON to `$JS.API.<endpoint>` and back. A body of `null` is none. [`Self::streams`] has the typed calls.
    pub async fn api(&self, endpoint: &str, body: &Value) -> Result<Value, Problem> {
        let payload = if body.is_null() { String::new() } else { body.to_string() };
        let subject = format!("{SUBJECT_START}{endpoint}").into();
        let response =
            self.streams.request(Message { subject, payload: payload.into(), ..Message::default() }).await?;
        call::check(&response.payload).map_err(Error::from)?;
        serde_json::from_slice(&response.payload).map_err(Problem::unavailable)
    }
}

/// A user as the router sees it. Its requests have many addresses, so it shows none.
pub(crate) fn local_user(sessions: &Sessions, identity: &Identity, max_payload: usize) -> LocalUser {
    let client = ClientInfo {
        kind: ConnectionKind::Http,
        user: identity.user.clone(),
        permissions: identity.permissions.clone(),
        name: CLIENT_NAME.to_owned(),
        ..ClientInfo::internal(identity.account.clone())
    };
    LocalUser { client, domain_prefix: sessions.domain_prefix().map(Into::into), max_payload }
}

/// The authenticated client of a request.
#[derive(Clone)]
pub(crate) struct Caller(pub(crate) Arc<Client>);

impl FromRequestParts<Arc<Gateway>> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, gateway: &Arc<Gateway>) -> Result<Self, Problem> {
        // A request that came over NATS or from the console has its client already.
        if let Some(caller) = request.extensions.remove::<Self>() {
            return Ok(caller);
        }
        let client =
            match token::presented(&request.method, &request.uri, &request.headers).map(str::to_owned) {
                Some(token) => Box::pin(token::redeem(gateway, &token, request)).await?,
                None => gateway.settings().access.authenticate(request).await?,
            };
        shares::request::authenticated(&gateway.shares, &request.extensions, client.account())?;
        Ok(Self(client))
    }
}

/// Like [`Caller`], for a route that manages resources. The client of a change has the request's address.
pub(crate) struct Manager(pub(crate) Arc<Client>);

impl FromRequestParts<Arc<Gateway>> for Manager {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, gateway: &Arc<Gateway>) -> Result<Self, Problem> {
        let Caller(client) = Caller::from_request_parts(request, gateway).await?;
        Ok(Self(match request.extensions.get::<Arc<Connection>>().filter(|_| !request.method.is_safe()) {
            Some(connection) => client.connected_from(connection.remote, ConnectionKind::Http),
            None => client,
        }))
    }
}
