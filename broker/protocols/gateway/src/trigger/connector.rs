//! Dials sinks. It resolves the name itself and checks each address, so DNS can not lead it anywhere forbidden.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use levee_events::sink::{AddressPolicy, Forbidden};
use levee_runtime::net::tcp::{self, TcpStream};
use levee_runtime::tasks;

use crate::shares::budget::Share;

/// The time for one address, when the name has more.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long [`check`] waits for a name's addresses.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) policy: Arc<AddressPolicy>,
    pub(super) lookups: Share,
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self { policy, lookups } = self.clone();
        Box::pin(async move {
            let allowed = policy.select(&resolve(&lookups, &uri).await?, tcp::is_local);
            let mut addresses = allowed.map_err(io::Error::other)?.into_iter().peekable();
            let mut failure = io::Error::other("the name has no address");
            while let Some(address) = addresses.next() {
                let timeout = if addresses.peek().is_some() { ADDRESS_TIMEOUT } else { Duration::MAX };
                match tokio::time::timeout(timeout, connect(address)).await {
                    Ok(Ok(stream)) => return Ok(TokioIo::new(stream)),
                    Ok(Err(error)) => failure = error,
                    Err(elapsed) => failure = elapsed.into(),
                }
            }
            Err(failure)
        })
    }
}

/// A lookup can not be cancelled, so it counts until its thread returns.
async fn resolve(lookups: &Share, uri: &Uri) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = host_and_port(uri);
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let (permit, name) = (lookups.take(1).await, (host.to_owned(), port));
    let lookup = move || {
        let _permit = permit;
        name.to_socket_addrs().map(Iterator::collect)
    };
    tasks::offload(lookup).await?
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Fails if a connection would be refused now. A name that does not resolve passes, because each connection checks it again.
pub(super) async fn check(policy: &AddressPolicy, lookups: &Share, uri: &Uri) -> Result<(), Forbidden> {
    let Ok(Ok(addresses)) = tokio::time::timeout(CHECK_TIMEOUT, resolve(lookups, uri)).await else {
        return Ok(());
    };
    policy.select(&addresses, tcp::is_local).map(drop)
}

/// Whether a connection has failed because its address is not allowed.
pub(super) fn is_forbidden(error: &(dyn Error + 'static)) -> bool {
    let cause = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    cause.is_some_and(|cause| cause.is::<Forbidden>())
}

pub(super) fn host_and_port(uri: &Uri) -> (&str, u16) {
    (
        uri.host().unwrap_or_default().trim_matches(['[', ']']),
        uri.port_u16().unwrap_or_else(|| default_port(uri)),
    )
}

pub(super) fn default_port(uri: &Uri) -> u16 {
    if uri.scheme_str() == Some("https") { 443 } else { 80 }
}
