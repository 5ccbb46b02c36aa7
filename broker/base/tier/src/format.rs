//! The format of an object: record blocks in frames that are read and verified independently.
//!
//! ```text
//! object := "LEVEEOB" | version u8 | frame*
//! frame  := AES-256-GCM((id u64 | length u32 | block)*) | tag
//! ```
//!
//! Each object has a random key that is used for nothing else, so a frame's index is a unique nonce. The header is the
//! associated data. The key and the ends of the frames are only in the stream's manifest. A frame that was changed, cut
//! short, moved or taken from another object therefore fails its tag, and the store never holds readable data.
//!
//! Numbers are little endian.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use levee_protocol::record::Block;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use crate::Error;

const HEADER: &[u8; 8] = b"LEVEEOB\x01";
/// A frame ends with the block that reaches this size without compression. A get of one message fetches one frame.
const FRAME_BYTES: usize = 1 << 20;
const BLOCK_HEAD_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

/// Blocks with their ids, ascending.
pub(crate) type Blocks = Vec<(u64, Block)>;

/// Collects the blocks of one object, without copying them.
#[derive(Default)]
pub struct ObjectBuilder {
    blocks: Blocks,
    bytes: u64,
}

impl ObjectBuilder {
    /// An empty object.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a block. Panics unless `id` is above that of the previous block.
    pub fn push(&mut self, id: u64, block: Block) {
        assert!(self.blocks.last().is_none_or(|(last, _)| *last < id), "block ids ascend");
        self.bytes += block.as_bytes().len() as u64;
        self.blocks.push((id, block));
    }

    /// The size of the blocks so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether no block was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Encrypts the blocks under a new key. Returns the object's bytes in parts.
    pub(crate) fn seal(self) -> (ObjectLayout, Vec<Bytes>) {
        let mut layout = ObjectLayout { key: random(), frames: Vec::new() };
        let key = layout.aead_key();
        let mut parts = vec![Bytes::from_static(HEADER)];
        let mut rest = &self.blocks[..];
        while !rest.is_empty() {
            let (mut count, mut bytes, mut plain_bytes) = (0, 0, 0);
            while plain_bytes < FRAME_BYTES && count < rest.len() {
                bytes += BLOCK_HEAD_BYTES + rest[count].1.as_bytes().len();
                plain_bytes += BLOCK_HEAD_BYTES + rest[count].1.plain_bytes().len();
                count += 1;
            }
            let mut frame = Vec::with_capacity(bytes + TAG_BYTES);
            for (id, block) in &rest[..count] {
                let length = u32::try_from(block.as_bytes().len()).expect("blocks have 32-bit offsets");
                frame.extend_from_slice(&id.to_le_bytes());
                frame.extend_from_slice(&length.to_le_bytes());
                frame.extend_from_slice(block.as_bytes());
            }
            key.seal_in_place_append_tag(nonce(layout.frames.len()), Aad::from(HEADER), &mut frame)
                .expect("a frame is far below the limit of AES-GCM");
            layout
                .frames
                .push(Frame { last_id: rest[count - 1].0, end: layout.bytes() + frame.len() as u64 });
            parts.push(frame.into());
            rest = &rest[count..];
        }
        (layout, parts)
    }
}

/// What a reader needs to know about an object, besides its name.
#[derive(Clone, Eq, PartialEq)]
pub struct ObjectLayout {
    /// The object's key. A secret.
    pub key: [u8; 32],
    /// Its frames, in order.
    pub frames: Vec<Frame>,
}

/// Where a frame ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Frame {
    /// The id of its last block.
    pub last_id: u64,
    /// The offset after its last byte.
    pub end: u64,
}

impl ObjectLayout {
    /// The size of the object.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.frames.last().map_or(HEADER.len() as u64, |frame| frame.end)
    }

    /// The layout as opaque bytes for a manifest: the format's version, the key and the frames.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let frames =
            self.frames.iter().flat_map(|frame| [frame.last_id, frame.end]).flat_map(u64::to_le_bytes);
        std::iter::once(HEADER[7]).chain(self.key).chain(frames).collect()
    }

    /// The reverse of [`Self::encode`]. `None` for other bytes, and for those of a newer format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (key, mut rest) = bytes.strip_prefix(&HEADER[7..])?.split_first_chunk()?;
        let mut layout = Self { key: *key, frames: Vec::with_capacity(rest.len() / 16) };
        while rest.has_remaining() {
            let frame = Frame { last_id: rest.try_get_u64_le().ok()?, end: rest.try_get_u64_le().ok()? };
            if frame.end <= layout.bytes() {
                return None;
            }
            layout.frames.push(frame);
        }
        Some(layout)
    }

    fn aead_key(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.key).expect("the key has 256 bits"))
    }
}

impl fmt::Debug for ObjectLayout {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ObjectLayout").field("frames", &self.frames).finish_non_exhaustive()
    }
}

/// An object in the store. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Object {
    pub(crate) name: Arc<str>,
    pub(crate) layout: Arc<ObjectLayout>,
}

impl Object {
    /// The object that [`crate::Tier::put`] stored under `name`.
    #[must_use]
    pub fn new(name: impl Into<Arc<str>>, layout: ObjectLayout) -> Self {
        Self { name: name.into(), layout: Arc::new(layout) }
    }

    /// Its path below the configured URL.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn frame_count(&self) -> usize {
        self.layout.frames.len()
    }

    /// The index of the frame that holds the first block with at least this id.
    pub(crate) fn frame_of(&self, id: u64) -> Result<usize, Error> {
        let index = self.layout.frames.partition_point(|frame| frame.last_id < id);
        if index < self.frame_count() { Ok(index) } else { Err(self.no_block(id)) }
    }

    pub(crate) fn no_block(&self, id: u64) -> Error {
        Error::corrupt(&self.name, format_args!("it ends before block {id}"))
    }

    /// The bytes to fetch for a frame. Those of the first include the header.
    pub(crate) fn range(&self, index: usize) -> Range<u64> {
        let frames = &self.layout.frames;
        index.checked_sub(1).map_or(0, |previous| frames[previous].end)..frames[index].end
    }

    /// Verifies and decrypts the bytes of [`Self::range`].
    pub(crate) fn open(&self, index: usize, bytes: Bytes) -> Result<Blocks, Error> {
        let corrupt =
            |reason: &dyn fmt::Display| Error::corrupt(&self.name, format_args!("frame {index} {reason}"));
        let mut bytes = BytesMut::from(bytes);
        if index == 0 {
            if !bytes.starts_with(HEADER) {
                return Err(Error::corrupt(&self.name, "its header is wrong"));
            }
            bytes.advance(HEADER.len());
        }
        let opened = self.layout.aead_key().open_in_place(nonce(index), Aad::from(HEADER), &mut bytes);
        let length = opened.map_err(|_| corrupt(&"fails its checksum"))?.len();
        let mut rest = bytes.freeze().slice(..length);
        let mut blocks = Vec::new();
        while rest.has_remaining() {
            let head = rest.try_get_u64_le().and_then(|id| Ok((id, rest.try_get_u32_le()? as usize)));
            let head = head.ok().filter(|(_, length)| *length <= rest.len());
            let (id, length) = head.ok_or_else(|| corrupt(&"ends inside a block"))?;
            // The tag has verified the bytes.
            let block = Block::parse_compared(rest.split_to(length));
            blocks.push((id, block.map_err(|error| corrupt(&format_args!("is malformed: {error}")))?));
        }
        if blocks.last().map(|(id, _)| *id) != Some(self.layout.frames[index].last_id) {
            return Err(corrupt(&"does not end with the block that the manifest names"));
        }
        Ok(blocks)
    }
}

fn nonce(frame: usize) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&(frame as u64).to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system has a random source");
    bytes
}

#[cfg(test)]
pub(crate) mod tests {
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;

    /// A block of half a frame.
    pub(crate) fn block(id: u64) -> Block {
        let mut block = BlockBuilder::default();
        block.push(format!("plain.{id}").as_bytes(), b"", &vec![b'x'; FRAME_BYTES / 2]);
        block.finish(Timestamp(1))
    }

    pub(crate) fn builder(ids: Range<u64>) -> ObjectBuilder {
        let mut builder = ObjectBuilder::new();
        ids.for_each(|id| builder.push(id, block(id)));
        builder
    }

    fn sealed(ids: Range<u64>) -> (Object, Bytes) {
        let (layout, parts) = builder(ids).seal();
        (Object::new("o", layout), parts.concat().into())
    }

    fn frame(object: &Object, bytes: &Bytes, index: usize) -> Bytes {
        let range = object.range(index);
        bytes.slice(range.start as usize..range.end as usize)
    }

    #[test]
    fn each_frame_opens_alone_and_the_object_has_no_plain_text() {
        let (object, bytes) = sealed(10..15);

        let open = |index| object.open(index, frame(&object, &bytes, index)).unwrap();

        assert_eq!(object.layout.bytes(), bytes.len() as u64);
        assert_eq!([10, 11, 12, 14].map(|id| object.frame_of(id).unwrap()), [0, 0, 1, 2]);
        assert!(object.frame_of(15).is_err());
        assert!(open(0) == [(10, block(10)), (11, block(11))]);
        assert!(open(2) == [(14, block(14))]);
        assert!(!bytes.windows(6).any(|window| window == b"plain." || window == b"xxxxxx"));
    }

    #[test]
    fn a_changed_truncated_moved_or_foreign_frame_is_corrupt() {
        let (object, bytes) = sealed(0..6);
        let (twin, twin_bytes) = sealed(0..6);
        let flipped = |index, at: usize| {
            let mut frame = frame(&object, &bytes, index).to_vec();
            frame[at] ^= 1;
            Bytes::from(frame)
        };

        let cases = [
            (0, flipped(0, 7)),
            (1, flipped(1, 1000)),
            (1, frame(&object, &bytes, 1).slice(..1000)),
            (1, Bytes::new()),
            (1, frame(&object, &bytes, 2)),
            (1, frame(&twin, &twin_bytes, 1)),
        ];

        for (index, bytes) in cases {
            assert!(matches!(object.open(index, bytes), Err(Error::Corrupt { .. })));
        }
    }

    #[test]
    fn a_layout_survives_encoding_and_does_not_print_its_key() {
        let frames = vec![Frame { last_id: 3, end: 100 }, Frame { last_id: 9, end: 250 }];
        let layout = ObjectLayout { key: [77; 32], frames };
        let encoded = layout.encode();

        assert_eq!(ObjectLayout::decode(&encoded), Some(layout.clone()));
        assert_eq!(ObjectLayout::decode(&encoded[..encoded.len() - 1]), None);
        assert_eq!(ObjectLayout::decode(&[&[2], &encoded[1..]].concat()), None);
        assert!(!format!("{layout:?}").contains("77"));
    }
}
