//! The stored form of a large set, which ledgers and archives use. It takes up to 10 bytes for a word of 64 sequences.
//!
//! ```text
//! set   := (words skipped (LEB128) | entry)*
//! entry := 1..=7 | that many bit numbers
//!        | 8 | word (little endian)
//!        | 9..=255                               that many full words, less 8
//! ```

use levee_protocol::ids::Seq;
use levee_protocol::reader::ByteReader;
use prost::encoding::encode_varint;

use super::{SeqSet, ones};

const WORD: u8 = 8;

impl SeqSet {
    pub(crate) fn packed(&self) -> Vec<u8> {
        let (mut out, mut next) = (Vec::new(), 0);
        let mut words = self.words_from(Seq::NONE).map(|(start, word)| (start / 64, word)).peekable();
        while let Some((number, word)) = words.next() {
            encode_varint(number - next, &mut out);
            next = number + 1;
            if word == u64::MAX {
                let mut kind = WORD + 1;
                while kind < u8::MAX && words.next_if_eq(&(next, u64::MAX)).is_some() {
                    (kind, next) = (kind + 1, next + 1);
                }
                out.push(kind);
            } else if word.count_ones() < u32::from(WORD) {
                out.push((word.count_ones() & 7) as u8);
                out.extend(ones(word).map(|bit| (bit & 63) as u8));
            } else {
                out.push(WORD);
                out.extend(word.to_le_bytes());
            }
        }
        out
    }

    /// Reads the output of [`SeqSet::packed`]. `None` if it is corrupt.
    pub(crate) fn unpacked(bytes: &[u8]) -> Option<Self> {
        let (mut set, mut reader, mut next) = (Self::default(), ByteReader::new(bytes), 0_u64);
        while !reader.is_empty() {
            next = next.checked_add(reader.varint()?)?;
            let (word, count) = match reader.u8()? {
                WORD => (reader.i64_le()?.cast_unsigned(), 1),
                bits @ ..WORD => (
                    (0..bits)
                        .try_fold(0_u64, |word, _| Some(word | 1_u64.checked_shl(reader.u8()?.into())?))?,
                    1,
                ),
                kind => (u64::MAX, kind - WORD),
            };
            if word == 0 {
                return None;
            }
            for _ in 0..count {
                set.insert_bits(Seq(next.checked_mul(64)?), word);
                next += 1;
            }
        }
        Some(set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dense_and_sparse_sets_are_small_and_corrupt_ones_never_panic() {
        for (step, bytes_max) in [(1, 40), (2, 16_000), (1000, 400)] {
            let set: SeqSet = (7..100_000).step_by(step).map(Seq).collect();
            let mut bytes = set.packed();

            assert!(bytes.len() < bytes_max, "{} bytes", bytes.len());
            assert_eq!(SeqSet::unpacked(&bytes), Some(set));
            bytes.truncate(30);
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                let _ = SeqSet::unpacked(&bytes);
            }
        }
    }
}
