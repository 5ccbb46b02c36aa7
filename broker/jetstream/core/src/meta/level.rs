//! The cluster's feature level. It only rises, and every stream's assignment carries it to the stream's own
//! log.

use levee_protocol::api::ApiError;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::GroupId;

use super::{MetaMachine, MetaReply};
use crate::old_rules;

impl MetaMachine {
    /// The cluster's feature level.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// Whether no node or stream was ever recorded: the cluster has just been bootstrapped.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.nodes.is_empty() && self.removed.is_empty() && self.next_group == GroupId::FIRST_STREAM
    }

    /// Whether the level is too low to serve at. The meta leader raises it before it does anything else.
    #[must_use]
    pub fn is_level_pending(&self) -> bool {
        self.level < FeatureLevel::FLOOR
    }

    /// Rejects `feature` until the cluster is at the level that it needs, with an error that explains how to
    /// get there.
    pub fn require_level(&self, feature: &str, needed: FeatureLevel) -> Result<(), ApiError> {
        if self.level >= needed {
            Ok(())
        } else if self.is_level_pending() {
            Err(ApiError::not_available())
        } else {
            Err(ApiError::feature_level_too_low(feature, needed, self.level))
        }
    }

    pub(super) fn raise_level(&mut self, level: FeatureLevel) -> MetaReply {
        if level > self.level {
            self.level = level;
            self.dirty_counters = true;
            let streams: Vec<StreamAssignment> = self.all_streams().cloned().collect();
            for mut stream in streams {
                old_rules::migrate_assignment(self, &mut stream, level);
                self.replace_stream(StreamAssignment { level, ..stream });
            }
        }
        MetaReply::LevelRaised
    }
}
