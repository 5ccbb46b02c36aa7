//! Bit flips and truncated files yield an error that names the location, never wrong data.

use std::fs;
use std::path::{Path, PathBuf};

use levee_storage::{Error, MemoryDisk, Options, Storage, Sync, Table};
use proptest::prelude::*;

use crate::stream::{GROUP, Stream, append, inline};

fn filled(disk: &MemoryDisk) -> Vec<(u64, String)> {
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    for number in 0..6 {
        stream.publish(&["some message", "another message", "a third one"], number);
    }
    stream.remove(2, 3);
    stream.clean();
    stream.publish(&["in the log", "and in the stream"], 9);
    stream.checkpoint();
    append(&stream.log, vec![inline(7, b"an inline entry")]).unwrap();
    stream.scan(0)
}

/// Reads all messages, or returns the first error.
fn read_all(disk: &MemoryDisk) -> Result<Vec<(u64, String)>, Error> {
    let storage = Storage::open_memory(disk.clone(), Options::default())?;
    let log = storage.entry_log(GROUP, Sync::Always)?;
    assert_eq!(log.last().unwrap().index, 7);
    assert_eq!(log.read(6, 9, usize::MAX)?.len(), 2);
    storage.state_rows(GROUP, &mut |_, _, _| {})?;
    let messages = storage.messages(GROUP)?;
    let mut found = Vec::new();
    messages.scan(levee_protocol::ids::Seq(0), &mut |seq, record| {
        found.push((seq.0, String::from_utf8(record.payload.to_vec()).unwrap()));
        std::ops::ControlFlow::Continue(())
    })?;
    Ok(found)
}

proptest! {
    #[test]
    fn a_flipped_bit_anywhere_is_an_error_and_never_other_data(
        table in prop::sample::select(vec![
            Table::Entries, Table::Blocks, Table::HardState, Table::BlockIndex, Table::Kept, Table::State, Table::Node,
        ]),
        choice in any::<u64>(),
    ) {
        let disk = MemoryDisk::new();
        let expected = filled(&disk);
        prop_assume!(disk.flip_bit(table, choice));

        match read_all(&disk) {
            Ok(found) => prop_assert_eq!(found, expected),
            Err(error) => prop_assert!(matches!(error, Error::Corruption { .. }), "{}", error),
        }
    }

    #[test]
    fn a_truncated_value_is_an_error_and_never_other_data(
        table in prop::sample::select(vec![Table::Entries, Table::Blocks, Table::BlockIndex, Table::Kept, Table::State]),
        choice in any::<u64>(),
    ) {
        let disk = MemoryDisk::new();
        let expected = filled(&disk);
        prop_assume!(disk.truncate_value(table, choice));

        match read_all(&disk) {
            Ok(found) => prop_assert_eq!(found, expected),
            Err(error) => prop_assert!(matches!(error, Error::Corruption { .. }), "{}", error),
        }
    }

    #[test]
    fn a_lost_log_row_or_block_stops_the_group(
        table in prop::sample::select(vec![Table::Entries, Table::Blocks]), choice in any::<u64>(),
    ) {
        let disk = MemoryDisk::new();
        filled(&disk);
        prop_assert!(disk.lose_row(table, choice));

        // Losing the very last entry leaves the indexes consecutive, which is why the sync mark exists.
        let storage = Storage::in_memory(disk.clone());
        if storage.entry_log(GROUP, Sync::Always).is_ok_and(|log| log.last().unwrap().index < 7) {
            return Ok(());
        }
        drop(storage);
        prop_assert!(read_all(&disk).is_err());
    }
}

#[test]
fn blocks_after_a_corrupt_one_are_still_cleaned() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    for number in 0..3 {
        stream.publish(&["stays", "goes", "goes"], number);
        stream.remove(stream.last_seq - 1, stream.last_seq);
    }
    stream.checkpoint();
    let last = stream.log.last().unwrap();
    stream.log.purge_to(last).unwrap();
    assert!(disk.flip_bit(Table::Blocks, 0));

    let cleaned = stream.messages.clean(last.index).unwrap();

    assert_eq!(cleaned.cleaned_blocks, 2);
    assert!(!stream.messages.has_garbage(last.index));
}

#[test]
fn a_write_ahead_log_that_lost_acknowledged_writes_is_refused() {
    for damage in [cut as fn(&mut Vec<u8>), flip] {
        let dir = tempfile::tempdir().unwrap();
        {
            let storage = Storage::open(dir.path(), Options::default()).unwrap();
            let log = storage.entry_log(GROUP, Sync::Always).unwrap();
            for index in 0..100 {
                append(&log, vec![inline(index, &[7; 1000])]).unwrap();
            }
        }
        let logs = files(&dir.path().join("db"), "log");
        let newest = logs.last().unwrap();
        let mut bytes = fs::read(newest).unwrap();
        damage(&mut bytes);
        fs::write(newest, bytes).unwrap();

        for _ in 0..2 {
            let refused = Storage::open(dir.path(), Options::default()).err().unwrap().to_string();
            assert!(refused.contains(&dir.path().display().to_string()), "{refused}");
        }
    }
}

/// A lower bound of the logged bytes. The file may be longer, because it is recycled.
const LOGGED_BYTES: usize = 100 * 1000;

fn cut(log: &mut Vec<u8>) {
    log.truncate(LOGGED_BYTES * 3 / 4);
}

#[expect(clippy::ptr_arg, reason = "damages of one type")]
fn flip(log: &mut Vec<u8>) {
    log[LOGGED_BYTES / 2] ^= 1;
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    files.sort();
    files
}
