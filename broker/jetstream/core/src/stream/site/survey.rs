//! The consumers that a promotion brings along, as the site commands see them.

use std::collections::BTreeSet;

use levee_protocol::api::site::{
    Conflict, ConflictKind, ConsumerSurvey, Role, SURVEY_ITEMS_MAX, promoted_config,
};
use levee_protocol::api::{ConflictEffect, ConsumerConfig, ConsumerConflict};
use levee_protocol::ids::ConsumerName;
use serde::Deserialize;

use super::Site;

const ADOPTED: &str = "it was created on the standby and would move with the stream from then on, so a switchover back takes it \
    away from this site; to keep it here, create it on a mirror of the stream instead";

/// A parked consumer without its state, which may be large.
#[derive(Deserialize)]
struct Parked {
    config: ConsumerConfig,
}

impl Site<'_> {
    /// Reads the configuration of every consumer that a promotion brings along. `replicas_max`, if positive, limits
    /// the replicas of the promoted stream.
    #[must_use]
    pub fn survey_consumers(self, replicas_max: i32) -> ConsumerSurvey {
        let names = self.replicated_consumers().take(SURVEY_ITEMS_MAX).map(ToString::to_string).collect();
        let subjects: BTreeSet<String> =
            self.replicated_consumers().filter_map(|name| self.dead_letter_subject(name)).collect();
        let dead_letters = if subjects.len() > SURVEY_ITEMS_MAX {
            vec![">".to_owned()]
        } else {
            subjects.into_iter().collect()
        };
        ConsumerSurvey { names, dead_letters, conflicts: self.first_conflicts(replicas_max) }
    }

    fn first_conflicts(self, replicas_max: i32) -> Vec<Conflict> {
        let Some((own, origin)) = self.config().zip(self.origin_config()) else { return Vec::new() };
        let mut promoted = promoted_config(own, origin, None);
        if replicas_max > 0 {
            promoted.num_replicas = promoted.num_replicas.min(replicas_max);
        }
        let mut conflicts = self.consumer_conflicts(&promoted);
        conflicts.sort_by_key(|conflict| !conflict.blocks());
        let reported = |conflict: ConsumerConflict| Conflict {
            stream: own.name.clone(),
            kind: if conflict.effect == ConflictEffect::Replaced {
                ConflictKind::LocalConsumer
            } else {
                ConflictKind::Consumer
            },
            is_warning: !conflict.blocks(),
            consumer: conflict.consumer,
            reason: conflict.reason,
        };
        let adopted = self.consumers.iter().filter(|(name, ledger)| {
            self.role() == Role::Standby && ledger.config().is_durable() && !self.is_replaced(name, &promoted)
        });
        let adopted = adopted.map(|(name, _)| Conflict {
            consumer: name.to_string(),
            ..Conflict::new(&own.name, ConflictKind::LocalConsumer, ADOPTED).warning()
        });
        conflicts.into_iter().map(reported).chain(adopted).take(SURVEY_ITEMS_MAX).collect()
    }

    fn dead_letter_subject(self, name: &ConsumerName) -> Option<String> {
        let extensions = match self.state.parked.get(name) {
            Some(parked) => serde_json::from_slice::<Parked>(&parked.document).ok()?.config.extensions(),
            None => self.consumers.get(name)?.config().extensions(),
        };
        extensions.ok()?.dead_letter
    }
}
