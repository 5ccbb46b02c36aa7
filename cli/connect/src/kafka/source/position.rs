//! The position of a Kafka source, and the evidence of which history it refers to.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::gap::Gap;
use crate::history::History;

/// A stored position has its evidence as the name of one more topic, unless a release up to 0.2 saved it. No real topic has a
/// colon in its name.
const EVIDENCE_PREFIX: &str = "evidence:";

/// The next offset of each partition of each topic. `None`, or a topic without partitions, is the oldest record, until
/// [`Position::pin`] has replaced it by that record's offset.
pub(super) type Offsets = BTreeMap<String, BTreeMap<i32, Option<i64>>>;

#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "Offsets", into = "Offsets")]
pub(super) struct Position {
    pub(super) offsets: Offsets,
    pub(super) evidence: Evidence,
}

#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Evidence {
    pub(super) history: History,
    pub(super) topic_ids: BTreeMap<String, String>,
    /// A record before the next offset of each partition, normally the last.
    witnesses: BTreeMap<String, BTreeMap<i32, Witness>>,
}

/// A record's offset, timestamp and size. A partition that was truncated and has grown again has another at that offset.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Witness(pub(super) i64, pub(super) i64, pub(super) usize);

/// What a fetched record is to the position.
#[derive(Eq, PartialEq)]
pub(super) enum Fetch {
    New,
    AlreadyRead,
    OtherHistory,
}

impl Position {
    pub(super) fn new(history: History) -> Self {
        Self { evidence: Evidence { history, ..Evidence::default() }, ..Self::default() }
    }

    pub(super) fn next(&self, topic: &str, partition: i32) -> Option<i64> {
        *self.offsets.get(topic)?.get(&partition)?
    }

    pub(super) fn set_next(&mut self, topic: &str, partition: i32, next: Option<i64>) {
        if let Some(partitions) = self.offsets.get_mut(topic) {
            partitions.insert(partition, next);
        }
    }

    /// Gives each partition an offset. "The oldest record" would move on with Kafka's retention, and hide what that deletes.
    pub(super) fn pin(
        &mut self,
        topic: &str,
        partitions: &[i32],
        oldest: impl Fn(i32) -> anyhow::Result<i64>,
    ) -> anyhow::Result<()> {
        let offsets = self.offsets.entry(topic.to_owned()).or_default();
        // A partition that was added since has had no record before offset 0.
        let added = (!offsets.is_empty()).then_some(0);
        for partition in partitions {
            let next = offsets.entry(*partition).or_insert(added);
            if next.is_none() {
                *next = Some(oldest(*partition)?);
            }
        }
        Ok(())
    }

    pub(super) fn witness(&self, topic: &str, partition: i32) -> Option<Witness> {
        self.evidence.witnesses.get(topic)?.get(&partition).copied()
    }

    pub(super) fn classify(&self, topic: &str, partition: i32, record: Witness) -> Fetch {
        if self.next(topic, partition).is_none_or(|next| record.0 >= next) {
            return Fetch::New;
        }
        match self.witness(topic, partition) {
            Some(witness) if record == witness || record.0 > witness.0 => Fetch::AlreadyRead,
            _ => Fetch::OtherHistory,
        }
    }

    /// Moves past a new record.
    pub(super) fn pass(&mut self, topic: &str, partition: i32, record: Witness) {
        self.set_next(topic, partition, Some(record.0 + 1));
        if let Some(partitions) = self.evidence.witnesses.get_mut(topic) {
            partitions.insert(partition, record);
        } else {
            self.evidence.witnesses.insert(topic.to_owned(), BTreeMap::from([(partition, record)]));
        }
    }

    /// Fails if a topic has another id than when it was read.
    pub(super) fn check_topic_ids(&self, ids: &BTreeMap<String, String>) -> Result<(), Gap> {
        let (mut resume, mut changed) = (None, Vec::new());
        for (topic, id) in ids {
            if self.evidence.topic_ids.get(topic).is_some_and(|known| known != id) {
                let resume = resume.get_or_insert_with(|| self.in_another_history());
                resume.offsets.insert(topic.clone(), BTreeMap::new());
                resume.evidence.witnesses.remove(topic);
                resume.evidence.topic_ids.insert(topic.clone(), id.clone());
                changed.push(topic.as_str());
            }
        }
        let Some(resume) = resume else { return Ok(()) };
        let reason = format!(
            "Kafka topic {} was created again, and its unread records, if any, are lost",
            changed.join(", ")
        );
        Err(Gap::new(reason, "read the new topic from its beginning", &resume))
    }

    /// The gap of partitions that no longer have the records that were read, and use their offsets again.
    pub(super) fn truncated(&self, partitions: &[(String, i32)]) -> Gap {
        let mut resume = self.in_another_history();
        let names = resume.restart(partitions);
        let reason = format!(
            "Kafka has lost records of {names} that were read, as after an unclean election, a restore or a deletion of the topic"
        );
        Gap::new(reason, "read from the beginning, and store the records that remain again", &resume)
    }

    /// The gap of partitions whose next record Kafka has deleted.
    pub(super) fn expired(&self, partitions: &[(String, i32)]) -> Gap {
        let mut resume = self.clone();
        let names = resume.restart(partitions);
        Gap::expiry(format!("Kafka no longer has the next record of {names}"), &resume)
    }

    fn in_another_history(&self) -> Self {
        let mut other = self.clone();
        other.evidence.history = History::another();
        other
    }

    /// Moves the partitions to their beginnings, and returns their names.
    fn restart(&mut self, partitions: &[(String, i32)]) -> String {
        let mut names = Vec::new();
        for (topic, partition) in partitions {
            self.set_next(topic, *partition, None);
            if let Some(witnesses) = self.evidence.witnesses.get_mut(topic) {
                witnesses.remove(partition);
            }
            names.push(format!("{topic}:{partition}"));
        }
        names.join(", ")
    }
}

impl From<Position> for Offsets {
    fn from(Position { mut offsets, evidence }: Position) -> Self {
        offsets.insert(format!("{EVIDENCE_PREFIX}{}", json!(evidence)), BTreeMap::new());
        offsets
    }
}

impl TryFrom<Offsets> for Position {
    type Error = serde_json::Error;

    fn try_from(mut offsets: Offsets) -> Result<Self, Self::Error> {
        let evidence = offsets.keys().find_map(|name| name.strip_prefix(EVIDENCE_PREFIX));
        let evidence = evidence.map(serde_json::from_str).transpose()?.unwrap_or_default();
        offsets.retain(|name, _| !name.starts_with(EVIDENCE_PREFIX));
        Ok(Self { offsets, evidence })
    }
}
