//! A consumer as it travels to another site: the archive format, and what that format can not hold.
//!
//! Releases before feature level 3 read the same document as an [`ArchivedConsumer`].

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::ConsumerConfig;
use levee_protocol::archive::consumer::{ArchivedConsumer, ConsumerState};
use levee_protocol::command::progress::{DeadMessage, DeathCause};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::consumer::dead_letter;
use crate::consumer::ledger::Ledger;
use crate::consumer::settle::InheritedIds;
use crate::old_rules::Rules;

/// The document of one consumer. Field names are persisted.
#[derive(Deserialize, Serialize)]
struct Document {
    config: ConsumerConfig,
    state: ConsumerState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    levee: Option<Identity>,
}

/// What makes a restored consumer the same consumer, and not a new one at the same position.
#[derive(Deserialize, Serialize)]
pub(crate) struct Identity {
    created: i64,
    /// The incarnation in the ids of its dead letters.
    incarnation: u64,
    /// See [`InheritedIds::through`]. Absent before the first promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    through: Option<Seq>,
    /// Dead letters that wait to be stored: the number of the cause, and the detail.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    dead: BTreeMap<u64, (u32, String)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    settled_early: BTreeSet<Seq>,
    /// The open messages that were returned, with their marks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    returned: BTreeMap<u64, u64>,
}

/// The document for a consumer.
pub(crate) fn encode(
    ArchivedConsumer { config, state }: ArchivedConsumer,
    identity: Option<Identity>,
) -> Vec<u8> {
    serde_json::to_vec(&Document { config, state, levee: identity }).expect("a consumer is plain JSON")
}

/// Reads what [`encode`] or an earlier release has written.
pub(crate) fn decode(document: &[u8]) -> Result<(ArchivedConsumer, Option<Identity>), serde_json::Error> {
    let Document { config, state, levee } = serde_json::from_slice(document)?;
    Ok((ArchivedConsumer { config, state }, levee))
}

impl Identity {
    pub(crate) fn of(ledger: &Ledger) -> Self {
        let marks = &ledger.ack_state;
        let dead =
            marks.dead.iter().map(|(seq, death)| (seq.0, (death.cause.number(), death.detail.clone())));
        Self {
            created: ledger.created.0,
            incarnation: marks.inherited_ids.map_or(ledger.incarnation, |ids| ids.incarnation),
            through: marks.inherited_ids.map(|ids| ids.through),
            dead: dead.collect(),
            settled_early: marks.settled_early.clone(),
            returned: marks.returned.iter().map(|(seq, mark)| (seq.0, *mark)).collect(),
        }
    }

    /// Gives the identity to a consumer that was restored in a stream that ends at `last`.
    pub(crate) fn restore(self, ledger: &mut Ledger, last: Seq, level: FeatureLevel) {
        ledger.created = Timestamp(self.created);
        let marks = &mut ledger.ack_state;
        let through = self.through.map_or(last, |through| through.min(last));
        marks.inherited_ids = Some(InheritedIds { incarnation: self.incarnation, through });
        let undelivered = marks.delivered.stream.next()..=last;
        marks.settled_early =
            self.settled_early.into_iter().filter(|seq| undelivered.contains(seq)).collect();
        for (seq, mark) in self.returned.into_iter().filter(|(_, mark)| *mark > 0 && level.has_returns()) {
            let seq = Seq(seq);
            // The archive format lists an undelivered message as pending without a time.
            if marks.unacked.get(&seq).is_some_and(|unacked| unacked.at.0 == 0 && unacked.attempt == 1) {
                marks.unacked.remove(&seq);
                marks.deferred.insert(seq);
            }
            if marks.unacked.contains_key(&seq) || marks.deferred.contains(seq) {
                marks.returned.insert(seq, mark);
                marks.last_return = marks.last_return.max(mark);
            }
        }
        let keeps_dead = level.keeps_dead_without_a_subject()
            || ledger.config.extensions().is_ok_and(|extensions| extensions.dead_letter.is_some());
        for (seq, (cause, detail)) in self.dead.into_iter().filter(|_| keeps_dead) {
            // A cause of a later release is no reason to deliver the message again.
            let cause = DeathCause::from_number(cause).unwrap_or(DeathCause::Terminated);
            marks.mark_dead(&DeadMessage {
                seq: Seq(seq),
                cause,
                detail: dead_letter::detail(detail.as_bytes()),
            });
        }
    }
}
