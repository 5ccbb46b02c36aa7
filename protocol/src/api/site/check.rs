//! Whether a change of role would work now, and what stands in its way.

use serde::{Deserialize, Serialize};

use super::stop_reason::StopReason;
use crate::api::StreamConfig;

/// Streams in one [`CheckRequest`].
pub const CHECK_STREAMS_MAX: usize = 2048;
/// Entries in each list of a [`ConsumerSurvey`].
pub const SURVEY_ITEMS_MAX: usize = 1000;

/// Asks what would happen if these streams changed their roles together. It changes nothing.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct CheckRequest {
    /// The other site.
    pub from: String,
    /// Standbys of that site, or streams that it has fenced, that are to accept writes. Of two that exclude each other, the
    /// later one is reported. For a stream that accepts writes already, the consumers that are still parked are reported.
    pub promote: Vec<String>,
    /// The configurations of that site's streams that are to get standbys here, which are then promoted too.
    pub protect: Vec<StreamConfig>,
    /// Replicas of those standbys, as in a [`ProtectRule`](super::ProtectRule).
    pub replicas: i32,
    /// Streams that are to become standbys of that site.
    pub rejoin: Vec<String>,
    /// The change is a switchover. After an unplanned promotion, a rejoin may have to set a stream aside.
    pub planned: bool,
}

/// The result of a check.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Checked {
    /// Empty if everything would work.
    pub conflicts: Vec<Conflict>,
}

/// Something that would go wrong, or be different, after a change of role.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Conflict {
    /// The stream.
    pub stream: String,
    /// The consumer, if it concerns one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// What kind of conflict it is.
    pub kind: ConflictKind,
    /// The change works, with the difference that `reason` describes.
    pub is_warning: bool,
    /// For the operator.
    pub reason: String,
}

/// The kinds of conflicts, as far as the commands treat them differently.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictKind {
    /// This site would refuse the promotion.
    Promotion,
    /// This site would refuse the rejoin.
    Rejoin,
    /// The stream has no leader, or the standby has never reached its origin.
    NotReady,
    /// A rejoined standby has only a part of its messages so far.
    Seeding,
    /// See [`OriginLoss`].
    OriginLost,
    /// A consumer of the origin would not continue as it is.
    Consumer,
    /// A consumer that a client has made on the standby would be replaced.
    LocalConsumer,
    /// A stream that it feeds or is fed by would not move with it. The commands find these.
    Split,
    /// This site lacks something that the configuration asks for, or would not accept it from a client.
    Configuration,
    /// A kind of a later release.
    #[default]
    #[serde(other)]
    Other,
}

impl Conflict {
    /// A conflict of a whole stream that is more than a warning.
    #[must_use]
    pub fn new(stream: &str, kind: ConflictKind, reason: impl Into<String>) -> Self {
        Self { stream: stream.to_owned(), kind, reason: reason.into(), ..Self::default() }
    }

    /// The same conflict as a warning.
    #[must_use]
    pub fn warning(self) -> Self {
        Self { is_warning: true, ..self }
    }
}

/// The consumers that a promotion brings along.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ConsumerSurvey {
    /// The names of the first ones.
    pub names: Vec<String>,
    /// The subjects of their dead letters. Just `>` if there are too many.
    pub dead_letters: Vec<String>,
    /// Their first conflicts, warnings last.
    pub conflicts: Vec<Conflict>,
}

/// How the stream that a standby has copied came to an end while its site was up.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum OriginLoss {
    /// The origin's site has no stream of that name.
    Deleted,
    /// It has another stream of that name.
    Recreated,
}

impl OriginLoss {
    /// What the description of the error with which an origin's site refused a standby says.
    #[must_use]
    pub fn of_refusal(description: &str) -> Option<Self> {
        match StopReason::parse(description)? {
            StopReason::OriginLost(loss) => Some(loss),
            StopReason::Rival | StopReason::Diverged => None,
        }
    }

    /// The value of [`ORIGIN_LOSS_KEY`](super::ORIGIN_LOSS_KEY).
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Recreated => "recreated",
        }
    }

    /// For the operator. `site` is that of the origin.
    #[must_use]
    pub fn describe(self, site: &str) -> String {
        match self {
            Self::Deleted => format!("its origin was deleted in {site}"),
            Self::Recreated => format!("its origin was deleted and created again in {site}"),
        }
    }
}
