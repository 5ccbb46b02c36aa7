//! Transports to an origin. Within the cluster that is an RPC to its leader, or a user-created consumer
//! ([`Attached`]); to another site it is a feed ([`Remote`]).

use std::sync::Weak;
use std::time::Duration;

use futures::future::BoxFuture;
use levee_protocol::api::site::Lag;
use levee_protocol::api::{ApiError, StreamSource, StreamSourceInfo};
use levee_protocol::ids::AccountName;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};

use crate::cluster::CallError;
use crate::cluster::rpc::Proto;
use crate::jetstream::JetStream;
use crate::jetstream::mirror::attached::Attached;
use crate::jetstream::mirror::origin::{self, OriginRpc};
use crate::jetstream::mirror::remote::Remote;

/// The RPC timeout, in addition to the time for which the origin waits for messages.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries fetch requests to an origin, and its responses back.
pub(super) trait Link: Send + Sync {
    /// Sends one request. Failures are reported in the response.
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer>;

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
pub(super) fn to(jetstream: &JetStream, source: &StreamSource, cluster: Cluster) -> Box<dyn Link> {
    if !source.is_near(jetstream.domain()) {
        return match (source.site(), &source.consumer) {
            (Some(site), None) => Box::new(Remote::new(cluster.jetstream, site, &cluster.account, source)),
            (Some(_), Some(_)) => {
                Box::new(Unsupported("a stream of another site can not be read through a consumer"))
            }
            (None, _) => Box::new(Unsupported("streams of other accounts can not be read by Levee yet")),
        };
    }
    match &source.consumer {
        Some(consumer) => Box::new(Attached::new(cluster, consumer.clone())),
        None => Box::new(cluster),
    }
}

/// The link to an origin in this cluster and account.
pub(super) struct Cluster {
    pub(super) jetstream: Weak<JetStream>,
    pub(super) account: AccountName,
    pub(super) stream: String,
}

impl Link for Cluster {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        let request = FetchRequest {
            account: self.account.as_str().to_owned(),
            stream: self.stream.clone(),
            ..request
        };
        Box::pin(async move {
            let Some(jetstream) = self.jetstream.upgrade() else { return unreachable() };
            let Some(group) = jetstream.directory().group(&self.account, &self.stream) else {
                return FetchAnswer::refused(&ApiError::stream_not_found());
            };
            let Some(leader) = jetstream.directory().leader(group) else { return unreachable() };
            if leader == jetstream.node() {
                return origin::respond(&jetstream, request).await;
            }
            let timeout = CALL_TIMEOUT + Duration::from_millis(request.wait_ms);
            match jetstream.peers().call(leader, OriginRpc, Proto(request), timeout).await {
                Ok(Some(Proto(answer))) => answer,
                Err(CallError::Malformed(error)) => {
                    tracing::error!("from server {}: {error}", jetstream.nodes().name(leader));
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
