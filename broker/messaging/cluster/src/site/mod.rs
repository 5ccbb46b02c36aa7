//! Links between sites: authenticated channels of frames over QUIC. This module knows nothing of streams.
//!
//! ```text
//!   Links::open ─▶ Channel ─▶ QUIC stream ──────────────────────────────▶ handler of Links::serve
//!                     └─▶ relay pipe ─▶ cluster peer ─▶ QUIC stream ────▶
//! ```
//!
//! Every server dials every URL of every remote site, once for each [`Service`], and a connection carries channels in both
//! directions. A server without a connection relays through a cluster peer that has one. A channel delivers its frames in order
//! or fails; retrying is the caller's job. See broker/design/sites.md.

mod bandwidth;
mod channel;
mod congestion;
mod connect;
mod connection;
mod error;
mod handshake;
mod refusal;
mod relay;
mod remote;
mod status;
mod stream;
mod transport;
mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use levee_protocol::ids::AccountName;
use levee_runtime::rng::Rng;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

pub use self::channel::{Channel, ChannelReceiver, ChannelSender};
pub use self::error::LinkError;
use self::refusal::Refusals;
use self::relay::Relay;
use self::remote::Remote;
pub use self::transport::Transport;
use crate::Peers;

/// How long a stopping server waits for its close packets to leave.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// The kind of traffic on a channel. Each has its own connections, so bulk data cannot use up the windows of requests.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Service {
    /// JetStream API requests. The bandwidth limit never delays them.
    Api,
    /// Stream replication.
    Feed,
}

impl Service {
    const ALL: [Self; 2] = [Self::Api, Self::Feed];

    /// The largest frame on a channel of this service.
    #[must_use]
    pub(crate) const fn frame_bytes_max(self) -> usize {
        match self {
            Self::Api => 16 << 20,
            Self::Feed => (64 + 2) << 20,
        }
    }
}

/// A channel that another site opened. The site is authenticated and the account is allowed.
pub struct Incoming {
    /// The site that opened it.
    pub site: String,
    /// The account that it is for.
    pub account: AccountName,
    /// The channel.
    pub channel: Channel,
}

type Handler = Arc<dyn Fn(Incoming) -> BoxFuture<'static, ()> + Send + Sync>;

/// This server's links to other sites. Without configured links it has no remotes.
pub struct Links {
    site: String,
    server: String,
    /// Distinguishes this process from earlier ones with the same server name.
    incarnation: u64,
    peers: Arc<Peers>,
    transport: OnceLock<Transport>,
    remotes: RwLock<BTreeMap<String, Arc<Remote>>>,
    handlers: RwLock<BTreeMap<Service, Handler>>,
    relay: Arc<Relay>,
    refusals: Arc<Refusals>,
    connected: watch::Sender<u64>,
    /// Wakes the task that publishes metrics and adverts when a connection opens or closes.
    changed: Notify,
}

impl Links {
    /// Links without remotes, for the server `server` of the site `site`.
    #[must_use]
    pub fn new(site: &str, server: &str, peers: &Arc<Peers>) -> Arc<Self> {
        Arc::new(Self {
            site: site.to_owned(),
            server: server.to_owned(),
            incarnation: Rng::new().draw(),
            peers: Arc::clone(peers),
            transport: OnceLock::new(),
            remotes: RwLock::default(),
            handlers: RwLock::default(),
            relay: Relay::new(Arc::clone(peers)),
            refusals: Arc::default(),
            connected: watch::Sender::new(0),
            changed: Notify::new(),
        })
    }

    /// Starts dialing. The returned future accepts connections and maintains the links; dropping it closes them.
    pub fn start(
        self: &Arc<Self>,
        transport: Transport,
        config: &levee_config::levee::Links,
    ) -> BoxFuture<'static, ()> {
        assert!(self.transport.set(transport.clone()).is_ok(), "links start once");
        status::describe_metrics();
        relay::listen(self);
        status::answer_peers(self);
        self.reload(config);
        let running = CloseOnDrop(Arc::clone(self));
        Box::pin(async move {
            let links = &running.0;
            tokio::join!(
                connect::accept(links, &transport),
                status::maintain(links),
                transport.follow_files()
            );
        })
    }

    /// Applies the remotes of a new configuration. Channels of removed sites and accounts fail.
    pub fn reload(self: &Arc<Self>, config: &levee_config::levee::Links) {
        let Some(transport) = self.transport.get() else { return };
        let mut remotes = self.remotes.write();
        remotes.retain(|site, remote| {
            let stays = config.remotes.iter().any(|new| new.site == *site && new.tls_name == remote.tls_name);
            if !stays {
                remote.close("the link was removed from the configuration");
            }
            stays
        });
        for settings in &config.remotes {
            let new = || Remote::new(settings, Arc::clone(&self.refusals));
            let remote = remotes.entry(settings.site.clone()).or_insert_with(new);
            remote.configure(settings, |url| connect::dial(self, transport, remote, url));
        }
        self.changed.notify_one();
    }

    /// Closes all connections, so that the other sites need not wait for a timeout.
    pub async fn close(&self) {
        self.close_now();
        if let Some(transport) = self.transport.get() {
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, transport.drained()).await;
        }
    }

    /// This site (the JetStream domain), or empty.
    #[must_use]
    pub fn site(&self) -> &str {
        &self.site
    }

    /// Whether any site is listed under `remotes` now.
    #[must_use]
    pub fn has_remotes(&self) -> bool {
        !self.remotes.read().is_empty()
    }

    /// Whether a site is listed under `remotes` now.
    #[must_use]
    pub fn is_remote(&self, site: &str) -> bool {
        self.remotes.read().contains_key(site)
    }

    /// The remote sites that list this account.
    #[must_use]
    pub fn sites_of(&self, account: &AccountName) -> Vec<String> {
        let remotes: Vec<_> = self.remotes.read().values().cloned().collect();
        remotes.iter().filter(|remote| remote.allows(account)).map(|remote| remote.site.clone()).collect()
    }

    /// Opens a channel, to the remote server `prefer` if this server or a cluster peer has a connection to it.
    ///
    /// Fails at once when there is no connection. Does not wait for a round trip: a refusal by the other site is the error of
    /// the first `recv`.
    pub async fn open(
        &self,
        site: &str,
        account: &AccountName,
        service: Service,
        prefer: Option<&str>,
    ) -> Result<Channel, LinkError> {
        let remote = self.remote(site).ok_or_else(|| LinkError::UnknownSite { site: site.to_owned() })?;
        let grant = remote.grant(account)?;
        for server in prefer.map(Some).into_iter().chain([None]) {
            if let Some(connection) = remote.connection(service, server) {
                let halves = connection.open(account).await.map_err(|failure| grant.error(&failure))?;
                return Ok(Channel::new(halves, service, grant, connection.server.clone()));
            }
            if let Some(route) = self.relay.route(site, service, server) {
                let halves = self.relay.open(&route, site, account, service);
                let halves = halves.map_err(|failure| grant.error(&failure))?;
                return Ok(Channel::new(halves, service, grant, route.server));
            }
        }
        Err(LinkError::Unreachable { site: site.to_owned(), cause: remote.last_error() })
    }

    /// Registers the handler of incoming channels; each runs in its own task. Channels that arrive earlier get
    /// [`LinkError::NotReady`].
    pub fn serve(
        &self,
        service: Service,
        handler: impl Fn(Incoming) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.handlers.write().insert(service, Arc::new(handler));
    }

    /// Changes whenever a connection or a relay route is established, so that callers can retry at once.
    #[must_use]
    pub fn connected(&self) -> watch::Receiver<u64> {
        self.connected.subscribe()
    }

    fn remote(&self, site: &str) -> Option<Arc<Remote>> {
        self.remotes.read().get(site).cloned()
    }

    fn all_remotes(&self) -> Vec<Arc<Remote>> {
        self.remotes.read().values().cloned().collect()
    }

    fn notify_connected(&self) {
        self.connected.send_modify(|count| *count += 1);
    }

    fn close_now(&self) {
        const REASON: &str = "the server is stopping";
        for remote in self.all_remotes() {
            remote.disconnect(REASON);
        }
        if let Some(transport) = self.transport.get() {
            transport.close(REASON);
        }
    }
}

struct CloseOnDrop(Arc<Links>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close_now();
    }
}

#[cfg(test)]
mod tests;
