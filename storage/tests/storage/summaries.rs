//! Block summaries: reading message metadata without the payloads.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;

use levee_protocol::api::StorageType;
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_storage::{Options, Storage};

use crate::stream::Stream;

const MESSAGES: u64 = 300;

/// Options with all caches disabled.
fn forgetful() -> Options {
    Options { tail_bytes: 0, read_cache_bytes: 0, summary_cache_bytes: 0, ..Options::default() }
}

/// A block large enough for a summary, in which every message differs from the previous one.
fn large_block(first: u64, timed: bool) -> Block {
    let mut builder = if timed { BlockBuilder::timed(0) } else { BlockBuilder::default() };
    for number in first..first + MESSAGES {
        let subject = format!("orders.{}", number % 7);
        let payload = format!("message {number} {}", "p".repeat(500 + number as usize % 5));
        let header: &[u8] =
            if number % 3 == 0 { b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\n\r\n" } else { b"" };
        let timestamp = Timestamp(number.cast_signed());
        let record =
            RecordRef { timestamp, subject: subject.as_bytes(), header, payload: payload.as_bytes() };
        if timed {
            builder.push_timed(RecordFlags::COPIED, &record);
        } else {
            builder.push(record.subject, record.header, record.payload);
        }
    }
    builder.finish(Timestamp(1000 + first.cast_signed()))
}

/// Sequence, subject, counted bytes, time and whether it is a marker.
type Told = (u64, Vec<u8>, u64, Timestamp, bool);

fn told(seq: Seq, record: RecordSummary<'_>) -> Told {
    let bytes = record.stored_bytes(StorageType::File);
    (seq.0, record.subject.to_vec(), bytes, record.timestamp, record.is_delete_marker())
}

fn outlines(stream: &Stream, from: u64) -> Result<Vec<Told>, levee_storage::Error> {
    let mut found = Vec::new();
    stream.messages.summaries(Seq(from), &mut |seq, record| {
        found.push(told(seq, record));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

fn scanned(stream: &Stream, from: u64) -> Vec<Told> {
    let mut found = Vec::new();
    let visit = &mut |seq, record: RecordRef<'_>| {
        found.push(told(seq, record.into()));
        ControlFlow::Continue(())
    };
    stream.messages.scan(Seq(from), visit).unwrap();
    found
}

/// Flips a stored bit `distance` bytes after the start of `text`.
fn damage(dir: &Path, text: &[u8], distance: usize) {
    let files = fs::read_dir(dir.join("values")).unwrap().map(|file| file.unwrap().path());
    for path in files.filter(|path| path.extension().is_some_and(|end| end == "values")) {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text) {
            let at = at + distance;
            let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
            return file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
        }
    }
    panic!("it is not in the value log");
}

#[test]
fn summaries_match_the_messages_wherever_they_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    {
        let storage = Storage::open(dir.path(), Options::default()).unwrap();
        let mut stream = Stream::open(&storage);
        for round in 0..4 {
            stream.publish_block(&large_block(round * 1000, round % 2 == 1));
            stream.publish(&["small"], 5000);
        }
        // Remove some at the front, some in the middle, and most of one block, whose records are then
        // relocated.
        stream.remove(1, 20);
        stream.remove(500, 510);
        stream.remove(610, 880);
        assert_eq!(outlines(&stream, 0).unwrap(), scanned(&stream, 0));
        stream.clean();
        assert_eq!(outlines(&stream, 0).unwrap(), scanned(&stream, 0));
    }

    let stream = Stream::open(&Storage::open(dir.path(), forgetful()).unwrap());

    assert_eq!(outlines(&stream, 0).unwrap().len() as u64, 4 * (MESSAGES + 1) - 20 - 11 - 271);
    for from in [0, 21, 299, 400, 505, 700, 890, 1204] {
        assert_eq!(outlines(&stream, from).unwrap(), scanned(&stream, from), "from {from}");
    }
}

#[test]
fn payloads_are_not_read_for_summaries() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&Storage::open(dir.path(), forgetful()).unwrap());
    let block = large_block(1, false);
    stream.publish_block(&block);
    stream.checkpoint();

    damage(dir.path(), b"message 70 ", 0);
    assert_eq!(outlines(&stream, 0).unwrap().len() as u64, MESSAGES);
    assert!(stream.messages.record(Seq(70)).is_err(), "the payload is corrupt");
    assert!(stream.messages.record(Seq(71)).is_ok());

    // A corrupt summary must yield an error, not wrong data.
    damage(dir.path(), &block.summary().unwrap(), 20);
    let error = outlines(&stream, 0).unwrap_err().to_string();
    assert!(error.contains("checksum"), "{error}");
}
