//! Buffers for direct I/O, whose address and length are multiples of the disk's block size.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;

use crate::blocks::buffer_pool::BufferPool;

/// The alignment of offsets, lengths and addresses in direct I/O. 4 KiB suits every disk in use.
pub(crate) const ALIGNMENT: usize = 4096;

/// The buffer grows to the largest write and retains its capacity, up to this many bytes.
const RETAINED_BYTES_MAX: usize = 16 << 20;

/// A value of this size is written from its own memory. The padding before it is then too little to be worth cleaning.
const UNCOPIED_BYTES_MIN: usize = 256 << 10;

#[derive(Default)]
pub(crate) struct AlignedBuffer {
    memory: Vec<u8>,
}

/// The places of values in one direct write. A large value is padded to the position in a page that it has in memory, so that
/// only the partial pages at its ends are copied.
#[derive(Default)]
pub(super) struct Layout<'a> {
    pub(super) offsets: Vec<usize>,
    copied: Vec<&'a [u8]>,
    copied_bytes: usize,
    /// The whole pages of the large values, each with the number of copied bytes before them.
    pages: Vec<(usize, &'a [u8])>,
    bytes: usize,
}

impl<'a> Layout<'a> {
    pub(super) fn of(values: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut layout = Self::default();
        for value in values {
            if value.len() < UNCOPIED_BYTES_MIN {
                layout.offsets.push(layout.bytes);
                layout.copy(value);
                continue;
            }
            let (head, rest) = value.split_at(value.as_ptr().align_offset(ALIGNMENT));
            let (pages, tail) = rest.split_at(rest.len() - rest.len() % ALIGNMENT);
            let head_end = layout.bytes + head.len();
            layout.copy(&[0; ALIGNMENT][..head_end.next_multiple_of(ALIGNMENT) - head_end]);
            layout.offsets.push(layout.bytes);
            layout.copy(head);
            layout.pages.push((layout.copied_bytes, pages));
            layout.bytes += pages.len();
            layout.copy(tail);
        }
        layout
    }

    fn copy(&mut self, piece: &'a [u8]) {
        self.copied.push(piece);
        self.copied_bytes += piece.len();
        self.bytes += piece.len();
    }

    /// The length of the write.
    pub(super) fn padded_bytes(&self) -> usize {
        self.bytes.next_multiple_of(ALIGNMENT)
    }

    /// The pieces of the write, each of whole pages.
    pub(super) fn gather(&self, buffer: &'a mut AlignedBuffer) -> Vec<IoSlice<'a>> {
        let (copied, mut pieces, mut from) = (buffer.fill(&self.copied), Vec::new(), 0);
        for &(to, pages) in &self.pages {
            pieces.extend([&copied[from..to], pages]);
            from = to;
        }
        pieces.push(&copied[from..]);
        pieces.into_iter().filter(|piece| !piece.is_empty()).map(IoSlice::new).collect()
    }
}

impl AlignedBuffer {
    /// Concatenates the values and pads them with zeros.
    pub(crate) fn fill(&mut self, values: &[&[u8]]) -> &[u8] {
        let bytes: usize = values.iter().map(|value| value.len()).sum();
        let padded = bytes.next_multiple_of(ALIGNMENT);
        if self.memory.capacity() < padded + ALIGNMENT
            || self.memory.capacity() > RETAINED_BYTES_MAX.max(padded * 2)
        {
            self.memory = Vec::with_capacity((padded + ALIGNMENT).next_power_of_two());
        }
        self.memory.clear();
        let start = self.memory.as_ptr().align_offset(ALIGNMENT);
        self.memory.resize(start, 0);
        for value in values {
            self.memory.extend_from_slice(value);
        }
        self.memory.resize(start + padded, 0);
        &self.memory[start..]
    }
}

/// Reads from a file that was opened for direct I/O, whose size is a multiple of the block size.
pub(crate) fn read_aligned(
    file: &File,
    offset: u64,
    len: usize,
    memory: &Arc<BufferPool>,
) -> io::Result<Bytes> {
    let before = (offset % ALIGNMENT as u64) as usize;
    let padded = (before + len).next_multiple_of(ALIGNMENT);
    let mut start = 0;
    let bytes = memory.fill_with(padded + ALIGNMENT, |bytes| {
        start = bytes.as_ptr().align_offset(ALIGNMENT);
        file.read_exact_at(&mut bytes[start..start + padded], offset - before as u64)
    })?;
    Ok(bytes.slice(start + before..start + before + len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_values_are_not_copied_wherever_they_begin_in_a_page() {
        let memory: Vec<u8> = (0..2_u32 << 20).map(|at| (at % 251) as u8 + 1).collect();
        let aligned = &memory[memory.as_ptr().align_offset(ALIGNMENT)..];
        let (large, mut buffer) = (UNCOPIED_BYTES_MIN, AlignedBuffer::default());
        let ranges =
            [0..large, 1..large + 1, 9..19, 4095..2 * large, 0..large + 1, 77..5000, 4096..large + 9000];
        let values = ranges.map(|range| &aligned[range]);

        let layout = Layout::of(values.into_iter());
        let pieces = layout.gather(&mut buffer);

        assert!(layout.copied_bytes < 10 * ALIGNMENT, "{}", layout.copied_bytes);
        assert!(pieces.iter().all(|piece| (piece.as_ptr() as usize | piece.len()).is_multiple_of(ALIGNMENT)));
        let mut written: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).collect();
        assert_eq!(written.len(), layout.padded_bytes());
        for (value, offset) in values.iter().zip(&layout.offsets) {
            let place = &mut written[*offset..][..value.len()];
            assert!(place == *value);
            place.fill(0);
        }
        assert!(written.iter().all(|byte| *byte == 0), "the padding has no stale bytes");
    }

    #[test]
    fn values_are_aligned_and_padded_in_a_reused_buffer() {
        let mut buffer = AlignedBuffer::default();
        for sizes in [&[1][..], &[4096], &[100_000, 7], &[0, 3], &[5000, 5000, 5000]] {
            let values: Vec<Vec<u8>> = sizes.iter().map(|size| vec![7; *size]).collect();
            let values: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();

            let filled = buffer.fill(&values);

            let bytes: usize = sizes.iter().sum();
            assert_eq!(filled.as_ptr() as usize % ALIGNMENT, 0);
            assert_eq!(filled.len(), bytes.next_multiple_of(ALIGNMENT));
            assert!(filled[..bytes].iter().all(|byte| *byte == 7));
            assert!(filled[bytes..].iter().all(|byte| *byte == 0));
        }
    }
}
