//! The account in which a request runs: the user's own, or one that the request names and `levee.account_access` grants.
//!
//! The session stores no choice, because tabs share it, and each must act in the account that it shows.

use std::fmt::Arguments;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use levee_auth::account_access::log_change;
use levee_gateway::{Client, Problem};
use levee_router::ConnectionKind;

use super::{Viewer, remote, unauthorized};
use crate::console::{Console, forbidden};

const ACCOUNT_HEADER: &str = "levee-account";
const LOGGED_CHARS_MAX: usize = 4096;

/// The sender of a request that is not anonymous. A route that changes something calls [`Self::log`].
pub(crate) struct Actor {
    /// In the account of the request.
    pub(crate) client: Arc<Client>,
    /// In the user's own account, for requests about the whole cluster.
    pub(crate) own: Arc<Client>,
    address: Option<SocketAddr>,
}

impl Actor {
    pub(crate) fn new(console: &Console, request: &Parts, own: Arc<Client>) -> Result<Self, Problem> {
        let named = request.headers.get(ACCOUNT_HEADER).map(|name| String::from_utf8_lossy(name.as_bytes()));
        let client = match named.as_deref().filter(|name| *name != own.account().as_str()) {
            None => Arc::clone(&own),
            Some(name) => console
                .policy()
                .enter(&own, name)
                .ok_or_else(|| forbidden("levee.account_access does not grant the user this account"))?,
        };
        Ok(Self { client, own, address: remote(request) })
    }

    /// One of its clients for a change, whose audit records then name the request's address and the console.
    pub(crate) fn audited(&self, client: &Arc<Client>) -> Arc<Client> {
        let connect = |address| client.connected_from(address, ConnectionKind::Other("console"));
        self.address.map_or_else(|| Arc::clone(client), connect)
    }

    /// Logs a change before it is made, if it is in another account than the user's own.
    pub(crate) fn log(&self, change: Arguments<'_>) {
        if self.client.account() != self.own.account() {
            let address =
                self.address.map(|address| address.ip().to_canonical().to_string()).unwrap_or_default();
            let connection = format!("{address} - web console");
            let change: String = change.to_string().chars().take(LOGGED_CHARS_MAX).collect();
            log_change(&connection, &self.own.identity.user, self.client.account(), &change);
        }
    }
}

impl FromRequestParts<Arc<Console>> for Actor {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, console: &Arc<Console>) -> Result<Self, Problem> {
        match Viewer::from_request_parts(request, console).await? {
            Viewer::Local(own) | Viewer::LoggedIn(own) => Self::new(console, request, own),
            Viewer::Anonymous(reason) => {
                Err(unauthorized(console.policy().notice(reason).unwrap_or("this needs a login")))
            }
        }
    }
}
