//! The data key of a store, wrapped by the configured key, in two identical files.
//!
//! ```text
//! file := head | data key, encrypted with ChaCha20-Poly1305 | tag | crc32c u32
//! head := "levee store key 1" | PBKDF2 rounds u32 | salt [32]
//! ```
//!
//! The checksum tells a damaged file from a wrong key. A rotation replaces one file after the other, each
//! atomically, so after a crash either key opens one of them, and the start makes them equal again. No copy is kept
//! in the database or in a store that was set aside, where a rotation could not remove it.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::num::NonZeroU32;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::reader::ByteReader;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;

use super::engine::Encrypted;
use super::frames::{DATA_KEY_BYTES, DataKey};
use super::rows::RowCodec;
use super::{Cipher, Encryption, KeyMatch, conversion, random, refused};
use crate::blocks::buffer_pool::BufferPool;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::Engine;
use crate::engine::rocks::SET_ASIDE_DIR;
use crate::error::Error;
use crate::failpoints::{self, Failpoint};

pub(super) const FILES: [&str; 2] = ["store-key", "store-key.copy"];
const FILE_UNFINISHED: &str = "store-key.tmp";
const MAGIC: &[u8] = b"levee store key 1";
const SALT_BYTES: usize = 32;
const HEAD_BYTES: usize = MAGIC.len() + 4 + SALT_BYTES;
const FILE_BYTES_MAX: u64 = 256;
/// Bounds the time that a file can make a start take.
const ROUNDS_MAX: u32 = 100_000_000;

/// An unwrapped data key.
pub(crate) struct StoreKey {
    data_key: DataKey,
    cipher: Cipher,
    /// The content that both files should have.
    file: Bytes,
    pub(super) opened_by: KeyMatch,
}

impl StoreKey {
    /// Draws the key of a new store. Writes nothing.
    pub(crate) fn generate(encryption: &Encryption) -> Result<Self, Error> {
        let secret = random()?;
        Ok(Self::new(&secret, encryption, wrap(&secret, encryption)?, KeyMatch::Current))
    }

    fn new(secret: &[u8; DATA_KEY_BYTES], encryption: &Encryption, file: Bytes, opened_by: KeyMatch) -> Self {
        Self { data_key: DataKey::new(secret), cipher: encryption.cipher, file, opened_by }
    }

    /// Unwraps the key of the store in `dir`. Returns `None` if it has no key file. Writes nothing.
    pub(crate) fn unlock(dir: &Path, encryption: Option<&Encryption>) -> Result<Option<Self>, Error> {
        let (mut intact, mut faults) = (Vec::new(), Vec::new());
        for path in candidates(dir) {
            match read(&path) {
                Ok(file) if strip_checksum(&file).is_some_and(|file| file.starts_with(MAGIC)) => {
                    intact.push(file);
                }
                Ok(_) => faults.push(format!("{} is corrupt", path.display())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => faults.push(format!("{}: {error}", path.display())),
            }
        }
        intact.dedup();
        if intact.is_empty() {
            return if faults.is_empty() { Ok(None) } else { Err(unusable(dir, &faults.join(", "))) };
        }
        let encryption = encryption.ok_or_else(|| Error::KeyMissing(dir.to_path_buf()))?;
        let open = |key: &str| intact.iter().find_map(|file| Some((unwrap(file, key)?, file)));
        if let Some((secret, file)) = open(&encryption.key) {
            return Ok(Some(Self::new(&secret, encryption, file.clone(), KeyMatch::Current)));
        }
        let previous = encryption.previous_key.as_deref().and_then(open);
        let (secret, _) = previous.ok_or_else(|| Error::KeyWrong(dir.to_path_buf()))?;
        Ok(Some(Self::new(&secret, encryption, wrap(&secret, encryption)?, KeyMatch::Previous)))
    }

    /// Makes both files of `dir` hold this key, wrapped by the current configured key.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), Error> {
        let _ = fs::remove_file(dir.join(FILE_UNFINISHED));
        let (current, outdated): (Vec<&str>, Vec<&str>) =
            FILES.iter().partition(|name| read(&dir.join(name)).is_ok_and(|file| file == self.file));
        for name in outdated {
            match replace(dir, name, &self.file) {
                Ok(()) if current.is_empty() => failpoints::reached(Failpoint::KeyFileWritten),
                Ok(()) => {
                    tracing::warn!("the key file `{name}` was missing, corrupt or outdated; rewrote it")
                }
                Err(error) if current.is_empty() => {
                    return Err(refused(dir, format!("cannot write its file `{name}`: {error}")));
                }
                // A full disk must not prevent the start.
                Err(error) => tracing::error!("cannot rewrite the key file `{name}`: {error}"),
            }
        }
        if self.opened_by == KeyMatch::Previous {
            tracing::info!("rotated the store's key; the previous key no longer opens it and can be removed");
        }
        Ok(())
    }

    pub(super) fn id(&self) -> Vec<u8> {
        self.data_key.id()
    }

    /// An engine that encrypts the rows of `inner` with this key.
    pub(crate) fn wrap_engine(&self, inner: Arc<dyn Engine>, memory: &Arc<BufferPool>) -> Arc<dyn Engine> {
        let codec = Arc::new(RowCodec::new(self.data_key.clone(), self.cipher, Arc::clone(memory)));
        Arc::new(Encrypted { inner, codec })
    }
}

impl fmt::Debug for StoreKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreKey").finish_non_exhaustive()
    }
}

/// The refusal of an encrypted store that has no intact key file.
pub(super) fn unusable(dir: &Path, fault: &str) -> Error {
    let reason = format!(
        "it is encrypted, and has no usable key file: {fault}. Restore `{}` from a backup of this store. Without that \
         file its data cannot be read; a server of a cluster can be replaced by one with an empty directory",
        FILES[0]
    );
    refused(dir, reason)
}

/// The paths at which the store in `dir` may have its key.
fn candidates(dir: &Path) -> Vec<PathBuf> {
    let mut homes = vec![dir.to_path_buf()];
    homes.extend(conversion::committed(dir));
    // A store that was set aside has the key of the one that replaced it.
    let absolute = fs::canonicalize(dir).unwrap_or_default();
    let set_aside = absolute.parent().filter(|parent| parent.ends_with(SET_ASIDE_DIR));
    homes.extend(set_aside.and_then(Path::parent).map(Path::to_path_buf));
    homes.iter().flat_map(|home| FILES.map(|name| home.join(name))).collect()
}

fn read(path: &Path) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Replaces a file atomically and durably, and then overwrites its old content.
fn replace(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let (path, unfinished) = (dir.join(name), dir.join(FILE_UNFINISHED));
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    file.write_all(content)?;
    file.sync_all()?;
    let old = File::options().write(true).open(&path);
    fs::rename(&unfinished, &path)?;
    File::open(dir)?.sync_all()?;
    // A file that still has a name belongs to a backup made of hard links.
    if let Ok(old) = old
        && old.metadata()?.nlink() == 0
    {
        old.write_all_at(&vec![0; content.len()], 0)?;
        old.sync_data()?;
    }
    Ok(())
}

fn wrap(secret: &[u8; DATA_KEY_BYTES], encryption: &Encryption) -> Result<Bytes, Error> {
    let rounds = encryption.kdf_rounds.get().min(ROUNDS_MAX);
    let head = [MAGIC, &rounds.to_le_bytes(), &random::<SALT_BYTES>()?].concat();
    let key = wrapping_key(&head, &encryption.key).expect("the head was just made");
    let mut wrapped = secret.to_vec();
    key.seal_in_place_append_tag(only_nonce(), Aad::from(&head), &mut wrapped).expect("a key is short");
    Ok(append_checksum([head, wrapped].concat()))
}

fn unwrap(file: &[u8], configured: &str) -> Option<[u8; DATA_KEY_BYTES]> {
    let (head, wrapped) = strip_checksum(file)?.split_at_checked(HEAD_BYTES)?;
    let mut wrapped = wrapped.to_vec();
    let secret = wrapping_key(head, configured)?.open_in_place(only_nonce(), Aad::from(head), &mut wrapped);
    <[u8; DATA_KEY_BYTES]>::try_from(&*secret.ok()?).ok()
}

fn wrapping_key(head: &[u8], configured: &str) -> Option<LessSafeKey> {
    let mut fields = ByteReader::new(head.strip_prefix(MAGIC)?);
    let rounds = NonZeroU32::new(fields.u32_le()?).filter(|rounds| rounds.get() <= ROUNDS_MAX)?;
    let mut key = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, fields.rest(), configured.as_bytes(), &mut key);
    Some(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).ok()?))
}

/// Every wrapping key has a new salt, and encrypts once.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}
