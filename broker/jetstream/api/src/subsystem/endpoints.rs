//! The handlers that the crates of frontends register for API endpoints.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use parking_lot::RwLock;

use crate::subsystem::context::{ApiResult, Context};

/// Answers a request, on the server that its endpoint is routed to.
type Handler = dyn for<'a> Fn(&'a Context<'a>) -> BoxFuture<'a, ApiResult> + Send + Sync;

/// The handlers that frontends have registered.
#[derive(Default)]
pub struct FrontendEndpoints(RwLock<Vec<(Endpoint, Arc<Handler>)>>);

impl FrontendEndpoints {
    /// Serves an endpoint that JetStream has no handler for.
    pub fn serve(
        &self,
        endpoint: Endpoint,
        handler: impl for<'a> Fn(&'a Context<'a>) -> BoxFuture<'a, ApiResult> + Send + Sync + 'static,
    ) {
        self.0.write().push((endpoint, Arc::new(handler)));
    }

    pub(crate) async fn handle(&self, cx: &Context<'_>) -> ApiResult {
        let found = self.0.read().iter().find(|(endpoint, _)| *endpoint == cx.request.endpoint).cloned();
        let (_, handler) = found.ok_or_else(ApiError::bad_request)?;
        handler(cx).await
    }
}
