//! Reads fields from the front of bytes that came from a socket or a disk.
//!
//! Hot path: no allocations, no copies of variable length, and every method inlines into other crates.

use prost::encoding::decode_varint;

/// A cursor over a slice. No read panics: each returns `None` if the input ends early or is invalid, and the
/// decoder turns that into its own error. The position after a failed read is unspecified.
#[derive(Clone, Debug)]
pub struct ByteReader<'a>(&'a [u8]);

impl<'a> ByteReader<'a> {
    /// Starts at the first byte.
    #[inline]
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// The unread bytes.
    #[inline]
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Whether all bytes were read.
    #[inline]
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `Some` if all bytes were read. Trailing bytes mean that the input has another format.
    #[inline]
    #[must_use]
    pub fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// The next `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    /// The next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    /// One byte.
    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// Two bytes, little endian.
    #[inline]
    pub fn u16_le(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// Four bytes, little endian.
    #[inline]
    pub fn u32_le(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Eight bytes, little endian.
    #[inline]
    pub fn u64_le(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Eight bytes, little endian, signed.
    #[inline]
    pub fn i64_le(&mut self) -> Option<i64> {
        self.array().map(i64::from_le_bytes)
    }

    /// Two bytes, big endian.
    #[inline]
    pub fn u16_be(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    /// Four bytes, big endian.
    #[inline]
    pub fn u32_be(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    /// Eight bytes, big endian.
    #[inline]
    pub fn u64_be(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// An unsigned LEB128 number, as in protobuf. `None` if it exceeds 64 bits.
    #[inline]
    pub fn varint(&mut self) -> Option<u64> {
        decode_varint(&mut self.0).ok()
    }

    /// An unsigned LEB128 number of at most `BYTES_MAX` bytes. Bits beyond the 64th are dropped.
    #[inline]
    pub fn bounded_varint<const BYTES_MAX: u32>(&mut self) -> Option<u64> {
        const { assert!(BYTES_MAX <= 10) };
        let mut number = 0;
        for position in 0..BYTES_MAX {
            let byte = self.u8()?;
            number |= u64::from(byte & 0x7f) << (7 * position);
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// A byte string after its length, which is a [`varint`](Self::varint).
    #[inline]
    pub fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.take(len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::encoding::encode_varint;

    use super::*;

    #[test]
    fn fields_are_read_in_order_and_in_their_byte_order() {
        let mut reader = ByteReader::new(&[7, 1, 2, 1, 2, 2, b'h', b'i', 9]);

        assert_eq!((reader.u8(), reader.u16_le(), reader.u16_be()), (Some(7), Some(0x0201), Some(0x0102)));
        assert_eq!(reader.length_prefixed(), Some(&b"hi"[..]));
        assert_eq!((reader.rest(), reader.clone().end()), (&[9][..], None));
        assert_eq!(reader.take(1), Some(&[9][..]));
        assert_eq!(reader.end(), Some(()));
    }

    #[test]
    fn input_that_ends_early_is_refused() {
        assert_eq!(ByteReader::new(&[]).u8(), None);
        assert_eq!(ByteReader::new(&[0; 7]).u64_le(), None);
        assert_eq!(ByteReader::new(&[2, 0]).length_prefixed(), None);
        assert_eq!(ByteReader::new(&[0x80]).varint(), None);
        assert_eq!(ByteReader::new(&[0x80]).bounded_varint::<4>(), None);
    }

    #[test]
    fn varints_have_their_limits() {
        let five_bytes = [0x80, 0x80, 0x80, 0x80, 1];
        assert_eq!(ByteReader::new(&five_bytes).bounded_varint::<4>(), None);
        assert_eq!(ByteReader::new(&five_bytes).bounded_varint::<5>(), Some(1 << 28));

        let mut too_large = [0xff; 10];
        too_large[9] = 3;
        assert_eq!(ByteReader::new(&too_large).varint(), None);
        assert_eq!(ByteReader::new(&too_large).bounded_varint::<10>(), Some(u64::MAX));
    }

    proptest! {
        #[test]
        fn varints_round_trip(number in any::<u64>(), shift in 0..64_u32) {
            let (number, mut bytes) = (number >> shift, Vec::new());
            encode_varint(number, &mut bytes);

            prop_assert_eq!(ByteReader::new(&bytes).varint(), Some(number));
            prop_assert_eq!(ByteReader::new(&bytes).bounded_varint::<10>(), Some(number));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let mut reader = ByteReader::new(&bytes);
            let _ = (reader.bounded_varint::<10>(), reader.length_prefixed(), reader.varint());
            let _ = (reader.u8(), reader.u16_le(), reader.u32_le(), reader.u64_le(), reader.i64_le());
        }
    }
}
