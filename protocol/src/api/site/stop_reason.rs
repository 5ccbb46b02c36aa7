//! Why replication between two streams has stopped.
//!
//! Releases have only the text of an error in common: every refusal has the same code, and a status has no code at all. Stored state
//! depends on the reason, so the phrases below are a wire format. Errors are written with them, and are parsed only here.

use super::OriginLoss;

/// The whole error of a site that has no such stream.
const DELETED: &str = "stream not found";
/// Part of the error of a site that has another stream of that name.
pub const RECREATED: &str = "deleted and created again";
/// Begins the error for a stream that accepts writes instead of following.
pub(super) const RIVAL: &str = "both sites accept writes";
/// Part of every error that lasts until a rejoin.
pub const REJOIN: &str = "levee site rejoin";

/// A reason that no retry removes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StopReason {
    /// The stream that the standby has copied no longer exists.
    OriginLost(OriginLoss),
    /// Both streams accept writes.
    Rival,
    /// The origin cannot continue the standby's history.
    Diverged,
}

impl StopReason {
    /// Reads the description of an origin's refusal, or the error of a [`Lag`](super::Lag).
    #[must_use]
    pub(crate) fn parse(error: &str) -> Option<Self> {
        if error == DELETED {
            Some(Self::OriginLost(OriginLoss::Deleted))
        } else if error.starts_with(RIVAL) {
            Some(Self::Rival)
        } else if error.contains(RECREATED) {
            Some(Self::OriginLost(OriginLoss::Recreated))
        } else {
            error.contains(REJOIN).then_some(Self::Diverged)
        }
    }

    /// Whether a rejoin is the remedy.
    #[must_use]
    pub(crate) const fn needs_rejoin(self) -> bool {
        match self {
            Self::OriginLost(OriginLoss::Recreated) | Self::Rival | Self::Diverged => true,
            Self::OriginLost(OriginLoss::Deleted) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ApiError;
    use crate::api::site::Lag;

    #[test]
    fn the_texts_of_releases_are_pinned() {
        let rival = "both sites accept writes; to keep the stream of west, run `levee site rejoin --from west` in east, or else the \
                     reverse";
        let recreated = "the origin is another stream than this standby has copied: it was deleted and created again, or restored. \
                         Promote or delete the standby, or run `levee site rejoin`";
        let diverged = "this standby has diverged from its origin after sequence 7; run `levee site rejoin`";

        assert_eq!(StopReason::parse("stream not found"), Some(StopReason::OriginLost(OriginLoss::Deleted)));
        assert_eq!(StopReason::parse(recreated), Some(StopReason::OriginLost(OriginLoss::Recreated)));
        assert_eq!(StopReason::parse(rival), Some(StopReason::Rival));
        assert_eq!(StopReason::parse(diverged), Some(StopReason::Diverged));
        assert_eq!(
            StopReason::parse("the origin is a standby that has not reached its own origin yet"),
            None
        );
        assert_eq!(StopReason::parse(""), None);
        assert_eq!((RECREATED, REJOIN), ("deleted and created again", "levee site rejoin"));
        assert_eq!(ApiError::stream_not_found().description, DELETED);
        assert_eq!(Lag::rival("east", "west".into(), "S".into()).error, rival.replace(" --from west", ""));
    }
}
