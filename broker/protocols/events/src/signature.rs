//! HMAC-SHA256 signatures of webhooks, and the Standard Webhooks scheme.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hmac::{Hmac, KeyInit as _, Mac};
use sha2::{Digest as _, Sha256};

use crate::codec::stored::message_id;
use crate::{Event, Invalid};

/// A signing key.
#[derive(Clone)]
pub struct Key(Hmac<Sha256>);

impl std::fmt::Debug for Key {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Key")
    }
}

impl Key {
    /// A key of these bytes.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(Hmac::new_from_slice(secret).expect("HMAC takes keys of any length"))
    }

    /// A key of Standard Webhooks: Base64, usually after `whsec_`.
    pub(crate) fn standard(secret: &str) -> Result<Self, Invalid> {
        let bytes =
            crate::codec::decode_base64(secret.strip_prefix("whsec_").unwrap_or(secret)).unwrap_or_default();
        if bytes.is_empty() {
            return Err(Invalid::new("a Standard Webhooks secret is whsec_ followed by Base64"));
        }
        Ok(Self::new(&bytes))
    }

    fn over(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        parts.iter().fold(self.0.clone(), Mac::chain_update)
    }

    /// Whether `signature` is that of the concatenated parts, compared in constant time.
    #[must_use]
    pub fn verifies(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.over(parts).verify_slice(signature).is_ok()
    }

    /// Like [`Self::verifies`] for several signatures, with one pass over the parts.
    pub(crate) fn verifies_any(
        &self,
        parts: &[&[u8]],
        mut signatures: impl Iterator<Item = Vec<u8>>,
    ) -> bool {
        let mac = self.over(parts);
        signatures.any(|signature| mac.clone().verify_slice(&signature).is_ok())
    }
}

/// The `webhook-id` of an event: the same for every attempt, and without dots, as the scheme asks.
#[must_use]
pub fn webhook_id(event: &Event) -> String {
    webhook_id_of(&message_id(event))
}

/// The `webhook-id` of the event with this message id.
#[must_use]
pub fn webhook_id_of(message_id: &str) -> String {
    format!("msg_{}", URL_SAFE_NO_PAD.encode(&Sha256::digest(message_id)[..18]))
}

/// What Standard Webhooks signs.
pub(crate) fn signed_parts<'a>(id: &'a str, timestamp: &'a str, body: &'a [u8]) -> [&'a [u8]; 5] {
    [id.as_bytes(), b".", timestamp.as_bytes(), b".", body]
}

/// The `webhook-signature` header, with one signature per key. `timestamp` is in seconds since the epoch.
#[must_use]
pub fn sign(keys: &[Key], id: &str, timestamp: &str, body: &[u8]) -> String {
    let signature = |key: &Key| {
        format!(
            "v1,{}",
            STANDARD.encode(key.over(&signed_parts(id, timestamp, body)).finalize().into_bytes())
        )
    };
    keys.iter().map(signature).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of the Standard Webhooks libraries.
    #[test]
    fn a_signature_is_that_of_the_reference_libraries() {
        let key = Key::standard("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();

        let signature =
            sign(&[key], "msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", br#"{"test": 2432232314}"#);

        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }
}
