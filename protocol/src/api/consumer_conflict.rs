//! What a promotion does to a consumer that it can not keep as it is.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A consumer that a promotion changes, replaces or can not restore.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ConsumerConflict {
    /// The consumer's name.
    pub consumer: String,
    /// What happens to it.
    pub effect: ConflictEffect,
    /// Why, and what the operator can do.
    pub reason: String,
}

/// The effect of a promotion on a consumer.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictEffect {
    /// The consumer continues from its position, with the difference that the reason names.
    Adapted,
    /// It is a consumer of the standby itself, and gives way to the origin's.
    Replaced,
    /// It can not be restored. Also stands for effects of later releases.
    #[serde(other)]
    Blocked,
}

impl ConsumerConflict {
    /// Whether the consumer does not continue after the promotion.
    #[must_use]
    pub fn blocks(&self) -> bool {
        self.effect != ConflictEffect::Adapted
    }
}

impl fmt::Display for ConsumerConflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "consumer '{}': {}", self.consumer, self.reason)
    }
}
