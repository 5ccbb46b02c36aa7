use std::convert::Infallible;

use proptest::prelude::*;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::record::{Block, BlockBuilder};
use crate::time::Timestamp;

const CODECS: [Codec; 2] = [Codec::S2, Codec::Zstd];

fn block_of(payloads: impl IntoIterator<Item = Vec<u8>>) -> Block {
    let mut builder = BlockBuilder::default();
    payloads.into_iter().for_each(|payload| builder.push(b"orders.eu", b"", &payload));
    builder.finish(Timestamp(7))
}

fn orders(count: usize) -> Block {
    block_of((0..count).map(|number| format!(r#"{{"order":{number},"state":"paid"}}"#).repeat(30).into()))
}

fn noise(bytes: usize) -> Vec<u8> {
    (0_u32..).flat_map(|number| Sha256::digest(number.to_le_bytes())).take(bytes).collect()
}

#[test]
fn a_compressed_block_reads_like_the_plain_one() {
    for (codec, count) in CODECS.into_iter().flat_map(|codec| [(codec, 1), (codec, 500)]) {
        let plain = orders(count);
        let compressed = plain.clone().compressed(Some(codec));

        let parsed = Block::parse(compressed.as_bytes().clone()).unwrap();

        assert_eq!(parsed, compressed);
        assert!(parsed.as_bytes().len() * 4 < plain.as_bytes().len());
        assert!(parsed.as_bytes().ends_with(&parsed.checksum().to_le_bytes()));
        assert_eq!((parsed.plain_bytes(), parsed.summary()), (plain.as_bytes(), plain.summary()));
        assert!((0..plain.count()).all(|at| parsed.record(at) == plain.record(at)));
    }
}

#[test]
fn the_stored_format_is_pinned() {
    let snappy: &[u8] = b"\x05\x01\0\0\x03\0\0\0\x11\0\0\0\x03\x08abc....";
    let zstd: &[u8] = b"\x05\x02\0\0\x03\0\0\0\x18\0\0\0\x28\xb5\x2f\xfd\x20\x03\x19\0\0abc....";

    for stored in [snappy, zstd] {
        assert_eq!(decompress(&Bytes::from_static(stored)).unwrap(), "abc");
    }
    assert_eq!(FRAME_BYTES, 65536);
}

#[test]
fn only_blocks_that_shrink_are_compressed() {
    for codec in CODECS {
        let shrinks = |payloads: Vec<Vec<u8>>| compress(codec, block_of(payloads).as_bytes()).is_some();

        assert!(!shrinks(vec![vec![0; 100]]));
        assert!(!shrinks(vec![noise(1000)]));
        assert!(!shrinks(vec![noise(4 * FRAME_BYTES)]));
        assert!(shrinks(vec![noise(FRAME_BYTES), vec![0; 3 * FRAME_BYTES]]));
    }
}

#[test]
fn oversized_nested_and_unknown_blocks_are_refused() {
    let whole = compress(Codec::S2, orders(1).as_bytes()).unwrap();
    let changed = |at: usize, byte| {
        let mut bytes = whole.to_vec();
        bytes[at] = byte;
        Block::parse_compared(bytes.into())
    };
    let nested = compress(Codec::S2, &[&whole[..], &[0; 1000]].concat()).unwrap();

    assert_eq!(changed(1, 3), Err(DamagedBlock::Flags(3)));
    assert_eq!(changed(7, 0xff), Err(DamagedBlock::Layout));
    assert_eq!(Block::parse(nested), Err(DamagedBlock::Version(VERSION)));
}

proptest! {
    #[test]
    fn a_part_is_read_from_its_frames_alone(codec in 0..2_usize, from in 0..480_000_usize, len in 0..70_000_usize) {
        let plain = orders(500).as_bytes().clone();
        let whole = compress(CODECS[codec], &plain).unwrap();
        let mut bytes_read = 0;
        let read = &mut |from, len| {
            bytes_read += len;
            Ok::<_, Infallible>(Some(whole.slice(from..from + len)))
        };

        let part = FrameTable::read(read).unwrap().unwrap().part(from, len, read).unwrap();

        prop_assert_eq!(part.as_deref(), plain.get(from..from + len));
        prop_assert!(bytes_read < whole.len() * 2 / 3);
    }

    #[test]
    fn corruption_is_refused_and_leaves_the_decoder_usable(codec in 0..2_usize, flip in any::<usize>(), in_head in any::<bool>()) {
        let whole = compress(CODECS[codec], orders(100).as_bytes()).unwrap();
        let at = flip / 8 % if in_head { 24 } else { whole.len() };
        let mut flipped = whole.to_vec();
        flipped[at] ^= 1 << (flip % 8);

        prop_assert!(Block::parse(flipped.clone().into()).is_err());
        prop_assert!(Block::parse_compared(whole.slice(..at)).is_err());
        // Without the checksum it may be another block, but never one whose records are out of bounds.
        if let Ok(block) = Block::parse_compared(flipped.into()) {
            (0..block.count()).for_each(|position| _ = block.record(position));
        }
        prop_assert!(Block::parse(whole).is_ok());
    }
}
