//! Per-key ordering: at most one message of a key is in flight, in stream order.
//!
//! A message is open from when the delivered position reaches it until it is settled. Only the first open
//! message of a key is delivered. The others are deferred ([`AckState::defer`](super::remove::AckState)), so that
//! they do not block other keys. The ledger stores which messages are open but not their keys, which a new
//! leader reads again.
//!
//! Keys are stored as hashes. Colliding keys are serialized together, which is slower but still correct.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use levee_protocol::api::{ConsumerConfig, KeySource};
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::topic::event_key;
use levee_protocol::wire::headers::HeaderBlock;

use crate::threshold::Threshold;

/// Maximum number of deferred messages. At the limit, later messages wait too.
pub(crate) const DEFERRED_MAX: usize = 4096;
/// Number of messages whose keys a new leader reads before it yields.
pub(crate) const KEYS_AT_ONCE: Threshold<usize> = Threshold::new("dispatch.keys", 128, 1);

/// The hash of an ordering key. Messages with the same key are never in flight together.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) struct Key(u64);

/// The open messages of a consumer, by key.
#[derive(Debug)]
pub(crate) struct Keyed {
    source: KeySource,
    /// Whether [`event_key::of`] replaces the source.
    has_event_keys: bool,
    open: HashMap<Key, BTreeSet<Seq>>,
    /// The messages in flight that a returned message of their key precedes. Each stays the first of its key until it is closed.
    overtaken: HashMap<Key, Seq>,
    keys: BTreeMap<Seq, Key>,
    /// Deferred messages that are now the first of their key.
    free: BTreeSet<Seq>,
    /// Messages that were open when this leader took over, and whose keys it has not read.
    unread: BTreeSet<Seq>,
}

impl Keyed {
    pub(crate) fn new(source: KeySource) -> Self {
        let (free, unread) = (BTreeSet::new(), BTreeSet::new());
        Self {
            source,
            has_event_keys: false,
            open: HashMap::new(),
            overtaken: HashMap::new(),
            keys: BTreeMap::new(),
            free,
            unread,
        }
    }

    pub(crate) fn of_consumer(source: KeySource, config: &ConsumerConfig) -> Self {
        Self { has_event_keys: config.metadata.contains_key(event_key::CONSUMER_MARK), ..Self::new(source) }
    }

    /// The key of a message; `None` if it has no key and is exempt from ordering.
    pub(crate) fn key(&self, record: &Record) -> Option<Key> {
        let key = match &self.source {
            _ if self.has_event_keys => event_key::of(&record.subject, &record.header, &record.payload),
            KeySource::Token(number) => {
                record.subject.split(|byte| *byte == b'.').nth(number - 1).map(Cow::Borrowed)
            }
            KeySource::Header(name) => HeaderBlock(&record.header).get(name).map(Cow::Borrowed),
        };
        let mut hasher = DefaultHasher::new();
        key.filter(|key| !key.is_empty())?.hash(&mut hasher);
        Some(Key(hasher.finish()))
    }

    /// Whether a message of this key has to wait.
    pub(crate) fn is_taken(&self, key: Key) -> bool {
        self.open.contains_key(&key)
    }

    /// Registers a message that is delivered or deferred.
    pub(crate) fn open(&mut self, seq: Seq, key: Key) {
        self.open.entry(key).or_default().insert(seq);
        self.keys.insert(seq, key);
    }

    /// Records the delivery of a deferred message.
    pub(crate) fn delivered(&mut self, seq: Seq) {
        self.free.remove(&seq);
    }

    /// Whether an open message may be delivered: it is the first of its key.
    pub(crate) fn is_first(&self, seq: Seq) -> bool {
        self.keys.get(&seq).and_then(|key| self.first(*key)).is_none_or(|first| first == seq)
    }

    fn first(&self, key: Key) -> Option<Seq> {
        self.overtaken.get(&key).or_else(|| self.open.get(&key)?.first()).copied()
    }

    /// The first deferred message that may be delivered now.
    pub(crate) fn next_free(&self) -> Option<Seq> {
        self.free.first().copied()
    }

    /// Removes a message that is settled, dead, exhausted or deleted. `passed` holds the deferred messages.
    pub(crate) fn close(&mut self, seq: Seq, passed: &BTreeSet<Seq>) {
        self.free.remove(&seq);
        self.unread.remove(&seq);
        let Some(key) = self.keys.remove(&seq) else { return };
        debug_assert!(
            self.open.get(&key).is_some_and(|open| open.contains(&seq)),
            "an open message holds its key"
        );
        let Some(open) = self.open.get_mut(&key) else { return };
        open.remove(&seq);
        if open.is_empty() {
            self.open.remove(&key);
        }
        if self.overtaken.get(&key) == Some(&seq) {
            self.overtaken.remove(&key);
        }
        self.free.extend(self.first(key).filter(|next| passed.contains(next)));
    }

    /// Registers open messages of the ledger. All must be reopened before anything is delivered.
    pub(crate) fn take_over(&mut self, open: impl Iterator<Item = Seq>) {
        self.unread.extend(open);
    }

    /// The first message whose key has not been read.
    pub(crate) fn next_unread(&self) -> Option<Seq> {
        self.unread.first().copied()
    }

    /// Registers the key of an open message, if it has one.
    pub(crate) fn reopen(&mut self, seq: Seq, key: Option<Key>, passed: &BTreeSet<Seq>) {
        self.unread.remove(&seq);
        if let Some(key) = key {
            let before = self.first(key);
            self.open(seq, key);
            if let Some(before) = before {
                let (earlier, later) = (before.min(seq), before.max(seq));
                if passed.contains(&earlier) && !passed.contains(&later) {
                    self.overtaken.insert(key, later);
                }
                if !self.is_first(before) {
                    self.free.remove(&before);
                }
            }
        }
        if passed.contains(&seq) && self.is_first(seq) {
            self.free.insert(seq);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.open.clear();
        self.overtaken.clear();
        self.keys.clear();
        self.free.clear();
        self.unread.clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_protocol::time::Timestamp;

    use super::*;

    fn record(subject: &'static str, header: &'static str) -> Record {
        Record {
            seq: Seq(1),
            timestamp: Timestamp::ZERO,
            subject: Bytes::from_static(subject.as_bytes()),
            header: Bytes::from_static(header.as_bytes()),
            payload: Bytes::new(),
        }
    }

    #[test]
    fn a_key_is_a_token_or_a_header() {
        let token = Keyed::new(KeySource::Token(2));
        assert_eq!(token.key(&record("a.x.1", "")), token.key(&record("b.x", "")));
        assert_ne!(token.key(&record("a.x", "")), token.key(&record("a.y", "")));
        assert_eq!(token.key(&record("a", "")), None);

        let header = Keyed::new(KeySource::Header("Id".into()));
        let with = |header: &'static str| record("a", header);
        assert!(header.key(&with("NATS/1.0\r\nId: 7\r\n\r\n")).is_some());
        assert_eq!(
            header.key(&with("NATS/1.0\r\nId: 7\r\n\r\n")),
            header.key(&with("NATS/1.0\r\nX: y\r\nId:7\r\n\r\n"))
        );
        assert_eq!(header.key(&with("NATS/1.0\r\nId: \r\n\r\n")), None);
        assert_eq!(header.key(&with("")), None);
    }

    #[test]
    fn messages_of_a_key_become_free_one_by_one_in_their_order() {
        let mut keyed = Keyed::new(KeySource::Token(1));
        let key = keyed.key(&record("a", "")).unwrap();
        let mut passed = BTreeSet::from([Seq(5), Seq(9)]);
        for seq in [3, 5, 9] {
            keyed.open(Seq(seq), key);
        }
        assert!(keyed.is_taken(key) && keyed.is_first(Seq(3)) && !keyed.is_first(Seq(5)));
        assert_eq!(keyed.next_free(), None);

        keyed.close(Seq(3), &passed);
        assert_eq!(keyed.next_free(), Some(Seq(5)));

        passed.remove(&Seq(5));
        keyed.delivered(Seq(5));
        assert_eq!(keyed.next_free(), None);
        keyed.close(Seq(5), &passed);
        assert_eq!(keyed.next_free(), Some(Seq(9)));
        keyed.close(Seq(9), &passed);
        assert!(!keyed.is_taken(key) && keyed.keys.is_empty() && keyed.next_free().is_none());
    }

    #[test]
    fn a_new_leader_finds_the_deliverable_deferred_messages() {
        let mut keyed = Keyed::new(KeySource::Token(1));
        let (a, b) = (keyed.key(&record("a", "")).unwrap(), keyed.key(&record("b", "")).unwrap());
        let passed = BTreeSet::from([Seq(2), Seq(4), Seq(6)]);
        keyed.take_over([1, 2, 4, 6].into_iter().map(Seq));

        for key in [a, a, b, b] {
            let seq = keyed.next_unread().expect("one for each key");
            keyed.reopen(seq, Some(key), &passed);
        }

        assert_eq!((keyed.next_unread(), &keyed.free), (None, &BTreeSet::from([Seq(4)])));
    }
}
