//! Keeps the client of an object store from purging the chunks of the version that it has just stored. Feature level 7.
//!
//! A client that gets the ack of its description purges the chunks of the previous version. One that misses the ack purges its own,
//! at any later time. If its description was stored nevertheless, no version would be left. So the new chunks are protected for as
//! long as the previous ones exist.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::{ApiError, PurgeRequest};
use levee_protocol::command::Undecodable;
use levee_protocol::record::RecordRef;
use prost::Message;

use crate::rows::{RowKind, StateRow};
use crate::stream::StreamMachine;
use crate::stream::messages::Messages;
use crate::stream::publish::objects::{Description, ObjectChunks};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;

/// Begins the key of a row, which continues with the subject of the new chunks. The rows are of the kind `State`.
/// Both are persisted.
pub(crate) const KEY_PREFIX: &[u8] = b"replacement";

/// A version that has replaced another. Fields are pinned: never renumber, add at the end.
#[derive(Clone, PartialEq, Message)]
struct Replacement {
    /// The subject of its description.
    #[prost(bytes = "vec", tag = "1")]
    subject: Vec<u8>,
    /// The sequence of its description.
    #[prost(uint64, tag = "2")]
    seq: u64,
    /// The subject of the previous chunks. `None` if their removal would not show that the client has its ack.
    #[prost(bytes = "vec", optional, tag = "3")]
    previous: Option<Vec<u8>>,
}

impl Replacement {
    /// Whether the store lists this version, and its client may have missed the ack.
    fn is_unconfirmed(&self, messages: &Messages) -> bool {
        messages.is_present(self.seq, &self.subject)
            && self.previous.as_ref().is_none_or(|chunks| messages.present_subject(chunks).is_some())
    }
}

/// The unconfirmed replacements, and some that have been confirmed since, by the subject of their chunks.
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

    fn prune(&mut self, messages: &Messages) {
        if self.len() as u64 >= 2 * self.kept {
            let confirmed = self.by_chunks.extract_if(.., |_, entry| !entry.is_unconfirmed(messages));
            self.dirty.extend(confirmed.map(|(chunks, _)| chunks));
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
        self.replacements.prune(&self.messages);
        self.replacements.dirty.insert(chunks.subject.clone());
        self.replacements.by_chunks.insert(chunks.subject, replacement);
        Ok(())
    }

    /// Refuses the purge that a client sends after a missed ack, if its upload has replaced a version.
    pub(in crate::stream) fn check_object_purge(&self, request: &PurgeRequest) -> Result<(), ApiError> {
        let is_whole = request.seq == 0 && request.keep == 0;
        if is_whole && self.replacements.unconfirmed(request.filter.as_bytes(), &self.messages).is_some() {
            return Err(ApiError::stream_purge_failed(
                "these are the chunks of an object that has replaced its previous version: to remove it, delete the object",
            ));
        }
        Ok(())
    }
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
            let mut store = Self::new(FeatureLevel::V7, max_bytes);
            store.upload("name", "old");
            store.upload("name", "new");
            store
        }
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
        let mut store = Store::new(FeatureLevel::V7, -1);
        assert!(store.describe("name", "empty", r#""chunks": 0"#));
        store.upload("name", "new");

        assert!(!store.purge("C.new"));
    }

    #[test]
    fn chunks_that_replaced_no_version_can_be_purged() {
        let mut store = Store::new(FeatureLevel::V7, -1);
        store.upload("first", "a");
        assert!(store.describe("first", "a", r#""chunks": 1"#));
        store.upload("again", "b");
        assert!(store.delete("again", "b"));
        store.upload("again", "c");
        let mut earlier = Store::new(FeatureLevel::V6, -1);
        earlier.upload("name", "old");
        earlier.upload("name", "new");

        assert!(store.purge("C.a") && store.purge("C.c") && earlier.purge("C.new"));
    }

    #[test]
    fn a_full_store_protects_the_chunks_and_accepts_a_deletion() {
        let bytes = Store::replaced(-1).bench.machine.state().bytes;
        let mut store = Store::new(FeatureLevel::V7, i64::try_from(bytes).unwrap());
        store.upload("name", "old");
        store.upload("name", "new");
        assert!(!store.publish("$O.b.C.more", b"", ""));

        assert!(!store.purge("C.new"));
        assert!(!store.describe("name", "new", r#""chunks": 1, "digest": "0123456789, and more""#));
        assert!(store.delete("name", "new"));
        assert!(store.purge("C.new"));
    }
}
