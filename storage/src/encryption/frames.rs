//! The format of an encrypted value.
//!
//! ```text
//! value := cipher u8 | salt [16] | number u32 | frame +
//! frame := ciphertext of 4 KiB, or less in the last frame | tag [16]
//! key   := HKDF-SHA-256(data key, cipher | salt)
//! nonce := number u32 | position of the frame u64
//! ```
//!
//! Each write draws a random salt and numbers its values from zero. So a nonce repeats under a key only if two
//! writes draw the same 128 bits. No counter is stored or kept in memory, which a crash, a copied directory or a
//! restored image could reset, and no key encrypts more than one write. A large block that its appender encrypts counts as
//! a write of its own.
//!
//! Every frame is authenticated alone, so that one message can be read from a large block. Its associated data has
//! the value's location and length, so a value cannot be moved or shortened. From store format 5 on, the cipher has the
//! flag [`LINKABLE`], and the location of a block leaves out the generation, so that a snapshot can keep the block.
//!
//! Hot path: one `getrandom` and one key derivation per write; one copy per value.

use std::ops::{DerefMut, Range};

use bytes::BufMut;
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::{hkdf, hmac};

use super::{Cipher, random};
use crate::engine::keys::{Keyspace, Table};
use crate::error::Error;

pub(super) const DATA_KEY_BYTES: usize = 32;
pub(super) const HASH_BYTES: usize = 16;
pub(super) const HEADER_BYTES: usize = KEY_NAME_BYTES + 4;
/// The cipher and the salt, which select the key of a write.
const KEY_NAME_BYTES: usize = 1 + SALT_BYTES;
const SALT_BYTES: usize = 16;
/// A flag beside the cipher: the blocks of this write are bound to their group and log index only.
const LINKABLE: u8 = 0x80;
const FRAME_BYTES: usize = 4096;
const TAG_BYTES: usize = 16;
const STORED_FRAME_BYTES: usize = FRAME_BYTES + TAG_BYTES;

/// The random key of a store, from which the keys for all purposes are derived.
#[derive(Clone)]
pub(super) struct DataKey {
    root: hkdf::Prk,
    row_keys: hmac::Key,
}

impl DataKey {
    pub(super) fn new(secret: &[u8; DATA_KEY_BYTES]) -> Self {
        let root = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, secret);
        Self { row_keys: hmac_key(&root, b"levee row keys"), root }
    }

    /// Identifies the key without revealing it.
    pub(super) fn id(&self) -> Vec<u8> {
        hmac::sign(&hmac_key(&self.root, b"levee key id"), &[]).as_ref().to_vec()
    }

    /// The keyed hash that replaces a row's key.
    pub(super) fn hash(&self, row_key: &[u8]) -> [u8; HASH_BYTES] {
        *hmac::sign(&self.row_keys, row_key).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    /// A corrupt cipher byte selects another key, which then fails to authenticate the value.
    fn of_write(&self, name: &[u8; KEY_NAME_BYTES]) -> LessSafeKey {
        let algorithm =
            if name[0] & !LINKABLE == Cipher::Aes as u8 { &AES_256_GCM } else { &CHACHA20_POLY1305 };
        let info: [&[u8]; 2] = [b"levee values", name];
        LessSafeKey::new(UnboundKey::from(self.root.expand(&info, algorithm).expect("a key is short")))
    }
}

fn hmac_key(root: &hkdf::Prk, purpose: &[u8]) -> hmac::Key {
    root.expand(&[purpose], hmac::HMAC_SHA256).expect("a key is short").into()
}

/// What a value is bound to.
#[derive(Clone, Copy)]
pub(super) struct Binding<'a> {
    pub(super) table: Table,
    /// The row's key as it is stored.
    pub(super) key: &'a [u8],
    /// The part of the row that is stored in the clear.
    pub(super) clear: &'a [u8],
}

impl Binding<'_> {
    fn write_to(self, associated: &mut Vec<u8>, len: usize, is_linkable: bool) {
        associated.clear();
        associated.reserve(17 + self.key.len() + self.clear.len());
        associated.push(self.table as u8);
        associated.extend_from_slice(&(len as u64).to_le_bytes());
        associated.extend_from_slice(&(self.key.len() as u64).to_le_bytes());
        let key_at = associated.len();
        associated.extend_from_slice(self.key);
        if is_linkable
            && self.table == Table::Blocks
            && let Some(generation) = associated[key_at..].get_mut(Keyspace::GENERATION_RANGE)
        {
            generation.fill(0);
        }
        associated.extend_from_slice(self.clear);
    }
}

/// Encrypts the values of one write.
pub(super) struct Encryptor {
    key_name: [u8; KEY_NAME_BYTES],
    key: LessSafeKey,
    next_number: u32,
    associated: Vec<u8>,
}

impl Encryptor {
    pub(super) fn new(data_key: &DataKey, cipher: Cipher) -> Result<Self, Error> {
        Self::with_first_byte(data_key, cipher as u8)
    }

    /// Like `new`, but its blocks can be read in any generation of their group.
    pub(super) fn linkable(data_key: &DataKey, cipher: Cipher) -> Result<Self, Error> {
        Self::with_first_byte(data_key, cipher as u8 | LINKABLE)
    }

    fn with_first_byte(data_key: &DataKey, first: u8) -> Result<Self, Error> {
        let mut key_name = [first; KEY_NAME_BYTES];
        key_name[1..].copy_from_slice(&random::<SALT_BYTES>()?);
        Ok(Self { key: data_key.of_write(&key_name), key_name, next_number: 0, associated: Vec::new() })
    }

    /// Appends the encrypted form of a value that is not empty.
    pub(super) fn encrypt(
        &mut self,
        binding: Binding<'_>,
        value: &[u8],
        out: &mut (impl BufMut + DerefMut<Target = [u8]>),
    ) {
        let number = self.next_number;
        self.next_number = number.checked_add(1).expect("a write with 2^32 values does not fit in memory");
        binding.write_to(&mut self.associated, value.len(), self.key_name[0] & LINKABLE != 0);
        out.put_slice(&self.key_name);
        out.put_slice(&number.to_le_bytes());
        for (position, frame) in value.chunks(FRAME_BYTES).enumerate() {
            let start = out.len();
            out.put_slice(frame);
            let (nonce, associated) = (nonce(number, position), Aad::from(&self.associated));
            let tag = self.key.seal_in_place_separate_tag(nonce, associated, &mut out[start..]);
            out.put_slice(tag.expect("a frame is short").as_ref());
        }
    }
}

/// The size of a value of `len` bytes once it is encrypted.
pub(super) const fn stored_len(len: usize) -> usize {
    HEADER_BYTES + len + len.div_ceil(FRAME_BYTES) * TAG_BYTES
}

/// Decrypts the frames of one value.
pub(crate) struct Frames {
    key: LessSafeKey,
    number: u32,
    associated: Vec<u8>,
    len: usize,
    is_linkable: bool,
}

impl Frames {
    /// `start` is the stored value, or at least its header. Returns `None` if no value has a size of `stored`.
    pub(super) fn new(data_key: &DataKey, binding: Binding<'_>, start: &[u8], stored: usize) -> Option<Self> {
        let (key_name, rest) = start.split_first_chunk::<KEY_NAME_BYTES>()?;
        let number = u32::from_le_bytes(*rest.first_chunk()?);
        let frames = stored.checked_sub(HEADER_BYTES)?;
        let len = frames.checked_sub(frames.div_ceil(STORED_FRAME_BYTES) * TAG_BYTES)?;
        if len == 0 || stored_len(len) != stored {
            return None;
        }
        let (mut associated, is_linkable) = (Vec::new(), key_name[0] & LINKABLE != 0);
        binding.write_to(&mut associated, len, is_linkable);
        Some(Self { key: data_key.of_write(key_name), number, associated, len, is_linkable })
    }

    /// Whether this block can also be decrypted under the key that it has in another generation.
    pub(crate) const fn is_linkable(&self) -> bool {
        self.is_linkable
    }

    /// The length of the decrypted value.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Decrypts a part of the value. `read` gets the offset and length of the stored frames that cover it. Returns
    /// `None` if the part is out of bounds, or a frame is missing or fails authentication.
    pub(crate) fn part<B: AsRef<[u8]>, E>(
        &self,
        from: usize,
        len: usize,
        read: impl FnOnce(usize, usize) -> Result<Option<B>, E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let Some(end) = from.checked_add(len).filter(|end| *end <= self.len) else { return Ok(None) };
        let positions = from / FRAME_BYTES..end.div_ceil(FRAME_BYTES);
        let covered = self.plain_range(&positions);
        let offset = HEADER_BYTES + positions.start * STORED_FRAME_BYTES;
        let Some(stored) = read(offset, covered.len() + positions.len() * TAG_BYTES)? else {
            return Ok(None);
        };
        let mut plain = vec![0; covered.len()];
        let decrypted = self.decrypt(positions.start, stored.as_ref(), &mut plain);
        // A copy, so that a cached record or summary does not keep whole frames alive.
        Ok(decrypted.map(|()| plain[from - covered.start..][..len].to_vec()))
    }

    fn plain_range(&self, positions: &Range<usize>) -> Range<usize> {
        positions.start * FRAME_BYTES..self.len.min(positions.end * FRAME_BYTES)
    }

    /// Fills `out` from the consecutive frames in `stored`, of which the first has this position.
    pub(super) fn decrypt(&self, first: usize, stored: &[u8], out: &mut [u8]) -> Option<()> {
        let mut frames = stored.chunks(STORED_FRAME_BYTES);
        for (position, plain) in (first..).zip(out.chunks_mut(FRAME_BYTES)) {
            let (ciphertext, tag) = frames.next()?.split_last_chunk::<TAG_BYTES>()?;
            if ciphertext.len() != plain.len() {
                return None;
            }
            plain.copy_from_slice(ciphertext);
            let (nonce, associated) = (nonce(self.number, position), Aad::from(&self.associated));
            self.key.open_in_place_separate_tag(nonce, associated, Tag::from(*tag), plain, 0..).ok()?;
        }
        Some(())
    }
}

fn nonce(number: u32, position: usize) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&number.to_le_bytes());
    nonce[4..].copy_from_slice(&(position as u64).to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::BytesMut;
    use proptest::prelude::*;

    use super::*;

    const HERE: Binding<'_> = Binding { table: Table::Blocks, key: b"key", clear: b"" };

    fn data_key() -> DataKey {
        DataKey::new(&[7; 32])
    }

    fn encrypted(cipher: Cipher, value: &[u8]) -> Vec<u8> {
        let mut out = BytesMut::new();
        Encryptor::new(&data_key(), cipher).unwrap().encrypt(HERE, value, &mut out);
        out.to_vec()
    }

    fn part(frames: &Frames, stored: &[u8], from: usize, len: usize) -> Option<Vec<u8>> {
        frames.part(from, len, |at, len| Ok::<_, ()>(stored.get(at..at + len))).unwrap()
    }

    fn decrypted(key: &DataKey, binding: Binding<'_>, stored: &[u8]) -> Option<Vec<u8>> {
        let frames = Frames::new(key, binding, stored, stored.len())?;
        part(&frames, stored, 0, frames.len())
    }

    fn ciphers() -> impl Strategy<Value = Cipher> {
        prop_oneof![Just(Cipher::Aes), Just(Cipher::ChaCha)]
    }

    fn values() -> impl Strategy<Value = Vec<u8>> {
        let near_boundary =
            (1..4_usize, 0..3_usize).prop_map(|(frames, more)| frames * FRAME_BYTES - 1 + more);
        prop_oneof![1..3 * FRAME_BYTES, near_boundary]
            .prop_map(|len| (0..len).map(|at| (at % 251) as u8).collect())
    }

    proptest! {
        #[test]
        fn any_part_of_a_value_decrypts(cipher in ciphers(), value in values(), ends in any::<(usize, usize)>()) {
            let stored = encrypted(cipher, &value);
            let frames = Frames::new(&data_key(), HERE, &stored, stored.len()).unwrap();
            let from = ends.0 % (value.len() + 1);
            let len = ends.1 % (value.len() - from + 1);

            prop_assert_eq!(stored.len(), stored_len(value.len()));
            prop_assert_eq!(part(&frames, &stored, from, len).unwrap(), &value[from..from + len]);
            prop_assert_eq!(part(&frames, &stored, from, value.len() - from + 1), None);
            prop_assert_eq!(decrypted(&data_key(), HERE, &stored).unwrap(), value);
        }

        #[test]
        fn a_flipped_bit_or_a_lost_end_is_detected(cipher in ciphers(), value in values(), at in any::<usize>()) {
            let stored = encrypted(cipher, &value);
            for byte in [at % stored.len(), at % HEADER_BYTES] {
                let mut flipped = stored.clone();
                flipped[byte] ^= 1 << (at % 8);
                prop_assert_eq!(decrypted(&data_key(), HERE, &flipped), None);
            }
            for len in [at % stored.len(), (HEADER_BYTES + STORED_FRAME_BYTES).min(stored.len() - 1)] {
                prop_assert_eq!(decrypted(&data_key(), HERE, &stored[..len]), None);
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_decrypt(stored in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert_eq!(decrypted(&data_key(), HERE, &stored), None);
        }
    }

    #[test]
    fn a_value_decrypts_only_with_its_key_at_its_location_and_with_its_frames_in_order() {
        let mut stored = encrypted(Cipher::Aes, &[1; 2 * FRAME_BYTES]);

        assert_eq!(decrypted(&DataKey::new(&[8; 32]), HERE, &stored), None);
        for elsewhere in [
            Binding { table: Table::Kept, ..HERE },
            Binding { key: b"kez", ..HERE },
            Binding { key: b"ke", clear: b"y", ..HERE },
        ] {
            assert_eq!(decrypted(&data_key(), elsewhere, &stored), None);
        }
        stored[HEADER_BYTES..].rotate_left(STORED_FRAME_BYTES);
        assert_eq!(decrypted(&data_key(), HERE, &stored), None);
    }

    #[test]
    fn a_damaged_frame_leaves_the_others_readable() {
        let mut stored = encrypted(Cipher::ChaCha, &[1; 3 * FRAME_BYTES]);
        stored[HEADER_BYTES + STORED_FRAME_BYTES] ^= 1;
        let frames = Frames::new(&data_key(), HERE, &stored, stored.len()).unwrap();

        let readable = [0, 1, 2].map(|frame| part(&frames, &stored, frame * FRAME_BYTES, 10).is_some());

        assert_eq!(readable, [true, false, true]);
    }

    #[test]
    fn no_keystream_repeats_across_frames_values_and_writes() {
        let mut keystreams = BTreeSet::new();
        for _ in 0..3 {
            let mut write = Encryptor::new(&data_key(), Cipher::Aes).unwrap();
            for _ in 0..3 {
                let mut out = BytesMut::new();
                write.encrypt(HERE, &[0; 3 * FRAME_BYTES], &mut out);
                keystreams
                    .extend(out[HEADER_BYTES..].chunks(STORED_FRAME_BYTES).map(|frame| frame[..16].to_vec()));
            }
        }

        assert_eq!(keystreams.len(), 27);
    }

    /// The vectors were computed with Python's `cryptography` from the description of the format.
    #[test]
    fn the_format_is_pinned() {
        let unhex = |hex: &str| -> Vec<u8> {
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
        };
        for stored in [
            "01000102030405060708090a0b0c0d0e0f030000003f1a01ea140568ddffbc90f89a00e7d81959667e53",
            "02000102030405060708090a0b0c0d0e0f03000000394d95ef6fb782f87a0c70cad63f300f74678e9f9a",
        ] {
            assert_eq!(decrypted(&data_key(), HERE, &unhex(stored)).unwrap(), b"value");
        }
        assert_eq!(data_key().hash(b"key")[..], unhex("f725c17384f3fd638dfae32d9c093442"));
    }
}
