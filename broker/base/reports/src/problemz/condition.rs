//! The three words with which `levee status` and the console describe a stream.

use serde::{Serialize, Serializer};

use super::{Kind, Problem, kinds};

/// The kinds that keep clients from using the stream that they name.
const OUTAGES: [Kind; 5] = [
    kinds::STREAM_UNAVAILABLE,
    kinds::PARTITION_MISSING,
    kinds::RESTORE_UNFINISHED,
    kinds::STREAM_FENCED,
    kinds::CLUSTER_BLOCK_MISSING,
];

/// How a stream is doing. The worse of two is the greater.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Condition {
    /// It serves its clients, with all its replicas.
    #[default]
    Working,
    /// It serves its clients, but has an error or has lost redundancy.
    AtRisk,
    /// Clients cannot use it.
    Down,
}

impl Condition {
    /// The condition of a stream with these problems.
    pub fn of<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Self {
        let of_one = |problem: &Problem| {
            if OUTAGES.iter().any(|kind| problem.is(*kind)) {
                Self::Down
            } else if problem.is_unhealthy() {
                Self::AtRisk
            } else {
                Self::Working
            }
        };
        problems.into_iter().map(of_one).max().unwrap_or_default()
    }

    /// The word for people and for JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Working => "working",
            Self::AtRisk => "at risk",
            Self::Down => "down",
        }
    }
}

impl Serialize for Condition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// The number of streams in each condition.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Conditions {
    pub working: u64,
    pub at_risk: u64,
    pub down: u64,
}

impl FromIterator<Condition> for Conditions {
    fn from_iter<T: IntoIterator<Item = Condition>>(conditions: T) -> Self {
        let mut counts = Self::default();
        for condition in conditions {
            match condition {
                Condition::Working => counts.working += 1,
                Condition::AtRisk => counts.at_risk += 1,
                Condition::Down => counts.down += 1,
            }
        }
        counts
    }
}
