//! The settings of encryption at rest (broker/design/security.md). They are here because the configuration and the
//! store share them, and neither depends on the other.

use std::fmt;
use std::num::NonZeroU32;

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
