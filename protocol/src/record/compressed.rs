//! Compressed blocks, from feature level 3 on (broker/design/storage.md).
//!
//! The bytes of a plain block are cut into frames of 64 KiB, which are compressed independently. So one record or the
//! summary is read without decompressing the rest.
//!
//! ```text
//! compressed := version u8 | codec u8 | zero u16 | plain_bytes u32 | end u32 * frames | frame* | crc32c u32
//! ```
//!
//! An `end` is the offset after a frame. Like a plain block, a compressed one ends with a checksum of everything before, which
//! is all that the log, the scrub and the repair know about blocks.

mod codec;

use bytes::Bytes;

pub use self::codec::Codec;
use super::single::ReadPart;
use super::{CHECKSUM_BYTES, DamagedBlock, u32_at};

/// Larger blocks stay plain. This bounds the memory that decompressing a block takes.
pub const PLAIN_BYTES_MAX: usize = 64 << 20;
/// Smaller blocks stay plain, because they would hardly shrink.
const PLAIN_BYTES_MIN: usize = 256;
const VERSION: u8 = 5;
const HEAD_BYTES: usize = 8;
const END_BYTES: usize = 4;
const FRAME_BYTES: usize = 64 << 10;

/// Whether an encoded block is compressed.
#[must_use]
pub(crate) fn is_compressed(block: &[u8]) -> bool {
    block.first() == Some(&VERSION)
}

/// Compresses an encoded plain block. `None` if that would save too little.
#[must_use]
pub fn compress(codec: Codec, plain: &[u8]) -> Option<Bytes> {
    if !(PLAIN_BYTES_MIN..=PLAIN_BYTES_MAX).contains(&plain.len()) {
        return None;
    }
    let frames = plain.chunks(FRAME_BYTES);
    let mut block = Vec::with_capacity(plain.len() / 2);
    block.extend_from_slice(&[VERSION, codec as u8, 0, 0]);
    block.extend_from_slice(&u32::try_from(plain.len()).ok()?.to_le_bytes());
    block.resize(HEAD_BYTES + frames.len() * END_BYTES, 0);
    for (index, frame) in frames.enumerate() {
        let start = block.len();
        codec.compress(frame, |compressed| block.extend_from_slice(compressed))?;
        // Incompressible data costs two frames, however large the block is.
        if index == 0 && !saves_enough(block.len() - start, frame.len()) && !middle_shrinks(codec, plain) {
            return None;
        }
        let end = u32::try_from(block.len()).ok()?;
        block[HEAD_BYTES + index * END_BYTES..][..END_BYTES].copy_from_slice(&end.to_le_bytes());
    }
    let checksum = crc32c::crc32c(&block);
    block.extend_from_slice(&checksum.to_le_bytes());
    // Caches count a block by its length, so it must not keep spare capacity.
    saves_enough(block.len(), plain.len()).then(|| block.into_boxed_slice().into())
}

fn middle_shrinks(codec: Codec, plain: &[u8]) -> bool {
    let mut later_frames = plain.chunks(FRAME_BYTES).skip(1);
    later_frames.nth(later_frames.len() / 2).is_some_and(|frame| {
        codec.compress(frame, |compressed| saves_enough(compressed.len(), frame.len())) == Some(true)
    })
}

/// Saving less than an eighth is not worth decompressing the block for each read.
fn saves_enough(compressed_bytes: usize, plain_bytes: usize) -> bool {
    compressed_bytes <= plain_bytes - plain_bytes / 8
}

/// The plain block inside a compressed one. Compares no checksum.
pub(crate) fn decompress(block: &Bytes) -> Result<Bytes, DamagedBlock> {
    let body = &block[..block.len().saturating_sub(CHECKSUM_BYTES)];
    let read = &mut |from: usize, len: usize| match body.get(from..from + len) {
        Some(part) => Ok(Some(block.slice_ref(part))),
        None => Err(DamagedBlock::Short),
    };
    let table = FrameTable::read(read)??;
    table.part(0, table.plain_bytes, read)?.ok_or(DamagedBlock::Layout)
}

/// Where the frames of a compressed block are. Cloning shares it.
#[derive(Clone, Debug)]
pub struct FrameTable {
    codec: Codec,
    plain_bytes: usize,
    ends: Bytes,
}

impl FrameTable {
    /// Reads it from the start of a compressed block. The outer error is the reader's own.
    pub fn read<E>(read: &mut ReadPart<'_, E>) -> Result<Result<Self, DamagedBlock>, E> {
        let Some(head) = read(0, HEAD_BYTES)? else { return Ok(Err(DamagedBlock::Short)) };
        let Some(codec) = Codec::from_number(head[1]) else { return Ok(Err(DamagedBlock::Flags(head[1]))) };
        let plain_bytes = u32_at(&head, 4) as usize;
        if !is_compressed(&head) || plain_bytes > PLAIN_BYTES_MAX {
            return Ok(Err(DamagedBlock::Layout));
        }
        let ends = read(HEAD_BYTES, plain_bytes.div_ceil(FRAME_BYTES) * END_BYTES)?;
        Ok(ends.map(|ends| Self { codec, plain_bytes, ends }).ok_or(DamagedBlock::Short))
    }

    /// The bytes that it takes in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.ends.len()
    }

    /// Reads a part of the plain block, with one read of the compressed one. `None` if the part is out of bounds or does not
    /// decompress. Corruption can also yield wrong bytes, which the checksums of records and summaries detect.
    pub fn part<E>(&self, from: usize, len: usize, read: &mut ReadPart<'_, E>) -> Result<Option<Bytes>, E> {
        let Some(to) = from.checked_add(len).filter(|to| *to <= self.plain_bytes) else { return Ok(None) };
        let frames = from / FRAME_BYTES..to.div_ceil(FRAME_BYTES);
        if !(frames.start..=frames.end).map(|index| self.start(index)).is_sorted() {
            return Ok(None);
        }
        let start = self.start(frames.start);
        let Some(compressed) = read(start, self.start(frames.end) - start)? else { return Ok(None) };
        let plain_start = frames.start * FRAME_BYTES;
        let mut plain = vec![0; (frames.end * FRAME_BYTES).min(self.plain_bytes) - plain_start];
        for (index, out) in frames.zip(plain.chunks_mut(FRAME_BYTES)) {
            let frame = &compressed[self.start(index) - start..self.start(index + 1) - start];
            if self.codec.decompress(frame, out) != Some(out.len()) {
                return Ok(None);
            }
        }
        // A small part must not keep its frames in memory.
        let is_whole = len == plain.len();
        Ok(Some(if is_whole {
            plain.into()
        } else {
            Bytes::copy_from_slice(&plain[from - plain_start..][..len])
        }))
    }

    /// The offset of a frame, which is the end of the one before it.
    fn start(&self, index: usize) -> usize {
        match index.checked_sub(1) {
            Some(previous) => u32_at(&self.ends, previous * END_BYTES) as usize,
            None => HEAD_BYTES + self.ends.len(),
        }
    }
}

#[cfg(test)]
mod tests;
