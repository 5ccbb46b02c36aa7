//! The dialing side of a TLS handshake.

use std::sync::Arc;

use levee_cluster::client_config_for_hub;
use levee_config::Disk;
use levee_config::tls::RemoteTls;
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tcp::TcpStream;
use levee_runtime::net::tls;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, Error};
use tokio::time::timeout;

use super::error::HandshakeError;
use crate::encrypted::Halves;

/// The version of TLS, and the cipher suite.
pub(crate) type Cipher = (&'static str, String);

/// Encrypts a connection to `host`. Renewed certificates are read at each dial. Servers advertise IP addresses, which
/// certificates rarely have, so for a discovered address the certificate may name one of `configured_hosts` instead.
pub(crate) async fn connect(
    stream: TcpStream,
    settings: &RemoteTls,
    host: &str,
    configured_hosts: &[&str],
) -> Result<(Halves, Cipher), HandshakeError> {
    let name = |host: &str| ServerName::try_from(host.to_owned());
    let hosts = configured_hosts.iter().filter_map(|host| name(host).ok()).collect();
    let keys = settings.keys(&Disk).map_err(HandshakeError::Certificates)?;
    let config = client_config_for_hub(settings, keys, hosts).map_err(HandshakeError::Certificates)?;
    let failed = |error: &dyn std::fmt::Display| HandshakeError::Tls(error.to_string());
    let name = name(host).map_err(|error| failed(&error))?;
    let (mut reader, writer) =
        tls::split_as_client(stream, Arc::new(config), name).map_err(|error| failed(&error))?;
    let agreed =
        timeout(settings.common.timeout, reader.handshake()).await.map_err(|_| failed(&"timeout"))?;
    let agreed = agreed.map_err(|error| failed(&format_args!("{error}{}", remedy(&error))))?;
    if !settings.common.pins(agreed.certificates.first().and_then(|der| Certificate::read(der)).as_ref()) {
        return Err(failed(&"certificate not pinned"));
    }
    Ok(((reader.into(), writer.into()), (agreed.version, agreed.cipher_suite)))
}

/// The end of the message about a failed handshake, since rustls names only the symptom.
fn remedy(error: &std::io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            "; set `ca_file` in this remote's `tls` block to the authority that issued the other server's certificate"
        }
        Some(Error::InvalidMessage(_)) => {
            "; the other side does not speak TLS here: check the port, and that `tls` and `handshake_first` agree on both sides"
        }
        _ => "",
    }
}
