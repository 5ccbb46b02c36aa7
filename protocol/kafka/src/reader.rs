//! A cursor over untrusted bytes.

/// The unread bytes. Methods return `None` if the input is truncated or invalid, and never allocate.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(crate) fn i16(&mut self) -> Option<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads an unsigned varint, and refuses one whose value or encoding is too long for `BITS` bits.
    pub(crate) fn unsigned_varint<const BITS: u32>(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..BITS).step_by(7) {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return (u8::BITS - byte.leading_zeros() <= BITS - shift).then_some(value);
            }
        }
        None
    }
}
