//! The released interface for the handlers of frontends, which names the legacy `Endpoint`. `levee-broker` exports it in the place
//! of the items that it wraps.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_meta::server::Server;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::{AccountLimits, ApiError, Endpoint, Request, ServerLimits, endpoints};
use levee_protocol::ids::{AccountName, ConsumerName, StreamName};
use levee_replica::stream::LeaderHandle;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::JetStream;
use crate::api::context::{self, ApiResult};
use crate::api::frontends::{self, FrontendEndpoints};

/// One request, on the node that handles it.
pub struct Context<'a> {
    /// The node's JetStream state.
    pub jetstream: &'a Arc<JetStream>,
    /// The caller's account.
    pub account: &'a AccountName,
    /// The caller, as advisories describe it.
    pub client: &'a ClientInfo,
    /// The endpoint and the names in the subject.
    pub request: Request<'a>,
    /// The body.
    pub body: &'a [u8],
}

impl Context<'_> {
    /// The account's JetStream limits.
    #[must_use]
    pub fn account_limits(&self) -> AccountLimits {
        self.current().account_limits()
    }

    /// This node's limits for the account's streams and consumers with this replica count.
    #[must_use]
    pub fn limits(&self, replicas: usize) -> ServerLimits {
        self.current().limits(replicas)
    }

    /// The stream name in the request. An invalid name is reported as not found.
    pub fn stream(&self) -> Result<StreamName, ApiError> {
        self.current().stream()
    }

    /// The consumer name in the request. An invalid name is reported as not found.
    pub fn consumer(&self) -> Result<ConsumerName, ApiError> {
        self.current().consumer()
    }

    /// The requested stream, if this node leads it.
    pub fn local_leader(&self) -> Result<LeaderHandle, ApiError> {
        self.current().local_leader()
    }

    /// Whether the meta state has the requested stream. One that is being restored does not count.
    #[must_use]
    pub fn stream_exists(&self) -> bool {
        self.current().stream_exists()
    }

    fn current(&self) -> context::Context<'_> {
        let Self { jetstream, account, client, request, body } = *self;
        context::Context { jetstream, account, client, request: request.current(), body }
    }
}

/// Answers a request, on the server that its endpoint is routed to.
pub type Handler = for<'a> fn(&'a Context<'a>) -> BoxFuture<'a, ApiResult>;

impl FrontendEndpoints {
    /// Serves an endpoint that JetStream has no handler for.
    pub fn register(&self, endpoint: Endpoint, handler: Handler) {
        self.serve(endpoint.current(), move |cx| {
            let context::Context { jetstream, account, client, request, body } = *cx;
            let endpoints::Request { stream, consumer, rest, account: named, .. } = request;
            let request = Request { endpoint, stream, consumer, rest, account: named };
            Box::pin(async move { handler(&Context { jetstream, account, client, request, body }).await })
        });
    }
}

/// Fails unless this site has a link to `site`.
pub fn require_link(cx: &Context<'_>, site: &str) -> Result<(), ApiError> {
    frontends::require_link(&cx.current(), site)
}

/// Sends an API request to another site.
pub async fn request_at<T: DeserializeOwned>(
    server: &Server,
    (site, account): (&str, &AccountName),
    (endpoint, stream): (Endpoint, &str),
    body: &impl Serialize,
) -> Result<T, ApiError> {
    frontends::request_at(server, (site, account), (endpoint.current(), stream), body).await
}
