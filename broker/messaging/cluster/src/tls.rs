//! Mutual TLS on the cluster port, for links and Raft connections alike (broker/design/security.md).
//!
//! ```text
//!   TLS handshake ─▶ the acceptor sends `+OK` or `-ERR reason` ─▶ HTTP/2: password, hello
//! ```
//!
//! In TLS 1.3 the dialer finishes its handshake before the acceptor has seen its certificate. The verdict line lets the dialer log
//! why it was refused, and keeps a refused peer away from the HTTP/2 server.

mod cause;
mod forecast;
mod policy;
#[cfg(test)]
mod tests;
mod verifier;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use foldhash::HashMap;
use levee_auth::keyring::Keyring;
use levee_config::ActiveConfig;
use levee_config::tls::{ClusterTls, Keys};
use levee_protocol::ids::NodeId;
use levee_runtime::net::admission::CappedStream;
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tcp::TcpStream;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

pub(super) use self::cause::TlsError;
pub(super) use self::policy::PeerCertificate;
use self::policy::Policy;
use self::verifier::Expected;
pub(crate) use self::verifier::client_config_by_name;
pub use self::verifier::{client_config_for_hub, verifier_by_name};
use crate::refusal::CertificateRefusal;

/// rustls reads 4 KiB at a time, which would be a system call each.
const READ_BUFFER_BYTES: usize = 64 << 10;
const VERDICT_BYTES_MAX: usize = 1024;
const ACCEPTED: &str = "+OK";
const REFUSED: &str = "-ERR ";

/// The TLS state of the cluster port.
pub struct RouteTls {
    settings: ArcSwap<ClusterTls>,
    keyring: Arc<Keyring>,
    /// The active configuration, for settings that a reload can change: routes, the mapped user and the
    /// remote sites.
    active_config: Arc<ArcSwap<ActiveConfig>>,
    /// The key digest with which each node last authenticated a link.
    keys: Mutex<HashMap<NodeId, String>>,
}

impl RouteTls {
    /// Reads the certificate files. The error says which one can't be used.
    pub fn open(settings: &ClusterTls, in_force: Arc<ArcSwap<ActiveConfig>>) -> Result<Arc<Self>, String> {
        let keyring = Keyring::open(&settings.common)?;
        Ok(Arc::new(Self {
            settings: ArcSwap::from_pointee(settings.clone()),
            keyring,
            active_config: in_force,
            keys: Mutex::default(),
        }))
    }

    /// The certificates, which the caller has to keep up to date.
    #[must_use]
    pub fn keyring(&self) -> &Arc<Keyring> {
        &self.keyring
    }

    /// Checks that the other servers will let this one act as `server_name`.
    pub fn check_own_name(&self, server_name: &str) -> Result<(), String> {
        Self::check_name(&self.keyring.current(), server_name)
    }

    /// Like [`Self::check_own_name`], for keys that are not in use yet.
    pub fn check_name(keys: &Keys, server_name: &str) -> Result<(), String> {
        own_certificates(keys)
            .iter()
            .try_for_each(|own| PeerCertificate::unrestricted_by_site(own).check_name(server_name))
            .map_err(|refusal| refusal.to_string())
    }

    /// Applies reloaded settings to new connections. The caller renews the keyring.
    pub fn reload(&self, settings: &ClusterTls) {
        self.settings.store(Arc::new(settings.clone()));
    }

    /// The time for a handshake.
    pub(super) fn timeout(&self) -> Duration {
        self.settings.load().common.timeout
    }

    /// Whether the certificate stands in for the password, as with nats-server's `verify_and_map`.
    pub(super) fn maps_user(&self) -> bool {
        self.settings.load().common.verify_and_map
    }

    /// The handshake with a server that dialed this one.
    pub(super) async fn accept(
        &self,
        stream: CappedStream,
    ) -> Result<(server::TlsStream<BufReader<CappedStream>>, PeerCertificate), TlsError> {
        let keys = self.keyring.current();
        let handshake = async {
            let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
            let mut stream = TlsAcceptor::from(Arc::clone(&keys.clients)).accept(stream).await?;
            let verdict = read_own(stream.get_ref().1.peer_certificates())
                .and_then(|peer| self.with_policy(&keys, |policy| policy.admit_dialer(&peer)));
            let line = match &verdict {
                Ok(_) => ACCEPTED.to_owned(),
                Err(reason) => format!("{REFUSED}{reason}").chars().take(VERDICT_BYTES_MAX / 2).collect(),
            };
            let sent = async {
                stream.write_all(format!("{line}\r\n").as_bytes()).await?;
                stream.flush().await
            };
            let sent = sent.await;
            // A dialer that refuses this server too has left already; the reason still belongs in the log.
            let peer = verdict.map_err(|refusal| TlsError::Mismatch(refusal.to_string()))?;
            sent?;
            Ok((stream, peer))
        };
        timeout(self.timeout(), handshake).await.map_err(|_| TlsError::Timeout(self.timeout()))?
    }

    /// The handshake with the server that was dialed at `address`.
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> Result<(client::TlsStream<BufReader<TcpStream>>, PeerCertificate), TlsError> {
        let keys = self.keyring.current();
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| TlsError::Mismatch(format!("{host:?} is not a name that a certificate can have")))?;
        let expected = (!self.settings.load().insecure).then(|| self.expected(address, &name));
        let config = verifier::client_config(&keys, expected).map_err(TlsError::Mismatch)?;
        let handshake = async {
            let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
            let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            let peer = read_own(stream.get_ref().1.peer_certificates())
                .and_then(|peer| self.with_policy(&keys, |policy| policy.admit(&peer)));
            let mut line = Vec::new();
            let read = (&mut stream).take(VERDICT_BYTES_MAX as u64).read_until(b'\n', &mut line).await;
            let peer = peer.map_err(|refusal| TlsError::Mismatch(refusal.to_string()))?;
            read?;
            read_verdict(&line)?;
            Ok((stream, peer))
        };
        timeout(self.timeout(), handshake).await.map_err(|_| TlsError::Timeout(self.timeout()))?
    }

    /// Records the key with which `node` authenticated a link, so that it can be dialed at an address that its certificate lacks.
    pub(super) fn record_key(&self, node: NodeId, certificate: &PeerCertificate) {
        self.keys.lock().insert(node, certificate.key_digest.clone());
    }

    fn expected(&self, address: &str, name: &ServerName<'_>) -> Expected {
        let in_force = self.active_config.load();
        let routes = in_force.config.cluster.as_ref().map_or(&[][..], |cluster| &cluster.routes);
        let hosts = routes.iter().filter_map(|route| ServerName::try_from(route.address.host.clone()).ok());
        let is_ip = |name: &ServerName<'_>| matches!(name, ServerName::IpAddress(_));
        Expected {
            route_hosts: hosts.filter(|host| is_ip(name) && !is_ip(host)).collect(),
            known_keys: self.keys.lock().values().cloned().collect(),
            is_configured: routes.iter().any(|route| route.to_string() == address),
        }
    }

    fn with_policy<T>(&self, keys: &Keys, check: impl FnOnce(&Policy<'_>) -> T) -> T {
        let (in_force, own) = (self.active_config.load(), own_certificates(keys));
        check(&Policy { settings: &self.settings.load(), config: &in_force.config, own: &own })
    }
}

fn own_certificates(keys: &Keys) -> Vec<Certificate> {
    keys.certified.iter().filter_map(|own| Certificate::read(own.cert.first()?)).collect()
}

/// The peer's own certificate, which is the first of its chain.
fn read_own(chain: Option<&[CertificateDer<'_>]>) -> Result<Certificate, CertificateRefusal> {
    let own = chain.and_then(<[_]>::first).and_then(|der| Certificate::read(der));
    own.ok_or(CertificateRefusal::Unreadable)
}

fn read_verdict(line: &[u8]) -> Result<(), TlsError> {
    let line = String::from_utf8_lossy(line);
    match line.trim_end() {
        ACCEPTED => Ok(()),
        "" => Err(TlsError::Io(io::ErrorKind::UnexpectedEof.into())),
        other => Err(TlsError::Mismatch(match other.strip_prefix(REFUSED) {
            Some(reason) => {
                format!("the other server refuses this one: {}", reason.replace(char::is_control, " "))
            }
            None => "the other side is not the cluster port of a Levee server".to_owned(),
        })),
    }
}
