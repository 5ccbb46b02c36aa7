//! What a command may claim about the messages that an unplanned promotion keeps.

use levee_protocol::api::site::{Replication, Role};
use levee_protocol::topic::GROUPS_STREAM;
use serde::Serialize;

/// Whether messages that the origin has acknowledged are missing from a standby. The names are those of the JSON output.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AcknowledgedLoss {
    /// The origin is fenced and has sent everything.
    None,
    /// The origin was in zero-loss mode at the last contact. A standby can not know whether it left that mode afterwards, nor
    /// whether its lag dates from before the mode began.
    NoneInZeroLossMode,
    /// The origin does not wait for the standby.
    Possible,
    /// The origin is in zero-loss mode, but the standby has not caught up since it connected. It may have lost messages that
    /// it had confirmed, with its disk.
    #[serde(rename = "possible")]
    PossibleInZeroLossMode,
}

impl AcknowledgedLoss {
    /// `standby` is in `site`, and has its origin's configuration if that is known.
    #[must_use]
    pub fn of(standby: &Replication, site: &str) -> Self {
        let follows = standby.role == Role::Standby && standby.origin_loss.is_none();
        let confirms = standby.origin_config.as_ref().is_some_and(|origin| origin.sync_site() == Some(site));
        let is_whole = !standby.seeding && standby.has_caught_up;
        match (follows, confirms) {
            (true, _) if standby.is_drained && !standby.seeding => Self::None,
            (true, true) if is_whole => Self::NoneInZeroLossMode,
            (true, true) => Self::PossibleInZeroLossMode,
            (true, false) | (false, _) => Self::Possible,
        }
    }

    /// Whether a promotion keeps open transactions. The stream decides that by the same rule.
    #[must_use]
    pub const fn is_lossless(self) -> bool {
        matches!(self, Self::None | Self::NoneInZeroLossMode)
    }

    /// For a table. Empty if the lag says all there is to say.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::None => "nothing is missing",
            Self::NoneInZeroLossMode => "zero-loss mode at the last contact",
            Self::Possible => "",
            Self::PossibleInZeroLossMode => {
                "it is not known to have caught up, so it may lack messages that were acknowledged in zero-loss mode"
            }
        }
    }

    /// What [`Self::NoneInZeroLossMode`] means. It speaks for all streams, so none may have a problem.
    #[must_use]
    pub fn zero_loss_note(from: &str) -> String {
        format!(
            "Messages that were acknowledged in zero-loss mode are all here. Any that {from} acknowledged before levee.sync_site \
             was set, or after it was removed, may not be. Nor may any if this site has started from an older disk \
             since its last contact with {from}."
        )
    }
}

/// A warning if a rejoin sets aside more of `local` than `origin` lacks, to keep the records of transactions.
#[must_use]
pub fn missed_commits(local: &Replication, origin: &Replication, from: &str) -> Option<String> {
    let seq = local.before_missed_commits(origin)?;
    Some(format!(
        "{}: {from} may have aborted Kafka transactions that this site has committed. To keep their records, all messages after \
         sequence {seq} count as diverged, including any that {from} has too.",
        local.stream
    ))
}

/// Which Kafka transactions a promotion in one account can tear, in sentences. Each stream comes with whether it keeps all
/// acknowledged writes, and is a standby or has just been promoted.
#[must_use]
pub fn torn_transactions(streams: &[(Replication, bool)], from: &str) -> Vec<String> {
    let (mut notes, mut has_unlisted) = (Vec::new(), false);
    for (stream, _) in streams.iter().filter(|(_, is_lossless)| !is_lossless) {
        let summary =
            if stream.role == Role::Origin { &stream.aborted_transactions } else { &stream.transactions };
        notes.extend(summary.as_ref().map(|summary| format!("{}: {summary}.", stream.stream)));
        // It may lag behind its origin's first transaction.
        has_unlisted |= summary.is_none() && stream.stream != GROUPS_STREAM;
    }
    if notes.is_empty() && streams.iter().all(|(stream, _)| stream.transactions.is_none()) {
        // The coordinator's standby may have the offsets of the first ones.
        let has_coordinator = streams.iter().any(|(stream, _)| stream.stream == GROUPS_STREAM);
        notes.extend((has_coordinator && has_unlisted).then(|| {
            format!(
                "No topic here has had a Kafka transaction. If {from} had begun to use them, their offsets may be committed \
                 although their records are lost."
            )
        }));
        return notes;
    }
    if !notes.is_empty() {
        notes.push(format!(
            "A Kafka transaction that {from} committed after the earliest of these times can be torn: each partition has all of its \
             records or none. Its offsets may be committed although its records are lost."
        ));
    }
    if has_unlisted {
        notes.push(
            "Some streams that may lack messages have no Kafka transaction here. Any that wrote to one of those can be torn."
                .to_owned(),
        );
    }
    if !streams.iter().any(|(stream, is_lossless)| stream.stream == GROUPS_STREAM && *is_lossless) {
        notes.push(format!(
            "{GROUPS_STREAM} may lack what {from} decided last. So recent Kafka transactions may lack their offsets, and one whose \
             commit was not acknowledged can be torn."
        ));
    }
    notes
}
