//! Brings the running watchers of a replaced key-value bucket to its restored values.
//!
//! A watcher resumes after the last revision that it has seen, which is in the gap. So each key that differs from the old bucket is
//! written again behind the gap: with its restored value, or as deleted if it has none. That must not cost a restored value, so nothing
//! is written if it does not all fit within the bucket's limits.

use std::collections::{BTreeMap, VecDeque};

use levee_protocol::api::StreamConfig;
use levee_protocol::api::backup::{Base, BaseRange};
use levee_protocol::feed::{Changes, Removals, Runs};
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, is_delete_marker};

use super::Run;
use super::import::Import;
use super::plan::Step;
use super::saved::{Saved, is_expired};
use crate::cluster::Api;
use crate::cut::{Beginning, Cut, for_each_message};
use crate::key::random;
use crate::repository::records;
use crate::{Error, Repository};

/// The header of a deleted key, as clients write it.
const DELETED: &[u8] = b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n";
/// The second round takes what was written during the first, which may be long.
const ROUNDS: usize = 2;

/// The keys of both buckets, by subject.
struct Keys {
    all: BTreeMap<Box<[u8]>, Key>,
    /// The latest time of any message in them. The new messages get it, because this machine's clock may be wrong.
    newest: i64,
}

#[derive(Default)]
struct Key {
    /// The sequences and sizes of its messages in the restored bucket.
    revisions: VecDeque<(u64, u64)>,
    /// The size of its last restored message.
    value_bytes: u64,
    /// The sequence and the time of its restored value. `None` if it is absent, deleted or expired.
    value: Option<(u64, Timestamp)>,
    /// Whether the old bucket has something else.
    differs: bool,
}

impl Run<'_> {
    /// Updates the staged replacement of a bucket, as late as possible before it takes the old one's place. Returns the reason if
    /// that is not possible.
    pub(super) async fn update_watchers(&self, api: &Api, step: &Step) -> Result<Option<String>, Error> {
        let (saved, repository) = (&step.saved, self.repository);
        let (mut keys, mut base) = (Keys::restored(saved, repository).await?, None);
        let mut import = Import::new(self, api, saved, &step.standby);
        // Learns where the standby ends.
        import.change(Changes::default()).await?;
        for _ in 0..ROUNDS {
            let mut retries = api.retries();
            base = loop {
                let reader = repository.key.name_of("watchers", b"");
                let Err(error) = keys.compare(api, &saved.config.name, reader, &mut base).await else {
                    break base;
                };
                match retries.pause(error).await {
                    Err(error) if error.ends_command() => return Err(error),
                    Err(error) => return Ok(Some(format!("the old bucket could not be read: {error}"))),
                    Ok(()) => {}
                }
            };
            if !keys.fit(&saved.config) {
                return Ok(Some("its limits leave no room to tell them of the changed keys".to_owned()));
            }
            keys.write(saved, repository, &mut import).await?;
        }
        Ok(None)
    }
}

impl Keys {
    async fn restored(saved: &Saved, repository: &Repository) -> Result<Self, Error> {
        let (mut keys, now) = (Self { all: BTreeMap::new(), newest: 0 }, Timestamp(crate::now()));
        for piece in &saved.pieces {
            let (batches, live) = piece.read(repository).await?;
            for (seq, record) in records(&batches, &live) {
                let key = keys.of(record);
                let bytes = record.stored_bytes(saved.config.storage);
                key.revisions.push_back((seq, bytes));
                key.value_bytes = bytes;
                key.value = (!is_deletion(record)
                    && !is_expired(&saved.config, record, record.timestamp, now))
                .then_some((seq, record.timestamp));
                key.differs = key.value.is_some();
            }
        }
        Ok(keys)
    }

    fn of(&mut self, record: RecordRef<'_>) -> &mut Key {
        self.newest = self.newest.max(record.timestamp.0);
        self.all.entry(record.subject.into()).or_default()
    }

    /// Reads the messages of the old bucket that follow `base`, and advances that.
    async fn compare(
        &mut self,
        api: &Api,
        stream: &str,
        reader: String,
        base: &mut Option<Base>,
    ) -> Result<(), Error> {
        let (mut cut, Beginning { head, mut page, .. }) =
            Cut::begin(api, stream, reader, u64::from_le_bytes(random()), base.clone()).await?;
        let (mut last, mut newest) = (0, 0);
        loop {
            if let Some(messages) = &page.messages {
                for_each_message(messages, |seq, record| {
                    (last, newest) = (seq, record.timestamp.0);
                    if head.sweeps.iter().any(|sweep| sweep.has_taken(seq, record.subject)) {
                        return;
                    }
                    let key = self.of(record);
                    key.differs = key
                        .value
                        .map_or_else(|| !is_deletion(record), |value| value != (seq, record.timestamp));
                })?;
            }
            if page.is_last {
                break;
            }
            page = cut.next_page().await?;
        }
        let ranges = Vec::from_iter((last > 0).then_some(BaseRange { last, messages: head.messages }));
        *base = Some(Base { lineage: head.lineage, through: head.last_seq, newest, ranges });
        Ok(())
    }

    /// Whether the bucket stays within `max_msgs` and `max_bytes` if the keys that differ are written.
    fn fit(&self, config: &StreamConfig) -> bool {
        let (mut messages, mut bytes, limit) = (0, 0, history_limit(config));
        for (subject, key) in &self.all {
            let update = key.differs.then(|| match key.value {
                Some(_) => key.value_bytes,
                None => deletion(subject, Timestamp(0)).stored_bytes(config.storage),
            });
            for size in key.revisions.iter().map(|(_, size)| *size).chain(update).rev().take(limit) {
                (messages, bytes) = (messages + 1, bytes + size);
            }
        }
        let is_within = |size: u64, max: i64| max <= 0 || size <= max.unsigned_abs();
        is_within(messages, config.max_msgs) && is_within(bytes, config.max_bytes)
    }

    /// Writes the keys that differ, and removes the revisions beyond their limit, so that the promotion has none left to remove.
    async fn write(
        &mut self,
        saved: &Saved,
        repository: &Repository,
        import: &mut Import<'_>,
    ) -> Result<(), Error> {
        let (timestamp, mut values) = (Timestamp(self.newest), BTreeMap::new());
        let (limit, mut evicted) = (history_limit(&saved.config), Vec::new());
        let mut add = |key: &mut Key, seq, record: RecordRef<'_>| {
            key.revisions.push_back((seq, record.stored_bytes(saved.config.storage)));
            if key.revisions.len() > limit {
                evicted.extend(key.revisions.pop_front().map(|(seq, _)| (seq, seq)));
            }
        };
        for (subject, key) in self.all.iter_mut().filter(|(_, key)| key.differs) {
            key.differs = false;
            if let Some((seq, _)) = key.value {
                values.insert(seq, key);
            } else {
                let record = deletion(subject, timestamp);
                add(key, import.append(record).await?, record);
            }
        }
        for piece in &saved.pieces {
            if values.range(piece.segment.first..=piece.segment.last).next().is_none() {
                continue;
            }
            let (batches, live) = piece.read(repository).await?;
            for (seq, record) in records(&batches, &live) {
                if let Some(key) = values.remove(&seq) {
                    add(key, import.append(RecordRef { timestamp, ..record }).await?, record);
                }
            }
        }
        import.flush_appended().await?;
        for runs in evicted.chunks(super::import::UPDATE_ITEMS_MAX) {
            let removals = Some(Removals { below: 0, runs: runs.iter().copied().collect::<Runs>() });
            import.change(Changes { removals, ..Changes::default() }).await?;
        }
        Ok(())
    }
}

fn history_limit(config: &StreamConfig) -> usize {
    usize::try_from(config.max_msgs_per_subject).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

const fn deletion(subject: &[u8], timestamp: Timestamp) -> RecordRef<'_> {
    RecordRef { timestamp, subject, header: DELETED, payload: b"" }
}

pub(super) fn is_deletion(record: RecordRef<'_>) -> bool {
    is_delete_marker(record.header) || HeaderBlock(record.header).get_str("KV-Operation") == Some("DEL")
}
