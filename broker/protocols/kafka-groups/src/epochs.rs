//! Notices that a topic has begun a new history, after a promotion, a restore or a recovery, or that one of its partitions was
//! created again.
//!
//! Its offsets may then belong to other records. Several clients keep no leader epoch with their position, and would skip those
//! records. So the members that read the topic are removed: they join again, and continue at the committed offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use prost::Message;
use uuid::Uuid;

use crate::records::{Epoch, EpochsRecord, epochs_subject};
use crate::{Topics, Write};

/// The histories in which the current members have obtained their positions.
#[derive(Default)]
pub(crate) struct Epochs {
    /// By topic and partition. A partition without an entry is in its first history.
    topics: BTreeMap<String, Vec<Epoch>>,
    /// When each partition was created, by topic id. This is not stored, because it would take a record for every topic.
    born: BTreeMap<(Uuid, i32), i64>,
    /// The revision of the topics at the last comparison.
    revision: Option<u64>,
    /// Topics whose stored epochs are out of date.
    dirty: BTreeSet<String>,
}

impl Epochs {
    pub(crate) fn restore(&mut self, record: EpochsRecord) {
        self.topics.insert(record.topic, record.epochs);
    }

    /// The last history of a partition that any coordinator has seen.
    pub(crate) fn last_seen(&self, topic: &str, partition: i32) -> Epoch {
        let epoch = self.topics.get(topic).and_then(|epochs| epochs.get(usize::try_from(partition).ok()?));
        epoch.copied().unwrap_or_default()
    }

    /// Takes over the current epochs, and returns the topics that have a new one.
    pub(crate) fn update(&mut self, topics: &dyn Topics) -> BTreeSet<String> {
        if self.revision.replace(topics.revision()) == Some(topics.revision()) {
            return BTreeSet::new();
        }
        let mut earlier = take(&mut self.topics);
        let mut changed = BTreeSet::new();
        for name in topics.names() {
            let before = earlier.remove(&name).unwrap_or_default();
            let epochs = current(topics, &name, &before);
            if epochs != before {
                changed.insert(name.clone());
            }
            if !epochs.is_empty() {
                self.topics.insert(name, epochs);
            }
        }
        // What remains of `earlier` belongs to deleted topics.
        self.dirty.extend(earlier.into_keys().chain(changed.iter().cloned()));
        changed.extend(self.recreated(topics));
        changed
    }

    /// The topics that have kept their id, although a partition is another stream now.
    fn recreated(&mut self, topics: &dyn Topics) -> BTreeSet<String> {
        let (earlier, mut recreated) = (take(&mut self.born), BTreeSet::new());
        for name in topics.names() {
            let Some(topic) = topics.get(&name) else { continue };
            for partition in 0..topic.partitions {
                let before = earlier.get(&(topic.id, partition)).copied();
                let born = topics.log(&name, partition).map(|log| log.lineage.born).or(before);
                if before.is_some() && born != before {
                    recreated.insert(name.clone());
                }
                self.born.extend(born.map(|born| ((topic.id, partition), born)));
            }
        }
        recreated
    }

    pub(crate) fn take_writes(&mut self) -> impl Iterator<Item = Write> {
        take(&mut self.dirty).into_iter().map(|topic| {
            let subject = epochs_subject(&topic);
            let record = self.topics.get(&topic).cloned().map(|epochs| EpochsRecord { topic, epochs });
            Write { subject, value: record.map(|record| record.encode_to_vec().into()) }
        })
    }
}

/// A topic's epochs without the first epochs at the end. A partition whose epoch is unknown keeps the one from `before`.
fn current(topics: &dyn Topics, name: &str, before: &[Epoch]) -> Vec<Epoch> {
    let Some(topic) = topics.get(name) else { return before.to_vec() };
    let before = before.iter().copied().chain(std::iter::repeat(Epoch::default()));
    let mut epochs: Vec<_> = (0..topic.partitions)
        .zip(before)
        .map(|(partition, before)| topics.epoch(name, partition, i32::MAX).unwrap_or(before))
        .collect();
    epochs.truncate(epochs.iter().rposition(|epoch| epoch.number != 0).map_or(0, |last| last + 1));
    epochs
}
