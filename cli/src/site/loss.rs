//! What an unplanned promotion loses, as far as a standby can know.

use levee_protocol::api::site::{Lag, Replication, Role};
use serde::Serialize;

use crate::table;

/// How far `copy` is behind one of its origins, as text.
pub(super) fn lag(copy: &Replication, lag: Option<&Lag>) -> String {
    let is_bound = copy.is_lag_lower_bound && lag.is_some_and(|lag| lag.last_contact.is_some());
    format!("{}{}", if is_bound { "at least " } else { "" }, table::lag(lag))
}

/// Whether messages that the origin has acknowledged are missing from a standby. The names are those of the JSON output.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AcknowledgedLoss {
    /// The origin is fenced and has sent everything.
    None,
    /// The origin was in zero-loss mode at the last contact. A standby can not know whether it left that mode afterwards, nor
    /// whether its lag dates from before the mode began.
    NoneInZeroLossMode,
    Possible,
}

impl AcknowledgedLoss {
    /// `standby` is in `site`, and has its origin's configuration if that is known.
    pub(super) fn of(standby: &Replication, site: &str) -> Self {
        let is_whole = standby.role == Role::Standby && !standby.seeding && standby.origin_loss.is_none();
        let confirms = standby.origin_config.as_ref().is_some_and(|origin| origin.sync_site() == Some(site));
        match (is_whole, standby.is_drained, confirms) {
            (true, true, _) => Self::None,
            (true, false, true) => Self::NoneInZeroLossMode,
            _ => Self::Possible,
        }
    }

    /// For a table. Empty if the lag says all there is to say.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::None => "nothing is missing",
            Self::NoneInZeroLossMode => "zero-loss mode at the last contact",
            Self::Possible => "",
        }
    }

    /// What [`Self::NoneInZeroLossMode`] means.
    pub(super) fn zero_loss_note(from: &str) -> String {
        format!(
            "Messages that were acknowledged in zero-loss mode are all here. Any that {from} acknowledged before levee.sync_site \
             was set, or after it was removed, may not be."
        )
    }
}
