//! Counts the publishes that a stream's leader refuses, whatever their protocol. It takes one lock for a block with refusals, and
//! none otherwise.

use std::time::Duration;

use levee_broker_core::stream::PublishReply;
use levee_protocol::api::{ApiError, code};
use levee_runtime::clock;
use tokio::time::Instant;

use crate::stream::Replica;

/// Refusals are a problem until there was none for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// The refusals of one replica since it was opened.
#[derive(Default)]
pub(super) struct Refusals {
    total: u64,
    latest: Option<Episode>,
}

/// Refusals without a quiet period between them.
struct Episode {
    count: u64,
    last_reason: String,
    last_at: Instant,
    /// An update of the stream is the usual remedy, so it ends the episode.
    revision: u64,
}

impl Episode {
    fn continues(&self, revision: u64) -> bool {
        self.revision == revision && self.last_at.elapsed() < QUIET_PERIOD
    }
}

impl Replica {
    /// How many publishes this replica has refused as the leader.
    pub fn refused_total(&self) -> u64 {
        self.refusals.lock().total
    }

    /// The number of recent refusals that no other problem explains, and the reason for the last.
    pub fn recent_refusals(&self) -> Option<(u64, String)> {
        let (revision, refusals) = (self.assignment().revision, self.refusals.lock());
        let episode = refusals.latest.as_ref().filter(|episode| episode.continues(revision))?;
        Some((episode.count, episode.last_reason.clone()))
    }

    pub(crate) fn note_replies(&self, replies: &[PublishReply]) {
        self.note_errors(replies.iter().filter_map(|reply| match reply {
            PublishReply::Rejected(error) => Some(error),
            _ => None,
        }));
    }

    /// Takes one error for each message.
    pub(crate) fn note_errors<'a>(&self, errors: impl Iterator<Item = &'a ApiError>) {
        let (mut explained, mut others, mut reason) = (0_u64, 0, "");
        for error in errors.filter(|error| !is_routine(error)) {
            if has_own_problem(error) {
                explained += 1;
            } else {
                (others, reason) = (others + 1, error.description.as_str());
            }
        }
        if explained > 0 {
            self.refusals.lock().total += explained;
        }
        if others > 0 {
            self.note_refused(others, reason);
        }
    }

    pub(crate) fn note_refused(&self, count: u64, reason: &str) {
        let (revision, mut refusals) = (self.assignment().revision, self.refusals.lock());
        refusals.total += count;
        let earlier = refusals.latest.take().filter(|episode| episode.continues(revision));
        let (before, mut last_reason) =
            earlier.map(|episode| (episode.count, episode.last_reason)).unwrap_or_default();
        reason.clone_into(&mut last_reason);
        refusals.latest =
            Some(Episode { count: before + count, last_reason, last_at: clock::monotonic(), revision });
    }
}

/// Whether working applications get this error: from a condition that they have set, or from a leader change.
pub(super) fn is_routine(error: &ApiError) -> bool {
    match error.err_code {
        code::WRONG_LAST_SEQUENCE
        | code::WRONG_LAST_SEQUENCE_CONSTANT
        | code::WRONG_LAST_MSG_ID
        | code::ATOMIC_DUPLICATE_MSG_ID
        | code::PRODUCER_OUT_OF_ORDER
        | code::PRODUCER_EPOCH_STALE
        | code::TRANSACTION_ENDED
        | code::NOT_AVAILABLE
        | code::PUBLISH_OUTCOME_UNKNOWN => true,
        // Applications use `discard_new_per_subject` to store each subject once.
        code::STREAM_STORE_FAILED => error.description == "maximum messages per subject exceeded",
        _ => false,
    }
}

/// Whether the list of problems has the cause, for exactly as long as that lasts.
fn has_own_problem(error: &ApiError) -> bool {
    matches!(
        error.err_code,
        code::INSUFFICIENT_RESOURCES
            | code::ACCOUNT_RESOURCES_EXCEEDED
            | code::STREAM_FENCED
            | code::STREAM_IS_STANDBY
            | code::SYNC_SITE_UNREACHABLE
            | code::SYNC_SITE_UNCONFIRMED
    )
}
