//! Password authentication between nodes, for incoming and outgoing connections.
//!
//! Credentials travel in the request headers, once per link. Nothing else in a request is processed until
//! they are verified.

use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use foldhash::HashMap;
use levee_auth::hashing::Hashing;
use levee_auth::users::Secret;
use levee_config::{Login, Route};
use levee_raft::RaftService;
use levee_router::peer_queue::FRAME_BYTES_MAX;
use levee_runtime::net::tcp;
use levee_runtime::tasks;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::server::NamedService as _;
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Code, Status};

use crate::gate::ClusterConnection;
use crate::proto::peer_server::PeerServer;
use crate::{PeerService, Peers};

/// The credentials required from and presented to other nodes. The default accepts all and presents none.
#[derive(Default)]
pub struct Credentials {
    required: Option<RequiredLogin>,
    /// By address, as the configuration has it.
    routes: HashMap<String, PeerCredentials>,
    /// For nodes without a route, or whose route has no user, while the required password is not known.
    any: Option<PeerCredentials>,
}

impl Credentials {
    /// Builds them from the configured `authorization` and routes.
    #[must_use]
    pub fn new(authorization: Option<&Login>, routes: &[Route]) -> Self {
        let badge = |route: &Route| Some((route.to_string(), PeerCredentials::new(route.login.as_ref()?)));
        Self {
            required: authorization.map(RequiredLogin::new),
            routes: routes.iter().filter_map(badge).collect(),
            any: routes.iter().find_map(|route| route.login.as_ref()).map(PeerCredentials::new),
        }
    }

    /// The default credentials to present: those that this node requires.
    fn default_credentials(&self) -> Option<PeerCredentials> {
        let right = self.required.as_ref().and_then(|asked| asked.verified.get());
        right.or(self.any.as_ref()).cloned()
    }

    async fn admit(&self, given: Option<&BinaryMetadataValue>) -> bool {
        match (&self.required, given) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(asked), Some(given)) => asked.is(given).await,
        }
    }
}

/// User and password in wire form. They are redacted in logs.
#[derive(Clone)]
pub(super) struct PeerCredentials(BinaryMetadataValue);

impl PeerCredentials {
    fn new(login: &Login) -> Self {
        let text = format!("{}\0{}", login.user, login.password);
        Self::given(BinaryMetadataValue::from_bytes(text.as_bytes()))
    }

    fn given(mut value: BinaryMetadataValue) -> Self {
        value.set_sensitive(true);
        Self(value)
    }

    fn is(&self, given: &BinaryMetadataValue) -> bool {
        Secret::new(encoded(&self.0)).is(&encoded(given))
    }

    pub(super) fn insert_into(&self, metadata: &mut MetadataMap) {
        metadata.insert_bin(LOGIN_HEADER, self.0.clone());
    }
}

/// `cluster { authorization {} }`
struct RequiredLogin {
    user: String,
    password: Secret,
    /// User and password in wire form. With a configured hash, this is set when the first node authenticates,
    /// and nothing is hashed afterwards.
    verified: Arc<OnceLock<PeerCredentials>>,
    hashing: Arc<Hashing>,
}

impl RequiredLogin {
    fn new(login: &Login) -> Self {
        let password = Secret::new(login.password.clone());
        let right = OnceLock::new();
        if !password.is_hash() {
            let _ = right.set(PeerCredentials::new(login));
        }
        Self { user: login.user.clone(), password, verified: Arc::new(right), hashing: Hashing::new(1) }
    }

    async fn is(&self, given: &BinaryMetadataValue) -> bool {
        if let Some(right) = self.verified.get() {
            return right.is(given);
        }
        let turn = self.hashing.acquire().await;
        if let Some(right) = self.verified.get() {
            return right.is(given);
        }
        let Some((user, password)) = decoded(given) else { return false };
        let is_user = user == self.user;
        let (hash, right, badge) =
            (self.password.clone(), Arc::clone(&self.verified), PeerCredentials::given(given.clone()));
        let hashed = tasks::offload(move || {
            let is_right = hash.is(&password) && is_user;
            // Hashing continues, and holds the permit, if the node disconnects. Its next attempt finds the
            // result.
            if is_right {
                let _ = right.set(badge);
            }
            drop(turn);
            is_right
        });
        hashed.await.unwrap_or(false)
    }
}

fn encoded(badge: &BinaryMetadataValue) -> String {
    String::from_utf8_lossy(badge.as_encoded_bytes()).into_owned()
}

fn decoded(badge: &BinaryMetadataValue) -> Option<(String, String)> {
    let text = String::from_utf8(badge.to_bytes().ok()?.to_vec()).ok()?;
    let (user, password) = text.split_once('\0')?;
    Some((user.to_owned(), password.to_owned()))
}

impl Peers {
    /// Replaces the required and presented credentials. Existing links stay open.
    pub fn set_credentials(&self, mut credentials: Credentials) {
        if credentials.required.is_some() && credentials.default_credentials().is_none() {
            // Only a hash is configured. The password may be unchanged.
            credentials.any = self.credentials.load().default_credentials();
        }
        self.credentials.store(Arc::new(credentials));
        for peer in self.state.lock().peers.values_mut() {
            // The credentials that the peer accepted may soon change there too.
            peer.credentials = None;
        }
    }

    /// All services of the cluster port, behind authentication.
    #[must_use]
    pub fn services(self: &Arc<Self>, raft: RaftService) -> Routes {
        let all = Routes::new(self.service()).add_service(raft).into_axum_router();
        all.layer(middleware::from_fn_with_state(Arc::clone(self), admit)).into()
    }

    /// The link service, without authentication. Frames can be as large as the largest message.
    pub fn service(self: &Arc<Self>) -> PeerServer<PeerService> {
        PeerServer::new(PeerService::new(Arc::clone(self)))
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .max_encoding_message_size(FRAME_BYTES_MAX)
    }

    /// The credentials to present at an address: those of its route, or those that the node there last
    /// accepted.
    pub(super) fn credentials_for(&self, address: &str) -> Option<PeerCredentials> {
        let credentials = self.credentials.load();
        let taken = || {
            let state = self.state.lock();
            let peer = state.peers.values().find(|peer| peer.address == address);
            peer.and_then(|peer| peer.credentials.clone())
        };
        credentials.routes.get(address).cloned().or_else(taken).or_else(|| credentials.default_credentials())
    }

    fn log_auth_failure(&self, request: &Request, has_badge: bool) {
        let what = if has_badge { "another user or password" } else { "no user and password" };
        let reason =
            format!("{VIOLATION}: it has {what}; all servers need the same `cluster {{ authorization }}`");
        self.log_refusal(request, &reason);
    }

    fn log_refusal(&self, request: &Request, reason: &str) {
        let remote = request.extensions().get::<TcpConnectInfo>().and_then(TcpConnectInfo::remote_addr);
        let remote = remote.map(tcp::canonical);
        if self.refusals.should_log(&format!("{:?} {reason}", remote.map(|remote| remote.ip()))) {
            let at = remote.map_or_else(|| "an unknown address".to_owned(), |remote| remote.to_string());
            tracing::error!("cluster port: refused a server at {at}: {reason}");
        }
    }
}

async fn admit(State(peers): State<Arc<Peers>>, mut request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<ClusterConnection>().cloned();
    if let Some(connection) = &connection {
        // tonic's `remote_addr` looks for this type.
        request.extensions_mut().insert(connection.tcp.clone());
    }
    let metadata = MetadataMap::from_headers(request.headers().clone());
    let is_raft = request.uri().path().split('/').nth(1) == Some(RaftService::NAME);
    if let Err(status) = peers.authorize_request(connection.as_ref(), is_raft.then_some(&metadata)) {
        if status.code() == Code::PermissionDenied {
            peers.log_refusal(&request, status.message());
        }
        return status.into_http();
    }
    let badge = metadata.get_bin(LOGIN_HEADER);
    let is_mapped = peers.tls.get().is_some_and(|tls| tls.maps_user());
    if !is_mapped && !peers.credentials.load_full().admit(badge).await {
        peers.log_auth_failure(&request, badge.is_some());
        return Status::unauthenticated(VIOLATION).into_http();
    }
    let response = next.run(request).await;
    // The Raft service refuses a hello with a status in the response headers. Links end their handshake themselves.
    if let Some(connection) = connection
        && is_raft
        && !response.headers().contains_key(Status::GRPC_STATUS)
    {
        connection.slot.release();
    }
    response
}

const LOGIN_HEADER: &str = "levee-login-bin";
/// The text that nats-server uses.
const VIOLATION: &str = "Authorization Violation";

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use levee_config::Listen;
    use levee_protocol::ids::NodeId;
    use levee_runtime::testing::wait_until;

    use super::*;
    use crate::proto::Identity;
    use crate::testing;

    fn login(user: &str, password: &str) -> Login {
        Login::unrestricted(user.into(), password.into())
    }

    #[tokio::test]
    async fn a_hashed_password_is_hashed_until_a_node_authenticates() {
        let hash = bcrypt::hash("secret", 4).unwrap();
        let asked = RequiredLogin::new(&login("node", &hash));
        let is = async |user: &str, password: &str| {
            asked.is(&PeerCredentials::new(&login(user, password)).0).await
        };

        for (user, password) in [("node", "wrong"), ("other", "secret"), ("node", hash.as_str())] {
            assert!(!is(user, password).await, "{user} {password}");
        }
        assert!(asked.verified.get().is_none());
        assert!(is("node", "secret").await);
        assert!(asked.verified.get().is_some());
        assert!(is("node", "secret").await && !is("node", "wrong").await);
    }

    #[tokio::test]
    async fn a_node_with_only_the_hash_presents_the_first_verified_credentials() {
        let hashed = || {
            let hash = bcrypt::hash("secret", 4).unwrap();
            Credentials::new(Some(&login("node", &hash)), &[])
        };
        let peers = testing::peers(NodeId(1), "", Vec::new());
        let brings = || peers.credentials_for("a:1").and_then(|badge| decoded(&badge.0));
        peers.set_credentials(hashed());
        assert_eq!(brings(), None);

        let (credentials, first) =
            (peers.credentials.load_full(), PeerCredentials::new(&login("node", "secret")));
        // The node disconnects before the result.
        let _ = credentials.admit(Some(&first.0)).now_or_never();

        let right = Some(("node".to_owned(), "secret".to_owned()));
        wait_until("the password is known", || brings() == right).await;
        peers.set_credentials(hashed());
        assert_eq!(brings(), right, "until somebody brings another one");
    }

    #[tokio::test]
    async fn a_node_presents_the_credentials_of_the_route_or_the_last_accepted_or_its_own() {
        let route = |host: &str, login| Route { address: Listen { host: host.into(), port: 1 }, login };
        let routes = [route("a", None), route("b", Some(login("routed", "1")))];
        let (own, hashed) = (login("own", "2"), login("own", "$2a$04$hash"));
        let peers = testing::peers(NodeId(1), "", Vec::new());
        let user_at = |address| Some(decoded(&peers.credentials_for(address)?.0)?.0);
        assert_eq!(user_at("b:1"), None);

        for (authorization, others) in [(Some(&own), "own"), (Some(&hashed), "routed"), (None, "routed")] {
            peers.set_credentials(Credentials::new(authorization, &routes));
            assert_eq!(user_at("a:1").as_deref(), Some(others));
            assert_eq!(user_at("b:1").as_deref(), Some("routed"));
            assert_eq!(user_at("c:1").as_deref(), Some(others));
        }

        peers.register_peer(Identity { node: 2, cluster_address: "c:1".into(), ..Identity::default() }, None);
        peers.state.lock().peers.get_mut(&NodeId(2)).unwrap().credentials =
            Some(PeerCredentials::new(&login("let in", "3")));
        assert_eq!(user_at("c:1").as_deref(), Some("let in"));
    }
}
