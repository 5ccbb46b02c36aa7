//! Counts an HTTP request, its connection and its response against the right budgets. A request starts among the
//! unauthenticated ones. Its connection joins the share of the first account that authenticates on it.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::{Extensions, Method, Request};
use http_body::Body as _;
use hyper::body::Incoming;
use levee_protocol::ids::AccountName;
use tower_service::Service as _;

use super::{Shares, UNCOUNTED_BYTES_MAX};
use crate::body::REQUEST_OVERHEAD_BYTES;
use crate::problem::Problem;
use crate::server::Connection;

/// The account of a request whose response may be large. Behind a proxy, it need not be that of the connection.
#[derive(Clone, Default)]
struct Recipient(Arc<OnceLock<AccountName>>);

/// Records that a request has authenticated. Fails if the account can have no further connection.
pub(crate) fn authenticated(
    shares: &Shares,
    request: &Extensions,
    account: &AccountName,
) -> Result<(), Problem> {
    if let Some(Recipient(recipient)) = request.get() {
        recipient.get_or_init(|| account.clone());
    }
    if let Some(connection) = request.get::<Arc<Connection>>().filter(|connection| !connection.has_account())
    {
        connection.join_account(shares.connections.of(account).try_take(1)?);
    }
    Ok(())
}

/// Passes a request to the routes.
pub(crate) async fn serve(
    shares: &Shares,
    mut routes: Router,
    connection: Arc<Connection>,
    mut request: Request<Incoming>,
) -> Response {
    let recipient = (request.method() == Method::GET).then(Recipient::default);
    if let Some(recipient) = &recipient {
        request.extensions_mut().insert(recipient.clone());
    }
    request.extensions_mut().insert(Arc::clone(&connection));
    let ticket = (!connection.has_account()).then(|| shares.anonymous.admit(head_bytes(&request)));
    let evicted = async {
        if let Some(ticket) = &ticket {
            let problem = ticket.evicted().await;
            if !connection.has_account() {
                return problem;
            }
        }
        std::future::pending().await
    };
    let response = tokio::select! {
        biased;
        Ok(response) = routes.call(request) => response,
        problem = evicted => return problem.into_response(),
    };
    match recipient.as_ref().and_then(|Recipient(account)| account.get()) {
        Some(account) => counted(shares, account, response).await.unwrap_or_else(Problem::into_response),
        None => response,
    }
}

fn head_bytes(request: &Request<Incoming>) -> usize {
    let headers: usize =
        request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    REQUEST_OVERHEAD_BYTES
        + headers
        + request.uri().path_and_query().map_or(0, |target| target.as_str().len())
}

/// Counts a response until the client has read it. An event stream has no size, and counts its chunks itself.
async fn counted(shares: &Shares, account: &AccountName, response: Response) -> Result<Response, Problem> {
    let size = response.body().size_hint().exact().and_then(|size| usize::try_from(size).ok());
    let Some(size) = size.filter(|size| *size > UNCOUNTED_BYTES_MAX) else { return Ok(response) };
    let permit = shares.responses.of(account).try_take(size)?;
    let (head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, size).await.map_err(Problem::unavailable)?;
    Ok(Response::from_parts(head, Body::from(permit.attach(bytes))))
}
