//! Counts refused connections, channels and frames, and logs them at a bounded rate.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use levee_runtime::clock;
use metrics::counter;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::status::REFUSED;

/// One line is logged in this time for each site and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The `reason` label of `levee_link_refused_total`.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Reason {
    Account,
    Certificate,
    Expired,
    Malformed,
    Overloaded,
    Oversized,
    UnknownSite,
    Version,
}

impl Reason {
    const fn label(self) -> &'static str {
        match self {
            Self::Account => "account",
            Self::Certificate => "certificate",
            Self::Expired => "expired",
            Self::Malformed => "malformed",
            Self::Overloaded => "overloaded",
            Self::Oversized => "oversized",
            Self::UnknownSite => "unknown_site",
            Self::Version => "version",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    logged: Mutex<BTreeMap<(String, Reason), Logged>>,
}

#[derive(Debug, Default)]
struct Logged {
    at: Option<Instant>,
    suppressed: u64,
}

impl Refusals {
    /// Records a refusal. `site` is a configured remote or empty, so that a peer cannot create labels.
    pub(super) fn record(&self, site: &str, reason: Reason, what: impl Display) {
        counter!(REFUSED, "site" => site.to_owned(), "reason" => reason.label()).increment(1);
        let suppressed = {
            let mut all = self.logged.lock();
            let logged = all.entry((site.to_owned(), reason)).or_default();
            if logged.at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
                logged.suppressed += 1;
                return;
            }
            logged.at = Some(clock::monotonic());
            std::mem::take(&mut logged.suppressed)
        };
        match suppressed {
            0 => tracing::warn!("site link: refused {what}"),
            _ => tracing::warn!("site link: refused {what} ({suppressed} similar refusals were not logged)"),
        }
    }
}
