//! Who a request is from. The monitoring port has no password, so a request is anonymous unless it has the token of a login,
//! or is local, the server accepts clients without credentials, and its file turns the console on.

mod actor;
mod attempts;
pub(crate) mod login;
mod policy;
mod sessions;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, FromRequestParts};
use http::StatusCode;
use http::request::Parts;
use levee_gateway::policy::check_local;
use levee_gateway::{Client, Problem};
use levee_monitor::http_port::ConnectionSlot;

pub(crate) use self::actor::Actor;
pub(crate) use self::attempts::Attempts;
pub(crate) use self::policy::Policy;
pub(crate) use self::sessions::Sessions;
use crate::console::Console;

const SESSION_HEADER: &str = "levee-session";
const NOT_TURNED_ON: &str = "access without a login needs `levee { console: read_only }` or `read_write` in the server's configuration";

/// The sender of a request.
pub(crate) enum Viewer {
    /// It sees only what the monitoring port shows. Has the reason why it gets no local access, if others do.
    Anonymous(Option<&'static str>),
    /// A browser on this machine, with the rights of a NATS client that has no credentials.
    Local(Arc<Client>),
    LoggedIn(Arc<Client>),
}

impl Viewer {
    pub(crate) fn client(&self) -> Option<&Arc<Client>> {
        match self {
            Self::Anonymous(_) => None,
            Self::Local(client) | Self::LoggedIn(client) => Some(client),
        }
    }
}

impl FromRequestParts<Arc<Console>> for Viewer {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, console: &Arc<Console>) -> Result<Self, Problem> {
        let policy = console.policy();
        if let Some(token) = request.headers.get(SESSION_HEADER) {
            return console.sessions.client(token.as_bytes(), &policy).await.map(Self::LoggedIn);
        }
        if !policy.has_guest() {
            return Ok(Self::Anonymous(None));
        }
        Ok(match check_local(peer(request), request.version, &request.headers) {
            // A proxy on this machine that adds no header looks local too, so the operator has to ask for this.
            Ok(()) if !policy.config.levee.names_console => Self::Anonymous(Some(NOT_TURNED_ON)),
            Ok(()) => policy.guest().map_or(Self::Anonymous(None), Self::Local),
            Err(reason) => Self::Anonymous(Some(reason)),
        })
    }
}

/// The client of an [`Actor`], for a route that changes nothing.
pub(crate) struct User(pub(crate) Arc<Client>);

impl FromRequestParts<Arc<Console>> for User {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, console: &Arc<Console>) -> Result<Self, Problem> {
        Ok(Self(Actor::from_request_parts(request, console).await?.client))
    }
}

fn remote(request: &Parts) -> Option<SocketAddr> {
    request.extensions.get::<ConnectInfo<ConnectionSlot>>().map(|slot| slot.0.0.remote())
}

fn peer(request: &Parts) -> Option<IpAddr> {
    remote(request).map(|remote| remote.ip().to_canonical())
}

fn unauthorized(detail: &str) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, detail)
}
