//! The challenge by which a client proves that it holds the seed of an NKey.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::{Credentials, Rejection};

/// A nonce for one connection. It is unpredictable, so a recorded signature is of no use on another connection.
#[must_use]
pub fn nonce() -> String {
    // Not `runtime::rng`, which is predictable. nats-server's nonces have the same length.
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 11]>())
}

/// Checks that the client signed its nonce with the seed of `public_key`.
pub(crate) fn verify(public_key: &str, given: &Credentials<'_>) -> Result<(), Rejection> {
    // Clients use either alphabet, with or without padding.
    let signature = given.signature.trim_end_matches('=').replace('+', "-").replace('/', "_");
    let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| Rejection::Signature)?;
    let key = nkeys::KeyPair::from_public_key(public_key).map_err(|_| Rejection::Signature)?;
    let is_valid = !given.nonce.is_empty() && key.verify(given.nonce.as_bytes(), &signature).is_ok();
    if is_valid { Ok(()) } else { Err(Rejection::Signature) }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn only_a_signature_of_this_nonce_by_this_key_is_valid() {
        let (key, other, sent) = (nkeys::KeyPair::new_user(), nkeys::KeyPair::new_user(), nonce());
        let is_valid = |signature: &str, nonce: &str| {
            verify(&key.public_key(), &Credentials { signature, nonce, ..Credentials::default() }).is_ok()
        };
        let signed = key.sign(sent.as_bytes()).unwrap();

        assert!(is_valid(&URL_SAFE_NO_PAD.encode(&signed), &sent));
        assert!(is_valid(&STANDARD.encode(&signed), &sent));
        assert!(!is_valid(&STANDARD.encode(&signed), &nonce()));
        assert!(!is_valid(&STANDARD.encode(other.sign(sent.as_bytes()).unwrap()), &sent));
        assert!(!is_valid(&STANDARD.encode(key.sign(b"").unwrap()), ""), "no nonce was sent");
        assert!(!is_valid("", &sent));
    }
}
