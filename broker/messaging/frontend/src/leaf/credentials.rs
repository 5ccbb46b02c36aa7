//! The credentials that a leaf presents to its hub.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_config::{Disk, LeafRemote, LeafUrl, Source as _};
use nkeys::KeyPair;

use super::documents::Connect;
use crate::server_link::error::HandshakeError;

/// A CONNECT with nothing but credentials. It reads the `credentials` file, so that a renewed one is used at the next
/// dial.
pub(super) fn present(remote: &LeafRemote, url: &LeafUrl, nonce: &str) -> Result<Connect, HandshakeError> {
    let mut connect = Connect { user: url.user.clone(), ..Connect::default() };
    match &url.password {
        Some(password) => connect.pass.clone_from(password),
        // A name without a password may be a token.
        None => connect.auth_token.clone_from(&url.user),
    }
    if let Some(path) = &remote.credentials {
        let file = Disk.read(&with_home(path)).map_err(HandshakeError::CredentialsUnreadable)?;
        let file = String::from_utf8_lossy(&file);
        let (jwt, seed) = parse(&file).ok_or_else(|| HandshakeError::CredentialsIncomplete(path.clone()))?;
        (connect.jwt, connect.sig) = (jwt.to_owned(), sign(seed, nonce)?.1);
    } else if let Some(seed) = &remote.seed {
        (connect.nkey, connect.sig) = sign(seed, nonce)?;
    }
    Ok(connect)
}

fn with_home(path: &str) -> String {
    let expanded = path.strip_prefix("~/").zip(Disk.variable("HOME"));
    expanded.map_or_else(|| path.to_owned(), |(rest, home)| format!("{home}/{rest}"))
}

/// The JWT and the seed of a `.creds` file. Each is the line after one like `-----BEGIN NATS USER JWT-----`.
fn parse(file: &str) -> Option<(&str, &str)> {
    let lines: Vec<&str> = file.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let mut values = lines.windows(2).filter(|pair| pair[0].starts_with("---") && pair[0].contains("BEGIN"));
    Some((values.next()?[1], values.next()?[1]))
}

/// The public key, and the signature of the nonce.
fn sign(seed: &str, nonce: &str) -> Result<(String, String), HandshakeError> {
    // A signature of a JSON document could pass for something else, so NATS clients refuse such a nonce too.
    if nonce.starts_with('{') {
        return Err(HandshakeError::Nonce);
    }
    let key = KeyPair::from_seed(seed).map_err(|_| HandshakeError::Seed)?;
    let signature = key.sign(nonce.as_bytes()).map_err(HandshakeError::Signature)?;
    Ok((key.public_key(), URL_SAFE_NO_PAD.encode(signature)))
}
