//! Encryption at rest (decision 76).
//!
//! A wrapper around the engine encrypts rows on their way down and decrypts them on their way up, so every file
//! below it holds ciphertext, and cleaning, salvage and the wipe move bytes that they need not understand.
//!
//! ```text
//! configured key ─PBKDF2─▶ wrapping key ─opens─▶ data key ─HKDF(random salt)─▶ the key of one write
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `frames` | the format of an encrypted value, and its nonces |
//! | `rows` | what is encrypted or hashed in each table |
//! | `engine` | the wrapper |
//! | `key_file` | the wrapped data key, and its rotation |
//! | `marker` | the row that ties a database to its data key |
//! | `conversion` | encrypting an existing store |

pub(crate) mod conversion;
mod engine;
mod frames;
mod key_file;
pub(crate) mod marker;
mod rows;

use std::fmt;
use std::num::NonZeroU32;
use std::path::Path;

use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) use self::frames::Frames;
pub(crate) use self::key_file::StoreKey;
use crate::error::Error;

/// OWASP's recommendation for PBKDF2 with HMAC-SHA-256.
const KDF_ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not zero");

/// How a store is encrypted. Its `Debug` output omits the keys.
#[derive(Clone, Eq, PartialEq)]
pub struct Encryption {
    /// The secret that opens the store.
    pub key: String,
    /// The secret that `key` replaces. A store that it opens is switched to `key`. Default: none.
    pub previous_key: Option<String>,
    /// The cipher of new writes. Each value records its own, so this may change at any start. Default:
    /// [`Cipher::fastest`].
    pub cipher: Cipher,
    /// The cost of guessing `key`, in rounds of PBKDF2, for a key file that is written from now on. Default
    /// 600,000; only tests lower it.
    pub kdf_rounds: NonZeroU32,
}

impl Encryption {
    /// The defaults for this key.
    #[must_use]
    pub fn new(key: impl Into<String>) -> Self {
        Self { key: key.into(), previous_key: None, cipher: Cipher::fastest(), kdf_rounds: KDF_ROUNDS }
    }
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryption").field("cipher", &self.cipher).finish_non_exhaustive()
    }
}

/// An AEAD cipher with a key of 256 bits. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Cipher {
    /// ChaCha20-Poly1305.
    ChaCha = 1,
    /// AES-256-GCM.
    Aes = 2,
}

impl Cipher {
    /// AES on a CPU with instructions for it, otherwise ChaCha.
    #[must_use]
    pub fn fastest() -> Self {
        #[cfg(target_arch = "x86_64")]
        let has_aes = is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let has_aes = false;
        if has_aes { Self::Aes } else { Self::ChaCha }
    }
}

/// The names in nats-server's log.
impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChaCha => "ChaCha20-Poly1305",
            Self::Aes => "AES-GCM",
        })
    }
}

/// Which of the configured keys opens a store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyMatch {
    /// The directory has no key file: the store is new, or not encrypted.
    NotEncrypted,
    /// [`Encryption::key`].
    Current,
    /// [`Encryption::previous_key`].
    Previous,
}

/// Tries the configured keys on the store in `dir`, which may be in use. Fails as a start would if none opens it.
pub fn match_key(dir: &Path, encryption: Option<&Encryption>) -> Result<KeyMatch, Error> {
    Ok(StoreKey::unlock(dir, encryption)?.map_or(KeyMatch::NotEncrypted, |key| key.opened_by))
}

fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(_) => Err(Error::Engine("the operating system provides no random numbers".into())),
    }
}

fn refused(dir: &Path, reason: impl fmt::Display) -> Error {
    Error::Open { dir: dir.to_path_buf(), reason: reason.to_string() }
}
