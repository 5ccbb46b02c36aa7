//! Brings account changes to every server. The server that accepts a change sends it to those that are connected. Each
//! server also pulls what it lacks from a peer when that connects, and at an interval.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_cluster::{PeerEvent, Peers};
use levee_config::operator::Resolver;
use levee_frontend::nats::Sessions;
use levee_protocol::ids::NodeId;
use levee_reports::encode;
use levee_reports::system::Server;
use tokio::sync::broadcast::error::RecvError;

use super::error::Error;
use super::store::{Entry, Store, Version};

/// A client's push waits this long for a server that hangs.
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after its start a server waits for a first peer. It may be the first of its cluster to start.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a failed pull is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A response to a pull has this many bytes of JWTs, and one JWT more.
pub(super) const PAGE_BYTES: usize = 4 << 20;

/// One server's part in the exchange.
pub(super) struct Replication {
    pub(super) store: Arc<Store>,
    peers: Arc<Peers>,
    sessions: Weak<Sessions>,
}

/// What one server did with a change.
pub(super) struct Outcome {
    /// The server, as responses describe it.
    pub(super) server: Server,
    pub(super) error: Option<String>,
}

impl Replication {
    pub(super) fn new(store: Arc<Store>, peers: &Arc<Peers>, sessions: &Arc<Sessions>) -> Arc<Self> {
        let replication =
            Arc::new(Self { store, peers: Arc::clone(peers), sessions: Arc::downgrade(sessions) });
        peers.serve(PushAccounts, &replication, |own, Proto(push)| async move {
            let error = own.merge(push.accounts).await.err().map(|error| error.to_string());
            Proto(Pushed { server: encode(&own.server()), error })
        });
        peers.serve(PullAccounts, &replication, |own, Proto(pull)| async move { Proto(own.page(&pull)) });
        replication
    }

    pub(super) fn sessions(&self) -> Option<Arc<Sessions>> {
        self.sessions.upgrade()
    }

    /// This server, as responses describe it.
    pub(super) fn server(&self) -> Server {
        self.sessions().map(|sessions| sessions.server_summary()).unwrap_or_default()
    }

    /// The largest message that the other end of a leaf link is expected to take.
    pub(super) fn max_payload(&self) -> usize {
        self.sessions().map_or(0, |sessions| sessions.limits().max_payload)
    }

    /// The wall-clock time in Unix nanoseconds.
    pub(super) fn now(&self) -> i64 {
        self.sessions().map_or(0, |sessions| sessions.now().0)
    }

    /// Sends changes to the connected servers. Returns the outcomes of those that respond; the others pull later.
    pub(super) async fn push(&self, entries: &[Entry]) -> Vec<Outcome> {
        let accounts = Accounts { accounts: entries.iter().map(AccountState::of).collect(), has_more: false };
        let calls = self
            .connected_peers()
            .into_iter()
            .map(|node| self.peers.call(node, PushAccounts, Proto(accounts.clone()), PUSH_TIMEOUT));
        let outcome = |Proto(Pushed { server, error })| {
            Some(Outcome { server: serde_json::from_str(&server).ok()?, error })
        };
        join_all(calls).await.into_iter().flatten().filter_map(outcome).collect()
    }

    /// Pulls whenever a server connects, and at the interval. Runs until dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let interval = match &self.store.kind {
            Resolver::Full(full) => full.interval,
            Resolver::Memory | Resolver::Url(_) => Duration::from_secs(60),
        };
        let mut events = self.peers.events();
        loop {
            let is_complete = self.pull_from_all().await;
            let peer_up = async {
                while !matches!(events.recv().await, Ok(PeerEvent::Up(_)) | Err(RecvError::Lagged(_))) {}
            };
            let _ = tokio::time::timeout(if is_complete { interval } else { RETRY_INTERVAL }, peer_up).await;
        }
    }

    /// Waits for a link to another server, since one that has just started may know outdated accounts.
    pub(super) async fn wait_for_peer(&self) {
        let mut events = self.peers.events();
        let connected = async {
            while self.peers.peers().is_empty() {
                let _ = events.recv().await;
            }
        };
        if tokio::time::timeout(PEER_TIMEOUT.saturating_sub(self.peers.uptime()), connected).await.is_err() {
            tracing::warn!("no other server is connected yet; using the account JWTs that this server has");
        }
    }

    /// Returns whether every connected server responded.
    pub(super) async fn pull_from_all(&self) -> bool {
        !join_all(self.connected_peers().into_iter().map(|node| self.pull(node))).await.contains(&false)
    }

    async fn pull(&self, node: NodeId) -> bool {
        let mut after = String::new();
        loop {
            let known = self.store.all().iter().map(KnownVersion::of).collect();
            let page = self.peers.call(node, PullAccounts, Proto(Pull { known, after }), PULL_TIMEOUT).await;
            let Ok(Proto(Accounts { accounts, has_more })) = page else { return false };
            let Some(last) = accounts.last() else { return true };
            after = last.key.clone();
            if let Err(error) = self.merge(accounts).await {
                let name = self.peers.name(node).unwrap_or_else(|| node.to_string());
                tracing::warn!("an account JWT from server {name} was not stored: {error}");
            }
            if !has_more {
                return true;
            }
        }
    }

    /// The accounts of which this server has a later state than the caller.
    fn page(&self, pull: &Pull) -> Accounts {
        let known: HashMap<_, _> =
            pull.known.iter().map(|known| (known.key.as_str(), known.version())).collect();
        // The preloads of a memory resolver belong to each server's own configuration.
        let is_memory = self.store.kind == Resolver::Memory;
        let (mut page, mut bytes) = (Accounts::default(), 0);
        for entry in self.store.all() {
            let key = entry.token().key.as_str();
            let is_later = known.get(key).map_or(!is_memory, |known| *known < entry.version());
            if key <= pull.after.as_str() || !is_later || (is_memory && entry.accepted_at == 0) {
                continue;
            }
            if bytes >= PAGE_BYTES {
                page.has_more = true;
                break;
            }
            bytes += entry.token().encoded.len() + entry.deletion.as_deref().map_or(0, str::len);
            page.accounts.push(AccountState::of(&entry));
        }
        page
    }

    /// Verifies and stores another server's accounts. One that fails does not keep the others out.
    async fn merge(&self, accounts: Vec<AccountState>) -> Result<(), Error> {
        let merge_all = move |store: &Store| {
            let mut outcome = Ok(());
            for AccountState { key, jwt, accepted_at, is_deleted, deletion } in accounts {
                let token = store.trust.verify(&jwt).map_err(|error| Error::of_account(&key, error));
                let deletion = deletion.map(Arc::from);
                let entry = token.map(|token| Entry {
                    is_deleted,
                    deletion,
                    ..Entry::new(Arc::new(token), accepted_at)
                });
                // One bad token does not keep the others out.
                let merged = entry.and_then(|entry| store.merge(entry));
                outcome = outcome.and(merged);
            }
            outcome
        };
        self.store.change(merge_all).await
    }

    fn connected_peers(&self) -> Vec<NodeId> {
        self.peers.peers().into_iter().map(|peer| peer.node).collect()
    }
}

struct PushAccounts;

impl Rpc for PushAccounts {
    const CALL: Call = Call::PushAccounts;
    type Request = Proto<Accounts>;
    type Response = Proto<Pushed>;
}

struct PullAccounts;

impl Rpc for PullAccounts {
    const CALL: Call = Call::PullAccounts;
    type Request = Proto<Pull>;
    type Response = Proto<Accounts>;
}

#[derive(Clone, prost::Message)]
struct Accounts {
    /// Ordered by key in the response to a pull.
    #[prost(message, repeated, tag = "1")]
    accounts: Vec<AccountState>,
    #[prost(bool, tag = "2")]
    has_more: bool,
}

#[derive(Clone, prost::Message)]
struct AccountState {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    jwt: String,
    #[prost(int64, tag = "3")]
    accepted_at: i64,
    #[prost(bool, tag = "4")]
    is_deleted: bool,
    #[prost(string, optional, tag = "5")]
    deletion: Option<String>,
}

impl AccountState {
    fn of(entry: &Entry) -> Self {
        let (key, jwt) = (entry.token().key.to_string(), entry.token().encoded.clone());
        let deletion = entry.deletion.as_deref().map(str::to_owned);
        Self { key, jwt, accepted_at: entry.accepted_at, is_deleted: entry.is_deleted, deletion }
    }
}

#[derive(Clone, prost::Message)]
struct Pushed {
    /// JSON.
    #[prost(string, tag = "1")]
    server: String,
    #[prost(string, optional, tag = "2")]
    error: Option<String>,
}

#[derive(Clone, prost::Message)]
struct Pull {
    #[prost(message, repeated, tag = "1")]
    known: Vec<KnownVersion>,
    /// The last key of the previous page.
    #[prost(string, tag = "2")]
    after: String,
}

#[derive(Clone, prost::Message)]
struct KnownVersion {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(int64, tag = "2")]
    issued_at: i64,
    #[prost(int64, tag = "3")]
    accepted_at: i64,
}

impl KnownVersion {
    fn of(entry: &Entry) -> Self {
        let Version { issued_at, accepted_at } = entry.version();
        Self { key: entry.token().key.to_string(), issued_at, accepted_at }
    }

    fn version(&self) -> Version {
        Version { issued_at: self.issued_at, accepted_at: self.accepted_at }
    }
}
