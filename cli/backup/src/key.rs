//! The operator's key, and the encryption of objects.
//!
//! ```text
//! object := "LEVEEBK" | version u8 | salt [16] | AES-256-GCM(Snappy(content)) | tag [16]
//! ```
//!
//! Each object has a key of its own, derived from the operator's and the salt with HKDF-SHA256, so the nonce is zero. The
//! header and the object's path are the associated data: an object that was changed, cut short or renamed fails its tag.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{hkdf, hmac};

use crate::Error;

pub(crate) const MAGIC: &[u8; 8] = b"LEVEEBK\x01";
const HEADER_BYTES: usize = MAGIC.len() + 16;
const TAG_BYTES: usize = 16;
/// The size of an object without content. Snappy stores the length in one byte.
pub(crate) const EMPTY_OBJECT_BYTES: u64 = (HEADER_BYTES + 1 + TAG_BYTES) as u64;
/// The key is not stretched, so it must not be a password.
const SECRET_BYTES_MIN: usize = 32;
/// The other eight digits of a part's name are its signature.
const STEM_DIGITS: usize = 24;

/// The key of a repository.
#[derive(Clone)]
pub struct Key {
    master: hkdf::Prk,
    names: hmac::Key,
}

impl Key {
    /// Derives the key from a secret. White space around it is ignored.
    pub fn new(secret: &[u8]) -> Result<Self, Error> {
        let secret = secret.trim_ascii();
        if secret.len() < SECRET_BYTES_MIN {
            return Err(Error::Invalid(format!(
                "the key must have at least {SECRET_BYTES_MIN} random characters; make one with `openssl rand -hex 32`"
            )));
        }
        let master = hkdf::Salt::new(hkdf::HKDF_SHA256, b"levee backup").extract(secret);
        let names = master.expand(&[b"names"], hmac::HMAC_SHA256).expect("the length is valid").into();
        Ok(Self { master, names })
    }

    /// A name for content, which tells nothing about it. `purpose` separates the uses.
    pub(crate) fn name_of(&self, purpose: &str, content: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&self.names);
        [purpose.as_bytes(), b"\0", content].iter().for_each(|part| context.update(part));
        HEXLOWER.encode(&context.sign().as_ref()[..16])
    }

    /// The name of a part, from the first digits of `stem` and a signature of those. A prune thus knows the parts that it can
    /// not read.
    pub(crate) fn sign(&self, stem: &str) -> String {
        let stem = stem.get(..STEM_DIGITS).unwrap_or_default();
        format!("{stem}{}", &self.name_of("signature", stem.as_bytes())[STEM_DIGITS..])
    }

    /// Compresses and encrypts the content of the object at `path`.
    pub(crate) fn seal(&self, path: &str, content: &[u8]) -> Result<Bytes, Error> {
        let mut object = vec![0; HEADER_BYTES + snap::raw::max_compress_len(content.len()) + TAG_BYTES];
        let (header, body) = object.split_at_mut(HEADER_BYTES);
        header.copy_from_slice(&[&MAGIC[..], &random::<16>()].concat());
        let length = snap::raw::Encoder::new().compress(content, body);
        let length = length.map_err(|error| Error::Refused(format!("can not compress {path}: {error}")))?;
        let (key, nonce, associated) = self.cipher(header, path);
        let tag = key.seal_in_place_separate_tag(nonce, associated, &mut body[..length]);
        object.truncate(HEADER_BYTES + length);
        object.extend_from_slice(tag.expect("Snappy's limit is below that of AES-GCM").as_ref());
        Ok(object.into())
    }

    /// The content of the object at `path`.
    pub(crate) fn open(&self, path: &str, object: Bytes) -> Result<Bytes, Error> {
        if !object.starts_with(MAGIC) || object.len() < HEADER_BYTES + TAG_BYTES {
            return Err(Error::damaged(path, "is not an object of a backup"));
        }
        let mut object = Vec::from(object);
        let (header, body) = object.split_at_mut(HEADER_BYTES);
        let (key, nonce, associated) = self.cipher(header, path);
        let compressed = key.open_in_place(nonce, associated, body);
        let compressed = compressed.map_err(|_| Error::damaged(path, "was changed or cut short"))?;
        let content = snap::raw::Decoder::new().decompress_vec(compressed);
        content
            .map(Bytes::from)
            .map_err(|error| Error::damaged(path, format_args!("does not decompress: {error}")))
    }

    fn cipher(&self, header: &[u8], path: &str) -> (LessSafeKey, Nonce, Aad<Vec<u8>>) {
        let key: UnboundKey =
            self.master.expand(&[header], &AES_256_GCM).expect("the length is valid").into();
        (
            LessSafeKey::new(key),
            Nonce::assume_unique_for_key([0; 12]),
            Aad::from([header, path.as_bytes()].concat()),
        )
    }
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system has random numbers");
    bytes
}

/// A name that was never used.
pub(crate) fn random_name() -> String {
    HEXLOWER.encode(&random::<16>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_opens_only_unchanged_under_its_name_and_key() {
        let (key, other) = (Key::new(&[b'a'; 32]).unwrap(), Key::new(&[b'b'; 32]).unwrap());
        let object = key.seal("x", b"content").unwrap();

        assert_eq!(key.open("x", object.clone()).unwrap(), b"content"[..]);
        assert_eq!(key.seal("x", b"").unwrap().len() as u64, EMPTY_OBJECT_BYTES);
        assert!(key.open("y", object.clone()).is_err() && other.open("x", object.clone()).is_err());
        for at in 0..object.len() {
            let mut changed = object.to_vec();
            changed[at] ^= 1;
            assert!(
                key.open("x", changed.into()).is_err() && key.open("x", object.slice(..at)).is_err(),
                "{at}"
            );
        }
    }
}
