//! Keeps the client of an object store from purging the chunks of a listed object.
//!
//! A client that takes its upload for a success purges the chunks of the previous version, and one that takes it for a failure
//! purges its own. After a lost connection either can be wrong, and no version would be left. So the state records which
//! description names which chunks. Feature level 7 protects only new chunks, for as long as the previous ones exist.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::{ApiError, PurgeRequest};
use levee_protocol::command::Undecodable;
use levee_protocol::record::RecordRef;
use prost::Message;

use crate::old_rules::Rules;
use crate::rows::{RowKind, StateRow};
use crate::stream::StreamMachine;
use crate::stream::messages::Messages;
use crate::stream::publish::objects::{self, Description, ObjectChunks};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;

/// Begins the key of a row, which continues with the subject of the new chunks. The rows are of the kind `State`.
/// Both are persisted.
pub(crate) const KEY_PREFIX: &[u8] = b"replacement";

/// In place of a sequence: the description has been replaced by one that does not name the chunks.
const UNLISTED: u64 = 0;

/// A version of an object. Fields are pinned: never renumber, add at the end.
#[derive(Clone, PartialEq, Message)]
struct Replacement {
    /// The subject of its description.
    #[prost(bytes = "vec", tag = "1")]
    subject: Vec<u8>,
    /// The sequence of its description, or [`UNLISTED`].
    #[prost(uint64, tag = "2")]
    seq: u64,
    /// The subject of the previous chunks. `None` if their removal would not show that the client has its ack.
    /// Only feature level 7 uses it.
    #[prost(bytes = "vec", optional, tag = "3")]
    previous: Option<Vec<u8>>,
}

impl Replacement {
    fn is_listed(&self, messages: &Messages) -> bool {
        self.seq != UNLISTED && messages.is_present(self.seq, &self.subject)
    }

    /// Whether the store lists this version, and its client may have missed the ack.
    fn is_unconfirmed(&self, messages: &Messages) -> bool {
        self.is_listed(messages)
            && self.previous.as_ref().is_none_or(|chunks| messages.present_subject(chunks).is_some())
    }
}

/// Versions by the subject of their chunks. Those that were described before feature level 8, or copied by a standby or a restore,
/// may be missing.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    by_chunks: BTreeMap<Vec<u8>, Replacement>,
    /// How many remained after the last pruning. The next is due at twice as many, so its cost for each upload is constant.
    pub(crate) kept: u64,
    dirty: BTreeSet<Vec<u8>>,
}

impl Replacements {
    pub(crate) fn len(&self) -> usize {
        self.by_chunks.len()
    }

    fn unconfirmed(&self, chunks: &[u8], messages: &Messages) -> Option<&Replacement> {
        self.by_chunks.get(chunks).filter(|replacement| replacement.is_unconfirmed(messages))
    }

    fn insert(&mut self, chunks: Vec<u8>, version: Replacement) {
        self.dirty.insert(chunks.clone());
        self.by_chunks.insert(chunks, version);
    }

    fn prune(&mut self, is_needed: impl Fn(&[u8], &Replacement) -> bool) {
        if self.len() as u64 >= 2 * self.kept {
            let dropped = self.by_chunks.extract_if(.., |chunks, entry| !is_needed(chunks, entry));
            self.dirty.extend(dropped.map(|(chunks, _)| chunks));
            self.kept = self.len() as u64;
        }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        rows.extend(std::mem::take(&mut self.dirty).iter().map(|chunks| self.row(chunks)));
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.by_chunks.keys().map(|chunks| self.row(chunks)));
    }

    fn row(&self, chunks: &[u8]) -> StateRow {
        let value = self.by_chunks.get(chunks).map(Message::encode_to_vec);
        StateRow { kind: RowKind::State, key: [KEY_PREFIX, chunks].concat(), value }
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let replacement = Replacement::decode(value)
            .map_err(|error| Undecodable(format!("row of a replaced object: {error}")))?;
        self.by_chunks.insert(key.strip_prefix(KEY_PREFIX).unwrap_or_default().to_vec(), replacement);
        Ok(())
    }
}

impl StreamMachine {
    /// Records what a subject rollup replaces, if it describes an object. Called right before it is appended.
    pub(super) fn note_replacement(
        &mut self,
        settings: &Settings,
        record: &RecordRef<'_>,
        reads: &Reads<'_>,
    ) -> Result<(), ReadFailed> {
        // A mirror copies no purges, so it would keep every entry.
        if !self.is_object_store(settings) || (settings.config.mirror.is_some() && !settings.is_frozen) {
            return Ok(());
        }
        if self.level.protects_listed_objects() {
            return self.note_description(record, reads);
        }
        let Some(chunks) = ObjectChunks::described_by(record.subject, record.payload) else { return Ok(()) };
        let (messages, replacements) = (&self.messages, &self.replacements);
        let listed = messages.present_subject(record.subject).map(|entry| entry.last);
        let previous = match (replacements.unconfirmed(&chunks.subject, messages), listed) {
            // The object is edited or renamed.
            (Some(same), _) => same.previous.clone(),
            (None, None) => return Ok(()),
            // No apply rule reads the object tier.
            (None, Some(seq)) if seq <= messages.tier.last().0 || !messages.is_live(seq) => None,
            (None, Some(seq)) => match Description::parse(record.subject, &reads.record(seq)?.payload) {
                None | Some(Description::Deleted) => return Ok(()),
                Some(Description::Chunked(old)) if old.subject == chunks.subject => return Ok(()),
                // The client of an unconfirmed version may purge those chunks itself.
                Some(Description::Chunked(old)) => {
                    Some(old.subject).filter(|old| replacements.unconfirmed(old, messages).is_none())
                }
                Some(Description::Empty) => None,
            },
        };
        let replacement = Replacement { subject: record.subject.to_vec(), seq: messages.last + 1, previous };
        self.replacements.prune(|_, version| version.is_unconfirmed(messages));
        self.replacements.insert(chunks.subject, replacement);
        Ok(())
    }

    fn note_description(&mut self, record: &RecordRef<'_>, reads: &Reads<'_>) -> Result<(), ReadFailed> {
        let Some(description) = Description::parse(record.subject, record.payload) else { return Ok(()) };
        let (messages, versions) = (&self.messages, &mut self.replacements);
        let version = |seq| Replacement { subject: record.subject.to_vec(), seq, previous: None };
        versions.prune(|chunks, _| messages.present_subject(chunks).is_some());
        if let Some(old) = listed_chunks(messages, record.subject, reads)? {
            let is_renamed =
                |known: &Replacement| known.subject != record.subject && known.is_listed(messages);
            if !versions.by_chunks.get(&old).is_some_and(is_renamed) {
                // This spares the client's purge a search.
                versions.insert(old, version(UNLISTED));
            }
        }
        if let Description::Chunked(chunks) = description {
            versions.insert(chunks.subject, version(messages.last + 1));
        }
        Ok(())
    }

    /// Whether a listed description names the chunks on this subject.
    fn lists_chunks(&self, chunks: &[u8], reads: &Reads<'_>) -> Result<bool, ReadFailed> {
        let messages = &self.messages;
        let (Some(descriptions), Some(stored)) =
            (objects::descriptions_beside(chunks), messages.present_subject(chunks))
        else {
            return Ok(false);
        };
        match self.replacements.by_chunks.get(chunks) {
            Some(version) if version.seq == UNLISTED => return Ok(false),
            Some(version) if version.is_listed(messages) => return Ok(true),
            Some(_) | None => {}
        }
        // A description follows its chunks, usually at once.
        let mut later = messages.subjects.matching(&[descriptions]);
        later.retain(|entry| entry.last > stored.last);
        later.sort_unstable_by_key(|entry| entry.last);
        for entry in later {
            if listed_chunks(messages, entry.subject(), reads)?.is_some_and(|named| named == chunks) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The refusal of a purge, if it is the one with which a client would destroy an object after a broken upload.
    pub(in crate::stream) fn object_purge_refusal(
        &self,
        settings: &Settings,
        request: &PurgeRequest,
        reads: &Reads<'_>,
    ) -> Result<Option<ApiError>, ReadFailed> {
        let chunks = request.filter.as_bytes();
        let is_refused = if request.seq != 0 || request.keep != 0 {
            false
        } else if self.level.protects_listed_objects() {
            self.is_object_store(settings) && self.lists_chunks(chunks, reads)?
        } else {
            self.replacements.unconfirmed(chunks, &self.messages).is_some()
        };
        let reason = "these are the chunks of a listed object: to remove it, delete the object";
        Ok(is_refused.then(|| ApiError::stream_purge_failed(reason)))
    }
}

/// The subject of the chunks that the listed description on a subject names. `None` also if that is tiered, because no apply rule
/// reads the object tier.
fn listed_chunks(
    messages: &Messages,
    subject: &[u8],
    reads: &Reads<'_>,
) -> Result<Option<Vec<u8>>, ReadFailed> {
    let listed = messages.present_subject(subject).map(|entry| entry.last);
    let Some(seq) = listed.filter(|seq| *seq > messages.tier.last().0 && messages.is_live(*seq)) else {
        return Ok(None);
    };
    Ok(ObjectChunks::described_by(subject, &reads.record(seq)?.payload).map(|chunks| chunks.subject))
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::{Nanos, Timestamp};

    use super::*;
    use crate::stream::{PublishReply, Reply};
    use crate::testing::Bench;

    const ROLLUP: &[u8] = b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";

    /// An object store that is reloaded from its checkpoint after each command.
    struct Store {
        bench: Bench,
        now: Timestamp,
    }

    impl Store {
        fn new(level: FeatureLevel, max_bytes: i64) -> Self {
            let mut store = Self { bench: Bench::default(), now: Timestamp(1) };
            let config = Box::new(StreamConfig {
                name: "OBJ_b".into(),
                subjects: vec!["$O.b.>".into()],
                allow_rollup_hdrs: true,
                discard: DiscardPolicy::New,
                max_bytes,
                ..StreamConfig::default()
            });
            store.apply(&StreamCommand::RaiseLevel { level });
            store.apply(&StreamCommand::Configure {
                now: store.now,
                created: store.now,
                revision: 1,
                config,
            });
            store
        }

        fn apply(&mut self, command: &StreamCommand) -> Reply {
            let reply = self.bench.apply(command).reply;
            self.bench.checkpoint();
            let loaded = self.bench.loaded();
            assert_eq!(loaded.all_rows(), self.bench.machine.all_rows());
            self.bench.machine = loaded;
            reply
        }

        /// Whether the message is stored.
        fn publish(&mut self, subject: &str, header: &[u8], payload: &str) -> bool {
            let mut block = BlockBuilder::default();
            block.push(subject.as_bytes(), header, payload.as_bytes());
            let reply = self.apply(&StreamCommand::Publish(block.finish(self.now)));
            matches!(reply, Reply::Publish(replies) if matches!(replies[0], PublishReply::Stored { .. }))
        }

        fn describe(&mut self, name: &str, nuid: &str, rest: &str) -> bool {
            self.publish(&format!("$O.b.M.{name}"), ROLLUP, &format!(r#"{{"nuid": "{nuid}", {rest}}}"#))
        }

        fn upload(&mut self, name: &str, nuid: &str) {
            assert!(self.publish(&format!("$O.b.C.{nuid}"), b"", "chunk"));
            assert!(self.describe(name, nuid, r#""chunks": 1, "digest": "0123456789""#));
        }

        fn delete(&mut self, name: &str, nuid: &str) -> bool {
            self.describe(name, nuid, r#""chunks": 0, "deleted": true"#)
        }

        /// Whether the purge is accepted.
        fn purge(&mut self, subject: &str) -> bool {
            let request = PurgeRequest { filter: format!("$O.b.{subject}"), ..PurgeRequest::default() };
            matches!(self.apply(&StreamCommand::Purge { now: self.now, request }), Reply::Purged(_))
        }

        /// A store in which the upload `new` has replaced `old`.
        fn replaced(max_bytes: i64) -> Self {
            let mut store = Self::new(FeatureLevel(7), max_bytes);
            store.upload("name", "old");
            store.upload("name", "new");
            store
        }
    }

    #[test]
    fn the_chunks_of_a_listed_object_are_protected_whenever_it_was_stored() {
        for (stored_at, level, is_purged) in [(7, 7, true), (7, 8, false), (8, 8, false)] {
            let mut store = Store::new(FeatureLevel(stored_at), -1);
            store.upload("name", "listed");
            store.upload("other", "later");
            store.apply(&StreamCommand::RaiseLevel { level: FeatureLevel(level) });
            assert!(store.publish("$O.b.C.broken", b"", "chunk"));

            assert_eq!(store.purge("C.listed"), is_purged, "{stored_at} {level}");
            assert!(store.purge("C.broken"));
        }
    }

    #[test]
    fn chunks_can_be_purged_once_no_description_names_them() {
        let mut store = Store::new(FeatureLevel(8), -1);
        store.upload("name", "0");
        for version in 1..50 {
            store.upload("name", &version.to_string());
            assert!(store.purge(&format!("C.{}", version - 1)) && !store.purge(&format!("C.{version}")));
        }
        assert!(store.bench.machine.replacements.len() <= 4, "those without chunks are dropped");

        assert!(store.describe("renamed", "49", r#""chunks": 1"#) && store.delete("name", "49"));
        assert!(!store.purge("C.49"));
        assert!(store.delete("renamed", "49") && store.purge("C.49"));
    }

    #[test]
    fn new_chunks_are_protected_until_the_previous_ones_are_purged() {
        let mut store = Store::replaced(-1);

        assert!(!store.purge("C.new"));
        assert!(store.purge("C.old"));
        assert!(store.purge("C.new"));
    }

    #[test]
    fn the_protection_outlasts_any_time_and_other_uploads() {
        let mut store = Store::replaced(-1);
        store.now = store.now.plus(Nanos::from_secs(400 * 86_400));
        store.upload("other", "0");
        for version in 1..50 {
            store.upload("other", &version.to_string());
            assert!(store.purge(&format!("C.{}", version - 1)));
        }

        assert!(!store.purge("C.new"));
        assert!(store.bench.machine.replacements.len() <= 3, "the confirmed ones are dropped");
    }

    #[test]
    fn one_version_remains_if_two_clients_miss_their_acks() {
        let mut store = Store::replaced(-1);
        store.upload("name", "newer");

        assert!(store.purge("C.new"));
        assert!(!store.purge("C.newer"));
    }

    #[test]
    fn the_protection_follows_an_edit_and_a_rename_and_ends_with_a_deletion() {
        let mut store = Store::replaced(-1);

        assert!(store.describe("name", "new", r#""chunks": 1"#));
        assert!(!store.purge("C.new"));
        assert!(store.describe("renamed", "new", r#""chunks": 1"#) && store.purge("M.name"));
        assert!(!store.purge("C.new"));
        assert!(store.delete("renamed", "new"));
        assert!(store.purge("C.new"));
    }

    #[test]
    fn an_empty_previous_version_counts_too() {
        let mut store = Store::new(FeatureLevel(7), -1);
        assert!(store.describe("name", "empty", r#""chunks": 0"#));
        store.upload("name", "new");

        assert!(!store.purge("C.new"));
    }

    #[test]
    fn chunks_that_replaced_no_version_can_be_purged() {
        let mut store = Store::new(FeatureLevel(7), -1);
        store.upload("first", "a");
        assert!(store.describe("first", "a", r#""chunks": 1"#));
        store.upload("again", "b");
        assert!(store.delete("again", "b"));
        store.upload("again", "c");
        let mut earlier = Store::new(FeatureLevel(6), -1);
        earlier.upload("name", "old");
        earlier.upload("name", "new");

        assert!(store.purge("C.a") && store.purge("C.c") && earlier.purge("C.new"));
    }

    #[test]
    fn a_full_store_protects_the_chunks_and_accepts_a_deletion() {
        let bytes = Store::replaced(-1).bench.machine.state().bytes;
        let mut store = Store::new(FeatureLevel(7), i64::try_from(bytes).unwrap());
        store.upload("name", "old");
        store.upload("name", "new");
        assert!(!store.publish("$O.b.C.more", b"", ""));

        assert!(!store.purge("C.new"));
        assert!(!store.describe("name", "new", r#""chunks": 1, "digest": "0123456789, and more""#));
        assert!(store.delete("name", "new"));
        assert!(store.purge("C.new"));
    }
}
