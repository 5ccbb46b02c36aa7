//! Encryption at rest (broker/design/security.md).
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
use std::path::Path;

pub use levee_protocol::encryption::{Cipher, Encryption};
use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) use self::frames::Frames;
pub(crate) use self::key_file::StoreKey;
use crate::error::Error;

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
