//! Accepts clients on a TLS port: handshake order and timeout. Afterwards they are ordinary sessions.
//!
//! ```text
//!   handshake_first: false      INFO in the clear ─▶ handshake ─▶ session
//!   handshake_first: true                            handshake ─▶ INFO ─▶ session
//!   handshake_first: 300ms      whichever of the two the client is seen to want within that time
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use levee_auth::keyring::Keyring;
use levee_config::tls::{HandshakeFirst, Tls};
use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::outbound::{Delivery, TrafficCount};
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::refusals::ConnectionLimit;
use levee_runtime::net::tcp::{self, ReadHalf, TcpStream, WriteHalf};
use levee_runtime::net::tls;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout_at};

use crate::nats::{Encryption, SessionHandle, Sessions};

const SECOND: Duration = Duration::from_secs(1);

/// The TLS acceptor of a client port.
#[derive(Debug)]
pub struct ClientTlsAcceptor {
    keyring: Arc<Keyring>,
    /// Whether plaintext clients are accepted too.
    is_optional: bool,
    rate_limiter: HandshakeRateLimiter,
}

/// Halves of a connection.
pub(crate) type Halves = (ReadHalf, WriteHalf);

/// The reason for rejecting a client.
struct Refusal {
    reason: CloseReason,
    /// The final error, in plaintext because TLS is not established.
    final_error: Vec<u8>,
    halves: Option<Halves>,
}

impl ClientTlsAcceptor {
    /// Creates an acceptor that uses `keyring`'s current certificates for each handshake.
    #[must_use]
    pub fn new(keyring: Arc<Keyring>, is_optional: bool) -> Arc<Self> {
        let pace = HandshakeRateLimiter { second: Mutex::new((clock::monotonic(), 0)) };
        Arc::new(Self { keyring, is_optional, rate_limiter: pace })
    }

    /// The time that a client may take for its handshake.
    pub(super) fn timeout(&self) -> Duration {
        self.keyring.settings().timeout
    }

    /// Serves a connection that was just accepted.
    pub(crate) fn accept(self: &Arc<Self>, sessions: &Arc<Sessions>, stream: TcpStream, remote: SocketAddr) {
        tasks::spawn("TLS handshake", Arc::clone(self).admit(Arc::clone(sessions), stream, remote));
    }

    async fn admit(self: Arc<Self>, sessions: Arc<Sessions>, mut stream: TcpStream, remote: SocketAddr) {
        let handle = sessions.new_handle(None, remote);
        // Read once, because a reload in between would leave the client without its INFO, or with two.
        let settings = self.keyring.settings();
        if settings.handshake_first == HandshakeFirst::No {
            // If this write fails, the next step fails too.
            let _ = stream.write_all(&sessions.hello(&handle)).await;
        }
        let agreed = if sessions.admit(&handle) {
            // Cancel safe: a client disconnected meanwhile needs neither its socket nor the handshake's
            // result.
            tokio::select! {
                agreed = self.negotiate(&settings, &sessions, &handle, stream) => agreed,
                () = handle.outbound.cut_off() => Err(Refusal::silent(None)),
            }
        } else {
            // `admit` has already reported the reason to the client.
            Err(Refusal::silent(tcp::split(stream).ok()))
        };
        match agreed {
            Ok((reader, writer)) => {
                handle.outbound.open(Some(writer));
                sessions.serve(handle, reader);
            }
            Err(refusal) => {
                handle.outbound.end(refusal.reason, &refusal.final_error);
                let (reader, writer) = refusal.halves.unzip();
                handle.outbound.open(writer);
                sessions.on_closed(&handle);
                if let Some(mut reader) = reader {
                    reader.discard().await;
                }
            }
        }
    }

    /// Detects whether the client starts TLS, and runs the handshake if so.
    async fn negotiate(
        &self,
        settings: &Tls,
        sessions: &Sessions,
        handle: &SessionHandle,
        mut stream: TcpStream,
    ) -> Result<Halves, Refusal> {
        let mut is_first = settings.handshake_first == HandshakeFirst::Yes;
        if let HandshakeFirst::Within(delay) = settings.handshake_first {
            is_first = first_byte(&stream, clock::monotonic() + delay).await.is_some();
            if !is_first {
                // The client is waiting for INFO.
                let _ = stream.write_all(&sessions.hello(handle)).await;
            }
        }
        let until = clock::monotonic() + settings.timeout;
        if first_byte(&stream, until).await != Some(tls::FIRST_BYTE) {
            if self.is_optional && !is_first {
                return tcp::split(stream).map_err(|_| Refusal::silent(None));
            }
            let reason = CloseReason::TlsHandshakeFailure;
            return Err(Refusal::plaintext(stream, reason, "Secure Connection - TLS Required"));
        }
        if !self.rate_limiter.allows(settings.connection_rate_limit, clock::monotonic()) {
            ConnectionLimit::TlsRate.count_refusal();
            let error = "Connection throttling is active. Please try again later.";
            return Err(Refusal::plaintext(stream, CloseReason::MaximumConnectionsExceeded, error));
        }
        let who = handle.label().to_string();
        let agreed = self.handshake(&who, stream, is_first, until).await;
        let (halves, encryption) = agreed.map_err(Refusal::silent)?;
        handle.set_encryption(encryption);
        if is_first {
            // As on nats-server, even where TLS is optional.
            let mut info = sessions.info_for(handle);
            info.tls_required = true;
            let mut hello = Vec::with_capacity(512);
            encode::info(&mut hello, &info);
            handle.outbound.push(&mut hello, TrafficCount::default(), Delivery::Task);
        }
        Ok(halves)
    }

    /// Runs the TLS handshake. On failure, logs the cause with `who` as the client's label and returns what
    /// is left of the connection.
    pub(super) async fn handshake(
        &self,
        who: &str,
        stream: TcpStream,
        is_first: bool,
        until: Instant,
    ) -> Result<(Halves, Encryption), Option<Halves>> {
        let config = Arc::clone(&self.keyring.current().clients);
        let (mut reader, writer) = tls::split(stream, config).map_err(|_| None)?;
        let agreed = timeout_at(until, reader.handshake()).await;
        let halves = (ReadHalf::from(reader), WriteHalf::from(writer));
        let agreement = match agreed {
            Ok(Ok(agreement)) => agreement,
            Ok(Err(error)) => {
                tracing::warn!("{who} - TLS handshake error: {error}");
                return Err(Some(halves));
            }
            Err(_) => {
                tracing::debug!("{who} - TLS handshake timeout");
                return Err(Some(halves));
            }
        };
        // Stops at the first unreadable certificate, so that the first in the list is always the client's
        // own.
        let certificates = agreement.certificates.iter().map_while(|der| Certificate::read(der));
        let encryption = Encryption {
            version: agreement.version,
            cipher_suite: agreement.cipher_suite,
            certificates: certificates.collect(),
            is_first,
        };
        if !self.keyring.settings().pins(encryption.certificates.first()) {
            tracing::warn!("{who} - TLS handshake error: certificate not pinned");
            return Err(Some(halves));
        }
        tracing::debug!(
            "{who} - TLS version {}, cipher suite {}",
            encryption.version,
            encryption.cipher_suite
        );
        Ok((halves, encryption))
    }
}

impl Refusal {
    /// A rejection without an error message for the client.
    fn silent(halves: Option<Halves>) -> Self {
        Self { reason: CloseReason::TlsHandshakeFailure, final_error: Vec::new(), halves }
    }

    fn plaintext(stream: TcpStream, reason: CloseReason, error: &str) -> Self {
        let mut last_words = Vec::new();
        encode::err(&mut last_words, error);
        Self { reason, final_error: last_words, halves: tcp::split(stream).ok() }
    }
}

/// Peeks at the client's first byte. `None` on timeout or disconnect.
pub(super) async fn first_byte(stream: &TcpStream, until: Instant) -> Option<u8> {
    let mut byte = [0];
    let seen = timeout_at(until, stream.peek(&mut byte)).await;
    matches!(seen, Ok(Ok(1..))).then_some(byte[0])
}

/// Limits handshakes per second.
#[derive(Debug)]
struct HandshakeRateLimiter {
    /// The start of the current second and its handshake count.
    second: Mutex<(Instant, u64)>,
}

impl HandshakeRateLimiter {
    fn allows(&self, per_second_max: Option<u64>, now: Instant) -> bool {
        let Some(most) = per_second_max else { return true };
        let (began, count) = &mut *self.second.lock();
        if now.duration_since(*began) >= SECOND {
            (*began, *count) = (now, 0);
        }
        *count += 1;
        if *count == most + 1 {
            tracing::warn!("more than {most} TLS connections in a second: rejecting the rest");
        }
        *count <= most
    }
}

#[cfg(test)]
mod tests {
    use levee_config::tls::Pair;

    use super::*;
    use crate::nats::testing::{Server, wait_until};

    #[tokio::test]
    async fn a_shutdown_does_not_wait_for_handshakes() {
        let dir = tempfile::tempdir().unwrap();
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let file = |name: &str, text: String| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let (cert_file, key_file) =
            (file("cert", own.cert.pem()), file("key", own.signing_key.serialize_pem()));
        let long_timeout = Duration::from_secs(60);
        let settings =
            Tls { pairs: vec![Pair { cert_file, key_file }], timeout: long_timeout, ..Tls::default() };
        let encrypted = ClientTlsAcceptor::new(Keyring::open(&settings).unwrap(), false);
        let (server, listener) = (Server::start(), tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap());
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, remote) = listener.accept().await;
        encrypted.accept(&server.sessions, stream, remote);
        wait_until("it has come", || !server.sessions.connections().is_empty()).await;

        let began = clock::monotonic();
        server.sessions.shutdown(long_timeout).await;

        assert!(began.elapsed() < long_timeout / 10);
        wait_until("it is gone", || server.sessions.connections().is_empty()).await;
    }

    #[test]
    fn more_handshakes_than_allowed_wait_for_the_next_second() {
        let now = clock::monotonic();
        let pace = HandshakeRateLimiter { second: Mutex::new((now, 0)) };

        assert_eq!(
            [now, now, now, now + SECOND].map(|at| pace.allows(Some(2), at)),
            [true, true, false, true]
        );
    }
}
