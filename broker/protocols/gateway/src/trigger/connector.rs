//! Dials sinks. It resolves the name itself and checks each address, so DNS can not lead it anywhere forbidden.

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
            let mut addresses = resolve(&lookups, &uri).await?.into_iter().peekable();
            let mut failure = io::Error::other("the name has no address");
            while let Some(address) = addresses.next() {
                let timeout = if addresses.peek().is_some() { ADDRESS_TIMEOUT } else { Duration::MAX };
                match tokio::time::timeout(timeout, connect(&policy, address)).await {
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

async fn connect(policy: &AddressPolicy, address: SocketAddr) -> io::Result<TcpStream> {
    check(policy, address)
        .map_err(|reason| io::Error::other(format!("{address} is not allowed: {reason}")))?;
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(super) fn check(policy: &AddressPolicy, address: SocketAddr) -> Result<(), Forbidden> {
    policy.check(address, false)?;
    policy.check(address, tcp::is_local(address.ip().to_canonical()))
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
