//! Checksums appended to small values.
//!
//! RocksDB has its own checksums. Ours travels with the value through caches, snapshots and engines that have
//! none, so a bit flip anywhere between writing and reading is detected.

use bytes::Bytes;

/// The length of the appended checksum.
pub(crate) const CHECKSUM_BYTES: usize = 4;

/// Appends the checksum of everything in `value`.
pub(crate) fn append_checksum(mut value: Vec<u8>) -> Bytes {
    let checksum = checksum(&value);
    value.extend_from_slice(&checksum);
    value.into()
}

/// Computes the checksum that `append_checksum` appends.
pub(crate) fn checksum(value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c(value).to_le_bytes()
}

/// The value without its checksum, or `None` when they do not match.
pub(crate) fn strip_checksum(sealed: &[u8]) -> Option<&[u8]> {
    let (value, stored) = sealed.split_last_chunk::<CHECKSUM_BYTES>()?;
    (checksum(value) == *stored).then_some(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_checksummed_value_round_trips_and_any_flipped_bit_is_detected(
            value in prop::collection::vec(any::<u8>(), 0..100),
            flip in any::<usize>(),
        ) {
            let sealed = append_checksum(value.clone());
            prop_assert_eq!(strip_checksum(&sealed), Some(value.as_slice()));

            let mut flipped = sealed.to_vec();
            let bit = flip % (flipped.len() * 8);
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(strip_checksum(&flipped), None);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = strip_checksum(&bytes);
        }
    }
}
