//! The consumers that a promotion brings along, as the site commands see them.

use std::collections::BTreeSet;

use levee_protocol::api::ConsumerConfig;
use levee_protocol::api::site::{ConsumerSurvey, SURVEY_ITEMS_MAX};
use levee_protocol::ids::ConsumerName;
use serde::Deserialize;

use crate::stream::StreamMachine;

/// A parked consumer without its state, which may be large.
#[derive(Deserialize)]
struct Parked {
    config: ConsumerConfig,
}

impl StreamMachine {
    /// Reads the configuration of every consumer that a promotion brings along.
    #[must_use]
    pub fn survey_consumers(&self) -> ConsumerSurvey {
        let names = self.replicated_consumers().take(SURVEY_ITEMS_MAX).map(ToString::to_string).collect();
        let subjects: BTreeSet<String> =
            self.replicated_consumers().filter_map(|name| self.dead_letter_subject(name)).collect();
        let dead_letters = if subjects.len() > SURVEY_ITEMS_MAX {
            vec![">".to_owned()]
        } else {
            subjects.into_iter().collect()
        };
        ConsumerSurvey { names, dead_letters, conflicts: Vec::new() }
    }

    fn dead_letter_subject(&self, name: &ConsumerName) -> Option<String> {
        let extensions = match self.site.parked.get(name) {
            Some(parked) => serde_json::from_slice::<Parked>(&parked.document).ok()?.config.extensions(),
            None => self.consumers.get(name)?.config().extensions(),
        };
        extensions.ok()?.dead_letter
    }
}
