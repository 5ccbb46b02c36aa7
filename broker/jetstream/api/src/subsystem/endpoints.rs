//! The handlers that the crates of frontends register for API endpoints.

use futures::future::BoxFuture;
use levee_protocol::api::{ApiError, Endpoint};
use parking_lot::RwLock;

use crate::subsystem::context::{ApiResult, Context};

/// Answers a request, on the server that its endpoint is routed to.
pub type Handler = for<'a> fn(&'a Context<'a>) -> BoxFuture<'a, ApiResult>;

/// The handlers that frontends have registered.
#[derive(Default)]
pub struct FrontendEndpoints(RwLock<Vec<(Endpoint, Handler)>>);

impl FrontendEndpoints {
    /// Serves an endpoint that JetStream has no handler for.
    pub fn register(&self, endpoint: Endpoint, handler: Handler) {
        self.0.write().push((endpoint, handler));
    }

    pub(crate) async fn handle(&self, cx: &Context<'_>) -> ApiResult {
        let found = self.0.read().iter().find(|(endpoint, _)| *endpoint == cx.request.endpoint).copied();
        let (_, handler) = found.ok_or_else(ApiError::bad_request)?;
        handler(cx).await
    }
}
