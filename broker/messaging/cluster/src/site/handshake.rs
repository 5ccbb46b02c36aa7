//! From a QUIC handshake to a connection with a known site: certificates, then one hello in each direction.
//!
//! TLS proves that the peer's certificate chains to `ca_file`. The dialer checks the certificate's name during TLS. The listener
//! learns from the hello which site the dialer claims to be, and checks the name then.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connecting, ConnectionError, ReadError, ReadToEndError, RecvStream, SendStream, VarInt};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use super::error::{describe, printable};
use super::refusal::Reason;
use super::remote::Remote;
use super::wire::{HELLO_BYTES_MAX, Hello, HelloError};
use super::{Links, Service, transport};

/// The time for TLS and again for the hellos. A silent peer hits the idle timeout first.
const TIMEOUT: Duration = Duration::from_secs(5);
/// QUIC reports TLS alert `n` as the error code `CRYPTO_ERROR + n` (RFC 9001, section 4.8).
const CRYPTO_ERROR: u64 = 0x100;

/// Why a handshake failed.
#[derive(Debug)]
pub(super) struct HandshakeError {
    /// Set if this server refused the peer.
    pub(super) refused: Option<Reason>,
    pub(super) cause: String,
}

impl HandshakeError {
    pub(super) fn failed(cause: impl ToString) -> Self {
        Self { refused: None, cause: cause.to_string() }
    }

    fn refused(reason: Reason, cause: impl ToString) -> Self {
        Self { refused: Some(reason), cause: cause.to_string() }
    }
}

impl From<ConnectionError> for HandshakeError {
    fn from(error: ConnectionError) -> Self {
        match &error {
            ConnectionError::TransportError(local) => {
                let detail = printable(&local.reason);
                match tls_alert(local.code.into()) {
                    Some((reason, cause)) => Self::refused(reason, format!("{cause} ({detail})")),
                    None => Self::refused(Reason::Malformed, format!("malformed handshake ({detail})")),
                }
            }
            ConnectionError::ConnectionClosed(close) => match tls_alert(close.error_code.into()) {
                Some((_, cause)) => Self::failed(format!("the remote server refused this one: {cause}")),
                None => Self::failed(describe(&error)),
            },
            _ => Self::failed(describe(&error)),
        }
    }
}

/// A connection whose peer is a server of `remote`.
pub(super) struct Established {
    pub(super) quic: quinn::Connection,
    pub(super) remote: Arc<Remote>,
    pub(super) hello: Hello,
}

/// The dialer's side.
pub(super) async fn initiate(
    links: &Links,
    remote: &Arc<Remote>,
    service: Service,
    connecting: Connecting,
) -> Result<Established, HandshakeError> {
    let quic = secure(connecting).await?;
    let hello = exchange(&quic, async {
        let (mut send, recv) = quic.open_bi().await?;
        transport::open_windows(&quic, service);
        send_hello(links, remote, service, &mut send).await;
        let hello = receive_hello(recv).await?;
        if hello.site != remote.site {
            let cause = format!("the server belongs to site {:?}, not {:?}", hello.site, remote.site);
            return Err(HandshakeError::refused(Reason::UnknownSite, cause));
        }
        if hello.service != service {
            return Err(HandshakeError::refused(Reason::Malformed, HelloError::Malformed));
        }
        Ok(hello)
    });
    let hello = hello.await?;
    Ok(Established { quic, remote: Arc::clone(remote), hello })
}

/// The listener's side.
pub(super) async fn respond(links: &Links, connecting: Connecting) -> Result<Established, HandshakeError> {
    let quic = secure(connecting).await?;
    // Dropping it before a refusal has closed the connection would send an empty hello, which hides the cause from the dialer.
    let mut response = None;
    let accepted = exchange(&quic, async {
        let (send, recv) = quic.accept_bi().await?;
        let send = response.insert(send);
        let hello = receive_hello(recv).await?;
        let remote = authenticate(links, &quic, &hello)?;
        transport::open_windows(&quic, hello.service);
        send_hello(links, &remote, hello.service, send).await;
        Ok((remote, hello))
    });
    let (remote, hello) = accepted.await?;
    Ok(Established { quic, remote, hello })
}

async fn secure(connecting: Connecting) -> Result<quinn::Connection, HandshakeError> {
    let done = tokio::time::timeout(TIMEOUT, connecting).await;
    Ok(done.map_err(|_| HandshakeError::failed("the TLS handshake timed out"))??)
}

/// Runs the exchange of hellos. If it fails, the peer gets the cause for its own log.
async fn exchange<T>(
    quic: &quinn::Connection,
    hellos: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    let done = tokio::time::timeout(TIMEOUT, hellos).await;
    let done = done.unwrap_or_else(|_| Err(HandshakeError::refused(Reason::Malformed, "no hello in time")));
    done.inspect_err(|error| quic.close(VarInt::from_u32(1), error.cause.as_bytes()))
}

fn authenticate(
    links: &Links,
    quic: &quinn::Connection,
    hello: &Hello,
) -> Result<Arc<Remote>, HandshakeError> {
    let Hello { site, target, .. } = hello;
    let Some(remote) = links.remote(site) else {
        let cause = format!("unknown site {site:?}: it is not listed in levee.links.remotes");
        return Err(HandshakeError::refused(Reason::UnknownSite, cause));
    };
    if !has_name(quic, &remote.tls_name) {
        let cause = format!("the certificate lacks the DNS name {:?} of site {site:?}", remote.tls_name);
        return Err(HandshakeError::refused(Reason::Certificate, cause));
    }
    if *target != links.site {
        let cause = format!("site {site:?} dialed site {target:?} and reached site {:?}", links.site);
        return Err(HandshakeError::refused(Reason::UnknownSite, cause));
    }
    Ok(remote)
}

fn has_name(quic: &quinn::Connection, name: &str) -> bool {
    let check = || {
        let chain = quic.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        let certificate = ParsedCertificate::try_from(chain.first()?).ok()?;
        rustls::client::verify_server_name(&certificate, &ServerName::try_from(name).ok()?).ok()
    };
    check().is_some()
}

async fn send_hello(links: &Links, remote: &Remote, service: Service, stream: &mut SendStream) {
    let hello = Hello {
        service,
        incarnation: links.incarnation,
        site: links.site.clone(),
        server: links.server.clone(),
        target: remote.site.clone(),
    };
    // The next read reports a lost connection, with the peer's reason.
    let _ = stream.write_chunk(hello.encode()).await;
    let _ = stream.finish();
}

async fn receive_hello(mut stream: RecvStream) -> Result<Hello, HandshakeError> {
    let bytes = stream.read_to_end(HELLO_BYTES_MAX).await.map_err(|error| match error {
        ReadToEndError::Read(ReadError::ConnectionLost(error)) => error.into(),
        ReadToEndError::Read(_) => HandshakeError::refused(Reason::Malformed, HelloError::Malformed),
        ReadToEndError::TooLong => HandshakeError::refused(
            Reason::Oversized,
            format!("oversized hello: the limit is {HELLO_BYTES_MAX} bytes"),
        ),
    })?;
    Hello::decode(&bytes).map_err(|error| match error {
        HelloError::Malformed => HandshakeError::refused(Reason::Malformed, error),
        HelloError::Version { .. } => HandshakeError::refused(Reason::Version, error),
    })
}

/// The meaning of the TLS alerts that a mistake in the configuration causes (RFC 8446, section 6).
fn tls_alert(code: u64) -> Option<(Reason, &'static str)> {
    Some(match code.checked_sub(CRYPTO_ERROR)? {
        42..=44 | 46 => (Reason::Certificate, "the certificate is not valid for this site or purpose"),
        45 => (Reason::Expired, "the certificate has expired or is not valid yet"),
        // 51 is a bad signature: the issuer has the name of a trusted CA, but another key.
        48 | 51 => (Reason::Certificate, "the certificate is not signed by a CA in ca_file"),
        116 => (Reason::Certificate, "no certificate was presented"),
        120 => (Reason::Malformed, "the peer does not speak the link protocol"),
        _ => return None,
    })
}
