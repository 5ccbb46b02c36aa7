//! The server's side of SCRAM (RFC 5802), without channel binding, for users whose password the server knows.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

/// The least that clients accept. More would protect nothing, because no salted password is stored.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

#[derive(Clone, Copy)]
pub(super) enum Hash {
    Sha256,
    Sha512,
}

/// An exchange after the client's first message.
pub(super) struct Scram {
    pub(super) user: String,
    /// The server's first message.
    pub(super) challenge: String,
    hash: Hash,
    salt: Vec<u8>,
    nonce: String,
    /// The client's first message, split behind its GS2 header.
    first: (String, String),
}

impl Scram {
    /// `None` if the message is malformed, or asks to act as another user.
    pub(super) fn begin(hash: Hash, message: &str, salt: &[u8], own_nonce: &str) -> Option<Self> {
        let (acts_as, bare) =
            message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?.split_once(',')?;
        let mut fields = bare.split(',');
        let (user, nonce) = (fields.next()?.strip_prefix("n=")?, fields.next()?.strip_prefix("r=")?);
        let nonce = format!("{nonce}{own_nonce}");
        (acts_as.is_empty() || acts_as.strip_prefix("a=") == Some(user)).then(|| Self {
            user: user.replace("=2C", ",").replace("=3D", "="),
            challenge: format!("r={nonce},s={},i={ITERATIONS}", STANDARD.encode(salt)),
            hash,
            salt: salt.to_vec(),
            nonce,
            first: (message[..message.len() - bare.len()].to_owned(), bare.to_owned()),
        })
    }

    /// The server's last message, if the client's proves the password.
    pub(super) fn finish(&self, message: &str, password: &str) -> Option<String> {
        let (signed, proof) = message.rsplit_once(",p=")?;
        let (mut fields, (header, bare)) = (signed.split(','), &self.first);
        let (binding, nonce) = (fields.next()?.strip_prefix("c=")?, fields.next()?.strip_prefix("r=")?);
        // librdkafka before 2.6.1 repeats its own nonce in front.
        if binding != STANDARD.encode(header) || !nonce.ends_with(&self.nonce) {
            return None;
        }
        let (derivation, mac) = match self.hash {
            Hash::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
            Hash::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        };
        let mut salted = vec![0; mac.digest_algorithm().output_len()];
        pbkdf2::derive(derivation, ITERATIONS, &self.salt, password.as_bytes(), &mut salted);
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(mac, key), text.as_bytes());
        let (exchange, client_key) =
            (format!("{bare},{},{signed}", self.challenge), sign(&salted, "Client Key"));
        let signature = sign(digest::digest(mac.digest_algorithm(), client_key.as_ref()).as_ref(), &exchange);
        let expected: Vec<u8> = client_key
            .as_ref()
            .iter()
            .zip(signature.as_ref())
            .map(|(key, signature)| key ^ signature)
            .collect();
        bool::from(expected.ct_eq(&STANDARD.decode(proof).ok()?))
            .then(|| format!("v={}", STANDARD.encode(sign(sign(&salted, "Server Key").as_ref(), &exchange))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_7677_passes_only_with_its_password_and_nonce() {
        let (salt, nonce) =
            (STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap(), "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let begin =
            |nonce| Scram::begin(Hash::Sha256, "n,,n=user,r=rOprNGfwEbeRWgbNEkqO", &salt, nonce).unwrap();
        let last =
            format!("c=biws,r=rOprNGfwEbeRWgbNEkqO{nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");

        assert_eq!(
            begin(nonce).finish(&last, "pencil").unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
        assert_eq!([begin(nonce).finish(&last, "pen"), begin("other").finish(&last, "pencil")], [None, None]);
        assert!(Scram::begin(Hash::Sha256, "n,a=admin,n=user,r=x", &salt, nonce).is_none());
    }
}
