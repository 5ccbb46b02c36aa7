//! Buffer pool for large blocks.
//!
//! Fresh memory costs a page fault per 4 KiB, and the allocator returns block-sized allocations to the OS. So
//! the buffers of dropped blocks are reused: by the ingest of a busy stream for its next block, by a follower
//! for the blocks it receives, and by readers for disk reads.

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::record::{Block, BlockBuilder};
use levee_protocol::time::Timestamp;
use parking_lot::Mutex;

/// Smaller blocks are left to the allocator, which handles them well.
const BYTES_MIN: usize = 128 << 10;
/// The maximum total capacity of idle buffers on a small server.
pub(crate) const FREE_BYTES_MAX: usize = 16 << 20;
/// Buffers for building blocks are multiples of this size, so that blocks of similar size can share them.
const STEP: usize = 256 << 10;
/// The size granularity of buffers for read or received data, whose length is known.
const FILLED_STEP: usize = 32 << 10;
/// Larger received data is not pooled, because a buffer of that size is unlikely to be needed again soon.
const FILLED_BYTES_MAX: usize = 4 << 20;

/// The buffer pool that all blocks of a node share.
#[derive(Debug)]
pub struct BufferPool {
    free: Mutex<Free>,
    free_bytes_max: usize,
}

impl Default for BufferPool {
    fn default() -> Self {
        Self::new(FREE_BYTES_MAX)
    }
}

#[derive(Debug, Default)]
struct Free {
    /// Ordered by last use. The last is the most likely to be in the CPU cache.
    buffers: Vec<Vec<u8>>,
    bytes: usize,
}

impl BufferPool {
    pub(crate) fn new(free_bytes_max: usize) -> Self {
        Self { free: Mutex::default(), free_bytes_max }
    }

    /// Returns a builder with capacity for about `bytes` of messages.
    #[must_use]
    pub fn builder(&self, bytes: usize) -> BlockBuilder {
        if bytes < BYTES_MIN {
            return BlockBuilder::with_capacity(bytes);
        }
        let size = (bytes + STEP / 4).next_multiple_of(STEP);
        BlockBuilder::in_memory(self.take(size, 2 * size).unwrap_or_else(|| Vec::with_capacity(size)))
    }

    /// Finishes a block. Its buffer returns to the pool when the last reference is dropped.
    #[must_use]
    pub fn finish(self: &Arc<Self>, builder: BlockBuilder, now: Timestamp) -> Block {
        builder.finish_with(now, |memory| {
            if memory.capacity() < BYTES_MIN {
                return Bytes::from(memory);
            }
            self.into_pooled_bytes(memory)
        })
    }

    /// Returns a buffer for `len` bytes that arrive in pieces.
    #[must_use]
    pub fn buffer(self: &Arc<Self>, len: usize) -> PendingBuffer {
        if !(BYTES_MIN..=FILLED_BYTES_MAX).contains(&len) {
            return PendingBuffer { memory: Vec::with_capacity(len), pool: None };
        }
        let mut memory = self.take_or_allocate(len);
        memory.clear();
        PendingBuffer { memory, pool: Some(Arc::clone(self)) }
    }

    /// Returns `len` bytes written by `fill`. The slice that `fill` receives may hold stale data.
    pub(crate) fn fill_with<E>(
        self: &Arc<Self>,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Bytes, E> {
        if len < BYTES_MIN {
            let mut memory = vec![0; len];
            fill(&mut memory)?;
            return Ok(memory.into());
        }
        let mut memory = self.take_or_allocate(len);
        memory.resize(len, 0);
        fill(&mut memory)?;
        Ok(self.into_pooled_bytes(memory))
    }

    /// Returns a buffer with capacity for `len` bytes. A reused buffer keeps its old content.
    fn take_or_allocate(&self, len: usize) -> Vec<u8> {
        let size = len.next_multiple_of(FILLED_STEP);
        self.take(size, size + size / 4).unwrap_or_else(|| Vec::with_capacity(size))
    }

    fn into_pooled_bytes(self: &Arc<Self>, memory: Vec<u8>) -> Bytes {
        Bytes::from_owner(PooledBuffer { memory, pool: Arc::clone(self) })
    }

    fn take(&self, size: usize, size_max: usize) -> Option<Vec<u8>> {
        let mut free = self.free.lock();
        let fits = |memory: &Vec<u8>| (size..=size_max).contains(&memory.capacity());
        let at = free.buffers.iter().rposition(fits)?;
        let memory = free.buffers.remove(at);
        free.bytes -= memory.capacity();
        Some(memory)
    }

    fn recycle(&self, memory: Vec<u8>) {
        let mut free = self.free.lock();
        if free.bytes + memory.capacity() <= self.free_bytes_max {
            free.bytes += memory.capacity();
            free.buffers.push(memory);
        }
    }
}

/// A buffer that is still being filled.
#[derive(Debug)]
pub struct PendingBuffer {
    memory: Vec<u8>,
    /// The pool that the buffer returns to, if it is pooled.
    pool: Option<Arc<BufferPool>>,
}

impl PendingBuffer {
    /// Appends the next piece.
    pub fn extend(&mut self, piece: &[u8]) {
        self.memory.extend_from_slice(piece);
    }

    pub(crate) fn as_mut_vec(&mut self) -> &mut Vec<u8> {
        &mut self.memory
    }

    /// Returns the bytes. A pooled buffer is reused when the last reference is dropped.
    #[must_use]
    pub fn finish(self) -> Bytes {
        match self.pool {
            Some(home) => home.into_pooled_bytes(self.memory),
            None => Bytes::from(self.memory),
        }
    }
}

struct PooledBuffer {
    memory: Vec<u8>,
    pool: Arc<BufferPool>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.recycle(std::mem::take(&mut self.memory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 1 << 20;

    fn block(memory: &Arc<BufferPool>, payload: u8) -> Block {
        let mut builder = memory.builder(LARGE);
        builder.push(b"a", b"", &vec![payload; LARGE]);
        memory.finish(builder, Timestamp(7))
    }

    #[test]
    fn a_block_reuses_the_buffer_of_a_dropped_one() {
        let memory = Arc::new(BufferPool::default());
        let first = block(&memory, 1);
        let at = first.as_bytes().as_ptr();
        let second = block(&memory, 2);
        assert_ne!(second.as_bytes().as_ptr(), at, "the first is still there");

        drop(first);
        let third = block(&memory, 3);

        assert_eq!(third.as_bytes().as_ptr(), at);
        assert!(third.record(0).payload.iter().all(|byte| *byte == 3));
        assert_eq!(second.record(0).payload, vec![2; LARGE]);
        assert!(Block::parse(third.as_bytes().clone()).is_ok());
    }

    #[test]
    fn data_received_in_pieces_reuses_a_buffer_of_similar_size() {
        let memory = Arc::new(BufferPool::default());
        let gathered = |len: usize, byte: u8| {
            let mut filling = memory.buffer(len);
            for piece in vec![byte; len].chunks(100_000) {
                filling.extend(piece);
            }
            filling.finish()
        };
        let first = gathered(LARGE, 1);
        let at = first.as_ptr();
        drop(first);

        let smaller = gathered(LARGE / 2, 2);
        let alike = gathered(LARGE - 1000, 3);

        assert_ne!(smaller.as_ptr(), at, "it would keep twice what it needs");
        assert_eq!(alike.as_ptr(), at);
        assert_eq!(alike, vec![3; LARGE - 1000]);
        assert_eq!(gathered(5, 4), [4; 5][..]);
        drop(gathered(FILLED_BYTES_MAX + 1, 5));
        assert_eq!(memory.free.lock().bytes, 0, "oversized buffers are not pooled");
    }

    #[test]
    fn a_read_reuses_a_buffer_and_returns_no_stale_data() {
        let memory = Arc::new(BufferPool::default());
        let read = |len: usize, byte: u8| {
            memory.fill_with(len, |bytes| {
                bytes.fill(byte);
                Ok::<_, ()>(())
            })
        };
        let first = read(LARGE, 1).unwrap();
        let at = first.as_ptr();
        drop(first);

        let shorter = read(LARGE - 1000, 2).unwrap();
        assert_eq!(shorter.as_ptr(), at);
        assert_eq!(shorter, vec![2; LARGE - 1000]);
        drop(shorter);
        let longer = read(LARGE, 3).unwrap();

        assert_eq!(longer.as_ptr(), at);
        assert_eq!(longer, vec![3; LARGE]);
        assert_eq!(read(10, 4).unwrap(), [4; 10][..]);
        assert_eq!(memory.fill_with(LARGE, |_| Err("unreadable")), Err("unreadable"));
    }

    #[test]
    fn the_pool_is_bounded() {
        let memory = Arc::new(BufferPool::default());
        let blocks: Vec<_> = (0..40).map(|number| block(&memory, number)).collect();

        drop(blocks);

        let free = memory.free.lock();
        assert!(free.bytes <= FREE_BYTES_MAX && free.bytes > FREE_BYTES_MAX / 2, "{}", free.bytes);
        assert_eq!(free.bytes, free.buffers.iter().map(Vec::capacity).sum::<usize>());
    }

    #[test]
    fn small_blocks_are_left_to_the_allocator() {
        let memory = Arc::new(BufferPool::default());
        let mut builder = memory.builder(100);
        builder.push(b"a", b"", b"x");

        drop(memory.finish(builder, Timestamp(7)));

        assert_eq!(memory.free.lock().bytes, 0);
    }
}
