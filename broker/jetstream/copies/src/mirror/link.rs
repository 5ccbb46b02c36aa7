//! Transports to an origin. Within the cluster that is an RPC to its leader, or a user-created consumer
//! ([`Attached`]); to another site it is a feed ([`Remote`]); to another account or domain it is the client
//! protocol ([`External`]).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use levee_broker_core::mirror::{Hindrance, readers};
use levee_cluster::CallError;
use levee_cluster::rpc::Proto;
use levee_cluster::site::Links;
use levee_protocol::api::site::Lag;
use levee_protocol::api::{ApiError, StreamSource, StreamSourceInfo};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::time::Timestamp;
use levee_replica::log::unless_replaced;
use levee_replica::stream::StreamHost;

use crate::mirror::attached::Attached;
use crate::mirror::external::External;
use crate::mirror::origin::{self, OriginRpc};
use crate::mirror::remote::Remote;

/// The RPC timeout, in addition to the time for which the origin waits for messages.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries fetch requests to an origin, and its responses back.
pub(super) trait Link: Send + Sync {
    /// Sends one request. Failures are reported in the response. A request with a witness must reach the origin, even if it
    /// continues the previous response, which the reader may have refused.
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer>;

    /// Ends what the origin keeps sending between fetches.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// The error to show for a mirror or source while its fetch is overdue.
    fn stall(&self, _mirrors: bool) -> Option<ApiError> {
        None
    }

    /// Between fetches: why an empty response may not mean that the origin has nothing more.
    fn hindrance(&self, _now: Timestamp) -> Option<Hindrance> {
        None
    }

    /// Whether a fetch that waits for messages occupies one of a peer's RPC slots.
    fn waits_in_rpc(&self) -> bool {
        true
    }

    /// The lag of the reader that `info` describes, if the origin is in another site.
    fn lag(&self, _info: &StreamSourceInfo) -> Option<Lag> {
        None
    }
}

/// Creates the link to a source of a local stream.
pub(super) fn to(host: &Arc<StreamHost>, stream: &StreamAssignment, source: &StreamSource) -> Box<dyn Link> {
    let (weak, account) = (Arc::downgrade(host), &stream.account);
    if !source.is_near(host.nodes.domain()) {
        let external = External::new(&host.server, stream, source);
        let Some(site) = source.site() else { return Box::new(external) };
        let remote: Box<dyn Link> = match &source.consumer {
            None => Box::new(Remote::new(weak, site, account, source)),
            Some(_) => Box::new(Unsupported("a stream of another site can not be read through a consumer")),
        };
        return Box::new(Domain {
            name: site.to_owned(),
            links: Arc::clone(host.server.links()),
            remote,
            external,
        });
    }
    let cluster = Cluster { host: weak, account: account.clone(), stream: source.name.clone() };
    match &source.consumer {
        Some(consumer) => Box::new(Attached::new(cluster, consumer.clone())),
        None => Box::new(cluster),
    }
}

/// The link to an origin in this cluster and account.
pub(super) struct Cluster {
    pub(super) host: Weak<StreamHost>,
    pub(super) account: AccountName,
    pub(super) stream: String,
}

impl Link for Cluster {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        let mut request = FetchRequest {
            account: self.account.as_str().to_owned(),
            stream: self.stream.clone(),
            ..request
        };
        Box::pin(async move {
            let Some(host) = self.host.upgrade() else { return unreachable() };
            if let Some(reader) = &mut request.reader {
                readers::identify(reader, host.nodes.domain(), host.nodes.domain());
            }
            let Some(group) = host.server.directory().group(&self.account, &self.stream) else {
                return FetchAnswer::refused(&ApiError::stream_not_found());
            };
            let Some(leader) = host.server.directory().leader(group) else { return unreachable() };
            if leader == host.nodes.node() {
                return origin::respond(&host, request).await;
            }
            let timeout = CALL_TIMEOUT + Duration::from_millis(request.wait_ms);
            let call = host.nodes.peers().call(leader, OriginRpc, Proto(request), timeout);
            match unless_replaced(host.server.directory(), group, leader, call).await.unwrap_or(Ok(None)) {
                Ok(Some(Proto(answer))) => answer,
                Err(CallError::Malformed(error)) => {
                    tracing::error!("from server {}: {error}", host.nodes.name(leader));
                    unreachable()
                }
                Ok(None) | Err(_) => unreachable(),
            }
        })
    }
}

/// The response for an origin whose leader is currently unreachable.
pub(super) fn unreachable() -> FetchAnswer {
    FetchAnswer { elsewhere: true, ..FetchAnswer::default() }
}

/// An origin that can not be read, with the reason.
struct Unsupported(&'static str);

impl Link for Unsupported {
    fn fetch(&self, _: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        Box::pin(std::future::ready(FetchAnswer::refused(&ApiError::stream_general(self.0))))
    }
}

/// The link to an origin under `$JS.<name>.API`. A reload can change whether that name is a linked site.
struct Domain {
    name: String,
    links: Arc<Links>,
    remote: Box<dyn Link>,
    external: External,
}

impl Domain {
    fn link(&self) -> &dyn Link {
        if self.links.is_remote(&self.name) { &*self.remote } else { &self.external }
    }
}

impl Link for Domain {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        if self.links.is_remote(&self.name) {
            return self.remote.fetch(request);
        }
        Box::pin(async move {
            let mut connected = self.links.connected();
            let linked =
                async { while connected.changed().await.is_ok() && !self.links.is_remote(&self.name) {} };
            // That fetch has no time limit. A cancelled one attaches again.
            tokio::select! {
                biased;
                answer = self.external.fetch(request) => answer,
                () = linked => unreachable(),
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.link().close()
    }

    fn stall(&self, mirrors: bool) -> Option<ApiError> {
        self.link().stall(mirrors)
    }

    fn hindrance(&self, now: Timestamp) -> Option<Hindrance> {
        self.link().hindrance(now)
    }

    fn waits_in_rpc(&self) -> bool {
        false
    }

    fn lag(&self, info: &StreamSourceInfo) -> Option<Lag> {
        self.link().lag(info)
    }
}
