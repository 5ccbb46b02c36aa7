//! Encryption at rest: what the files reveal, wrong and changed keys, and the conversion of a plain store.

use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_protocol::ids::{GroupId, Seq};
use levee_storage::{
    Batch, Cipher, Durability, Encryption, Error, Item, KeyMatch, Options, ReadOnlyStore, Storage, Sync,
    VerifyPosition, match_key,
};
use tempfile::TempDir;

use crate::files::{bytes, kinds_containing, wait_until, with_extension};
use crate::refused::fingerprint;
use crate::salvage::{copy_of, delete, newest};
use crate::stream::{GROUP, Stream, append, block, block_entry, id, inline, vote, written};
use crate::worker::{die_at, dir};

/// Has no repetitions, so that it survives the compression of table files.
const SECRET: &str = "Zq7#xW2!kV9$jH4%";
const KEY_FILES: [&str; 2] = ["store-key", "store-key.copy"];
const COMMANDS: GroupId = GroupId(17);
const IN_MEMORY: GroupId = GroupId(18);

pub(crate) fn key(key: &str) -> Encryption {
    Encryption { kdf_rounds: NonZeroU32::MIN, ..Encryption::new(key) }
}

fn rotation(from: &str, to: &str) -> Encryption {
    Encryption { previous_key: Some(from.into()), ..key(to) }
}

fn options(encryption: Option<Encryption>) -> Options {
    let caches = Options { tail_bytes: 0, read_cache_bytes: 0, ..crate::fixed_layout() };
    Options { prepared_log_bytes: 0, has_peers: true, encryption, ..caches }
}

fn open(dir: &Path, encryption: Option<Encryption>) -> Arc<Storage> {
    Storage::open(dir, options(encryption)).unwrap()
}

/// The messages that `fill` leaves: small, large, amid others in a large block, and relocated.
fn messages() -> Vec<(u64, String)> {
    let amid = (3..103).map(|seq| (seq, format!("{seq}{}", SECRET.repeat(100))));
    [(1, SECRET.into()), (2, SECRET.repeat(4000))]
        .into_iter()
        .chain(amid)
        .chain([(104, SECRET.into())])
        .collect()
}

/// Puts the secret into every table that holds user data, and into a volatile segment.
fn fill(storage: &Arc<Storage>) {
    let (mut stream, messages) = (Stream::open(storage), messages());
    let texts: Vec<&str> = messages.iter().map(|(_, text)| text.as_str()).collect();
    for block in [&texts[..1], &texts[1..2], &texts[2..102], &["gone", SECRET, "gone", "gone"]] {
        stream.publish(block, 1);
    }
    stream.remove(103, 103);
    stream.remove(105, 106);
    stream.clean();
    Stream::with(storage, IN_MEMORY, Sync::Never).publish(&[&SECRET.repeat(100)], 1);
    let log = storage.entry_log(COMMANDS, Sync::Always).unwrap();
    vote(&log, b"vote").unwrap();
    append(&log, vec![inline(0, SECRET.as_bytes())]).unwrap();
    let mut batch = Batch::new();
    batch.put_state(COMMANDS, 4, SECRET.as_bytes(), b"in the key");
    batch.put_state(COMMANDS, 3, b"in the value", SECRET.as_bytes());
    storage.write(batch, Durability::Synced).unwrap();
    storage.put_node_row("id", b"seven").unwrap();
}

fn filled(encryption: Option<Encryption>) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fill(&open(dir.path(), encryption));
    dir
}

/// The segment with the large blocks of `fill`. Its small ones may have moved to another.
fn large_segment(dir: &Path) -> PathBuf {
    with_extension(dir, "values").into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap()
}

fn assert_filled(storage: &Arc<Storage>) {
    let stream = Stream::open(storage);
    for (seq, text) in messages() {
        assert!(stream.text(seq) == Some(text), "message {seq}");
    }
    assert!(stream.scan(0) == messages());
    let in_memory = storage.entry_log(IN_MEMORY, Sync::Never).unwrap();
    assert_eq!(in_memory.read(0, 1, usize::MAX).unwrap().len(), 1);
    let log = storage.entry_log(COMMANDS, Sync::Always).unwrap();
    assert_eq!(log.read(0, 1, usize::MAX).unwrap(), [inline(0, SECRET.as_bytes())]);
    assert_eq!(log.vote().unwrap(), b"vote");
    assert_eq!(storage.state_row(COMMANDS, 4, SECRET.as_bytes()).unwrap().unwrap(), "in the key");
    assert_eq!(storage.state_row(COMMANDS, 3, b"in the value").unwrap().unwrap(), SECRET);
    assert_eq!(storage.node_row("id").unwrap().unwrap(), b"seven");
    assert_eq!(storage.verify(GROUP, VerifyPosition::default(), u64::MAX).unwrap().corrupt, []);
}

#[track_caller]
fn assert_unreadable(dir: &Path) {
    assert_eq!(kinds_containing(dir, SECRET), [""; 0]);
}

#[track_caller]
fn assert_refused_unchanged(dir: &Path, options: Options, reason: &str) {
    let before = fingerprint(dir);
    let refused = Storage::open(dir, options).err().unwrap().to_string();
    assert!(refused.contains(reason), "{refused}");
    assert_eq!(fingerprint(dir), before);
}

#[test]
fn no_file_of_an_encrypted_store_has_what_those_of_a_plain_one_have() {
    let plain = filled(None);
    assert_eq!(kinds_containing(plain.path(), SECRET), ["log", "values", "volatile"]);
    drop(open(plain.path(), None));
    // The MANIFEST, which has no extension, lists the first and the last key of each table file.
    assert!(["", "sst"].iter().all(|kind| kinds_containing(plain.path(), SECRET).contains(&(*kind).into())));

    for cipher in [Cipher::Aes, Cipher::ChaCha] {
        let encryption = || Some(Encryption { cipher, ..key("one") });
        let dir = filled(encryption());
        assert_unreadable(dir.path());

        let storage = open(dir.path(), encryption());

        assert_filled(&storage);
        assert_unreadable(dir.path());
        assert_eq!(storage.format(), 3);
    }
}

#[test]
fn the_cipher_may_change_at_any_start() {
    let dir = filled(Some(Encryption { cipher: Cipher::Aes, ..key("one") }));
    let chacha = Some(Encryption { cipher: Cipher::ChaCha, ..key("one") });
    Stream::of_group(&open(dir.path(), chacha.clone()), GroupId(19)).publish(&["later"], 1);

    for encryption in [chacha, Some(Encryption { cipher: Cipher::Aes, ..key("one") })] {
        let storage = open(dir.path(), encryption);
        assert_filled(&storage);
        assert_eq!(Stream::of_group(&storage, GroupId(19)).log.read(0, 1, usize::MAX).unwrap().len(), 1);
    }
}

#[test]
fn a_wrong_or_missing_key_is_refused_and_changes_nothing_even_if_the_store_is_damaged() {
    let dir = filled(Some(key("one")));
    for is_damaged in [false, true] {
        if is_damaged {
            delete(&newest(dir.path(), "MANIFEST"));
        }
        assert_refused_unchanged(dir.path(), options(None), "is encrypted, and no key is configured");
        for wrong in [key("two"), rotation("three", "two")] {
            assert_refused_unchanged(dir.path(), options(Some(wrong)), "is encrypted with another key");
        }
    }
}

#[test]
fn one_key_file_is_enough_and_restores_the_other() {
    let whole = filled(Some(key("one")));
    for name in KEY_FILES {
        for (_, harm) in crate::salvage::HARMS {
            let dir = copy_of(whole.path());
            harm(&dir.path().join(name));

            assert_filled(&open(dir.path(), Some(key("one"))));

            assert_eq!(fs::read(dir.path().join(name)).unwrap(), fs::read(whole.path().join(name)).unwrap());
        }
    }
}

#[test]
fn a_store_without_its_own_key_files_is_refused_and_not_taken_for_corrupt() {
    let (dir, other, plain) = (filled(Some(key("one"))), filled(Some(key("one"))), filled(None));
    let each_file = |change: &dyn Fn(&str)| KEY_FILES.into_iter().for_each(change);

    each_file(&|name| fs::write(dir.path().join(name), "garbage").unwrap());
    assert_refused_unchanged(dir.path(), options(Some(key("one"))), "store-key.copy is corrupt");

    each_file(&|name| delete(&dir.path().join(name)));
    for encryption in [Some(key("one")), None] {
        assert_refused_unchanged(dir.path(), options(encryption), "`store-key.copy` are missing");
    }

    for dir in [dir, plain] {
        each_file(&|name| _ = fs::copy(other.path().join(name), dir.path().join(name)).unwrap());
        assert_refused_unchanged(dir.path(), options(Some(key("one"))), "to another store");
    }
}

#[test]
fn after_a_rotation_no_file_opens_with_the_previous_key_but_a_linked_backup_does() {
    let (dir, backup) = (filled(Some(key("one"))), tempfile::tempdir().unwrap());
    fs::hard_link(dir.path().join(KEY_FILES[0]), backup.path().join(KEY_FILES[0])).unwrap();
    let unlinked = fs::File::open(dir.path().join(KEY_FILES[1])).unwrap();
    assert_eq!(match_key(dir.path(), Some(&rotation("one", "two"))).unwrap(), KeyMatch::Previous);

    assert_filled(&open(dir.path(), Some(rotation("one", "two"))));

    assert_refused_unchanged(dir.path(), options(Some(key("one"))), "another key");
    assert_filled(&open(dir.path(), Some(rotation("one", "two"))));
    assert_filled(&open(dir.path(), Some(key("two"))));
    assert!(std::io::read_to_string(unlinked).unwrap().bytes().all(|byte| byte == 0));
    assert_eq!(match_key(backup.path(), Some(&key("one"))).unwrap(), KeyMatch::Current);
}

#[test]
#[ignore = "the process that dies; started by the tests below"]
fn opens_until_it_dies() {
    open(&dir(), Some(rotation("one", "two")));
}

#[test]
fn after_a_crash_in_a_rotation_either_key_opens_the_store_and_then_only_that_one() {
    let crashed = filled(Some(key("one")));
    die_at("encryption::opens_until_it_dies", "key-file-written", crashed.path());

    for (kept, other) in [("one", "two"), ("two", "one")] {
        let dir = copy_of(crashed.path());
        assert_filled(&open(dir.path(), Some(key(kept))));
        assert!(matches!(match_key(dir.path(), Some(&key(other))), Err(Error::KeyWrong(_))));
    }
}

#[test]
fn a_store_that_was_set_aside_is_read_with_the_current_key_only() {
    let dir = filled(Some(key("one")));
    delete(&newest(dir.path(), "CURRENT"));
    let aside = open(dir.path(), Some(rotation("one", "two"))).replaced().unwrap().unwrap().path;
    let read = |encryption: Option<&Encryption>| ReadOnlyStore::open(&aside, encryption, &mut |_, _| {});

    assert_unreadable(dir.path());
    assert!(matches!(read(None), Err(Error::KeyMissing(_))));
    assert!(matches!(read(Some(&key("one"))), Err(Error::KeyWrong(_))));
    let store = read(Some(&key("two"))).unwrap();
    assert_eq!(store.log_entry(COMMANDS, 0).unwrap().payload, SECRET);
}

#[test]
fn a_store_is_salvaged_whichever_table_file_is_lost() {
    let whole = filled(Some(key("one")));
    drop(open(whole.path(), Some(key("one"))));
    let mut harmless = 0;
    for table in with_extension(whole.path(), "sst") {
        let dir = copy_of(whole.path());
        delete(&dir.path().join(table.strip_prefix(whole.path()).unwrap()));

        let storage = open(dir.path(), Some(key("one")));

        let lost = storage.lost_groups().unwrap();
        if lost.is_empty() {
            assert_filled(&storage);
            harmless += 1;
        } else if lost.contains(&COMMANDS) {
            assert_eq!(storage.loss(COMMANDS).unwrap().unwrap().last, Some(id(0)));
        }
        assert_eq!(storage.replaced().unwrap(), None);
    }
    assert!(harmless >= 3, "votes, node rows and their copy can each be lost");
}

#[test]
fn a_plain_store_is_converted_and_leaves_no_plaintext() {
    let dir = filled(None);

    let storage = open(dir.path(), Some(key("one")));

    assert_filled(&storage);
    assert_unreadable(dir.path());
    drop(storage);
    assert_refused_unchanged(dir.path(), options(None), "no key is configured");
    assert_filled(&open(dir.path(), Some(key("one"))));
}

#[test]
fn a_conversion_survives_a_crash_at_every_step() {
    let plain = filled(None);
    let before_commit =
        ["encryption-copying", "encryption-copying:7", "key-file-written", "encryption-written"];
    let after_commit = (1..=7).map(|hit| format!("encryption-moving:{hit}"));
    for failpoint in before_commit.map(String::from).into_iter().chain(after_commit) {
        println!("{failpoint}");
        let dir = copy_of(plain.path());

        die_at("encryption::opens_until_it_dies", &failpoint, dir.path());

        if before_commit.contains(&failpoint.as_str()) {
            let abandoned = copy_of(dir.path());
            assert_filled(&open(abandoned.path(), None));
            assert!(!abandoned.path().join("encrypting").exists());
        } else {
            assert_refused_unchanged(dir.path(), options(None), "no key is configured");
            assert_refused_unchanged(dir.path(), options(Some(key("three"))), "another key");
        }
        assert_filled(&open(dir.path(), Some(key("two"))));
        assert_unreadable(dir.path());
        assert!(!dir.path().join("encrypting").exists() && !dir.path().join("encrypted").exists());
    }
}

#[test]
fn a_store_is_not_converted_without_space_or_if_plaintext_would_remain() {
    let (dir, elsewhere) = (filled(None), tempfile::tempdir().unwrap());
    let with_key = || options(Some(key("one")));
    let (values, moved) = (dir.path().join("values"), elsewhere.path().join("values"));

    assert_refused_unchanged(
        dir.path(),
        Options { reserve_bytes: 1 << 60, ..with_key() },
        "MiB of free space",
    );

    fs::rename(&values, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &values).unwrap();
    assert_refused_unchanged(dir.path(), with_key(), "`values` is a link");
    delete(&values);
    fs::rename(&moved, &values).unwrap();

    delete(&newest(dir.path(), "MANIFEST"));
    assert_refused_unchanged(dir.path(), with_key(), "without a key until it is repaired");

    let storage = open(dir.path(), None);
    storage.lost_groups().unwrap().into_iter().for_each(|group| storage.remove_group(group).unwrap());
    drop(storage);
    assert_refused_unchanged(dir.path(), with_key(), "set-aside holds damaged files");
}

#[test]
fn a_conversion_keeps_corrupt_and_missing_blocks_as_findings() {
    let dir = filled(None);
    let segment = &large_segment(dir.path());
    let mut content = fs::read(segment).unwrap();
    content[10_000] ^= 1;
    fs::write(segment, &content[..100_000]).unwrap();

    let storage = open(dir.path(), Some(key("one")));

    let corrupt = storage.verify(GROUP, VerifyPosition::default(), u64::MAX).unwrap().corrupt;
    assert_eq!(
        corrupt.iter().map(|finding| finding.item).collect::<Vec<_>>(),
        [Item::Block(1), Item::Block(2)]
    );
    assert_eq!(Stream::open(&storage).text(104).unwrap(), SECRET);
}

#[test]
fn a_single_message_is_read_from_its_own_frames() {
    let dir = filled(Some(key("one")));
    let segment = &large_segment(dir.path());
    let mut content = fs::read(segment).unwrap();
    // In the middle of the block of a hundred messages.
    content[150_000] ^= 1;
    fs::write(segment, content).unwrap();
    let stream = Stream::open(&open(dir.path(), Some(key("one"))));

    let failed: Vec<Error> = (3..103).filter_map(|seq| stream.messages.record(Seq(seq)).err()).collect();

    assert!((1..=4).contains(&failed.len()), "{failed:?}");
    assert!(failed.iter().all(|error| error.finding().unwrap().item == Item::Block(2)));
}

#[test]
fn snapshots_pass_between_stores_with_different_keys_or_none() {
    let dirs = [filled(Some(key("one"))), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut source = open(dirs[0].path(), Some(key("one")));
    for (dir, encryption) in [(&dirs[1], None), (&dirs[2], Some(key("two")))] {
        let target = open(dir.path(), encryption);

        let mut import = target.import(GROUP, 0).unwrap();
        for chunk in source.export(GROUP).unwrap() {
            written(|done| import.push(&chunk.unwrap(), done)).unwrap();
        }
        written(|done| import.finish(id(3), done)).unwrap();

        let stream = Stream::open(&target);
        assert!(stream.scan(0) == messages() && stream.last_seq == 106);
        source = target;
    }
    assert_unreadable(dirs[2].path());
}

#[test]
fn small_blocks_move_to_the_value_log_still_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&open(dir.path(), Some(key("one"))));
    let text = SECRET.repeat(100);

    (0..50).for_each(|_| _ = stream.publish(&[&text], 1));

    wait_until("the blocks are moved", || bytes(dir.path(), "values") > 32 << 10);
    assert!(stream.scan(0) == (1..=50).map(|seq| (seq, text.clone())).collect::<Vec<_>>());
    assert_unreadable(dir.path());
}

#[test]
fn a_secure_delete_overwrites_the_ciphertext() {
    let dir = filled(Some(key("one")));
    let segment = &large_segment(dir.path());
    // A part of the second message, which is the first in the segment.
    let is_zero = || fs::read(segment).unwrap()[10_000..60_000].iter().all(|byte| *byte == 0);
    let stream = Stream::open(&open(dir.path(), Some(key("one"))));
    assert!(!is_zero());

    stream.messages.erased(Seq(2)).unwrap();
    stream.clean();

    wait_until("the message is overwritten", is_zero);
    let mut expected = messages();
    expected.remove(1);
    assert!(stream.scan(0) == expected);
}

#[test]
fn blocks_that_their_appender_encrypts_share_a_write_with_others_and_are_in_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), Some(key("one")));
    storage.require_format(5).unwrap();
    fill(&storage);
    let log = |storage: &Arc<Storage>| storage.entry_log(GroupId(19), Sync::Always).unwrap();
    let blocks = [1, 1100, 900, 20_000, 1].map(|count| block(&[&SECRET.repeat(count)], 1));
    let entries: Vec<_> = (0..).zip(&blocks).map(|(index, block)| block_entry(index, block)).collect();

    append(&log(&storage), entries.clone()).unwrap();
    drop(storage);

    assert_unreadable(dir.path());
    let storage = open(dir.path(), Some(key("one")));
    assert_filled(&storage);
    assert!(log(&storage).read(0, 5, usize::MAX).unwrap() == entries);
}
