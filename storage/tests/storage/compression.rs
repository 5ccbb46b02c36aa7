//! Compressed blocks: partial reads, corruption and repair.

use std::ops::{ControlFlow, RangeInclusive};

use levee_protocol::ids::Seq;
use levee_protocol::record::Block;
use levee_protocol::record::compressed::Codec;
use levee_storage::{Confirmed, MemoryDisk, Offer, Options, Relocation, Storage, Table, Wanted};

use crate::stream::{GROUP, Stream, block, written};

fn without_caches() -> Options {
    Options {
        tail_bytes: 0,
        read_cache_bytes: 0,
        summary_cache_bytes: 0,
        prepared_log_bytes: 0,
        ..super::defaults()
    }
}

/// About 1 KiB, which shrinks to a fifth or less.
fn text(seq: u64) -> String {
    let unique = (1..=6_u64).map(|n| format!("{:016x}", (seq * 7 + n).wrapping_mul(0x9E37_79B9_7F4A_7C15)));
    unique.collect::<String>().repeat(10)
}

fn block_of(seqs: RangeInclusive<u64>, codec: Option<Codec>) -> Block {
    let texts: Vec<String> = seqs.map(text).collect();
    block(&texts.iter().map(String::as_str).collect::<Vec<_>>(), 1).compressed(codec)
}

fn expected(seqs: RangeInclusive<u64>) -> Vec<(u64, String)> {
    seqs.map(|seq| (seq, text(seq))).collect()
}

#[test]
fn blocks_of_every_codec_are_read_singly_in_order_and_by_summary_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&Storage::open(dir.path(), without_caches()).unwrap());
    // The first three go to the value log, and the others stay in the database.
    let blocks = [
        block_of(1..=400, Some(Codec::S2)),
        block_of(401..=800, Some(Codec::Zstd)),
        block_of(801..=900, None),
        block_of(901..=999, Some(Codec::Zstd)),
        block_of(1000..=1000, Some(Codec::S2)),
    ];
    blocks.iter().for_each(|block| _ = stream.publish_block(block));
    stream.clean();
    drop(stream);

    let stream = Stream::open(&Storage::open(dir.path(), without_caches()).unwrap());

    assert!((1..=1000).all(|seq| stream.text(seq) == Some(text(seq))));
    assert!(stream.scan(0) == expected(1..=1000));
    assert_eq!(count_summaries(&stream), 1000);
    let total = |bytes: fn(&Block) -> usize| blocks.iter().map(bytes).sum::<usize>() as u64;
    let stored = total(|block| block.as_bytes().len());
    let estimate = stream.messages.compressed_size(total(|block| block.plain_bytes().len()));
    assert!(estimate.abs_diff(stored) < stored / 5, "{estimate} for {stored}");
}

fn count_summaries(stream: &Stream) -> usize {
    let mut count = 0;
    let counted = stream.messages.summaries(Seq(0), &mut |_, summary| {
        count += usize::from(summary.subject == b"orders.eu");
        ControlFlow::Continue(())
    });
    counted.map(|()| count).unwrap()
}

fn replica() -> (Stream, MemoryDisk) {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::open_memory(disk.clone(), without_caches()).unwrap());
    stream.publish_block(&block_of(1..=400, Some(Codec::Zstd)));
    stream.remove(191, 400);
    stream.checkpoint();
    (stream, disk)
}

/// Corrupts the block, and checks that no read returns wrong bytes.
fn corrupt(stream: &Stream, disk: &MemoryDisk, bit: u64) -> Wanted {
    assert!(disk.flip_bit(Table::Blocks, bit));
    for seq in (1..=190).step_by(9) {
        if let Ok(record) = stream.messages.record(Seq(seq)) {
            assert_eq!(record.unwrap().payload, text(seq));
        }
    }
    assert!(stream.messages.scan(Seq(0), &mut |_, _| ControlFlow::Continue(())).is_err());
    match stream.storage.confirm(GROUP, &stream.storage.findings(GROUP)[0], Seq(0)).unwrap() {
        Confirmed::Corrupt(wanted) => wanted,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_corrupt_head_table_or_frame_is_repaired_from_a_peer() {
    let (peer, _) = replica();
    for bit in [0, 8, 9, 33, 50, 70, 100, 400, 5000, 40_000] {
        let (stream, disk) = replica();
        let wanted = corrupt(&stream, &disk, bit);

        let offer = peer.storage.offer(GROUP, &[wanted], usize::MAX).unwrap().remove(0);
        let Offer::Copy(copy) = offer else { panic!("{offer:?}") };
        written(|done| stream.storage.rewrite(GROUP, vec![(wanted, copy)], done)).unwrap();

        assert!(stream.scan(0) == expected(1..=190));
    }
}

#[test]
fn a_peer_offers_all_relocated_records_although_they_are_larger_than_the_block() {
    let [(stream, disk), (peer, _)] = [replica(), replica()];
    peer.clean();
    stream.log.purge_to(stream.log.last().unwrap()).unwrap();
    let wanted = corrupt(&stream, &disk, 5000);

    let offer = peer.storage.offer(GROUP, &[wanted], usize::MAX).unwrap().remove(0);

    assert!(offer.bytes() > 2 * wanted.size as usize);
    let Offer::Records(records) = offer else { panic!("the peer has the block") };
    assert_eq!(stream.storage.relocate_from(GROUP, &wanted, &records).unwrap(), Relocation::Done);
    assert!(stream.scan(0) == expected(1..=190));
}
