//! Counts refused connections, channels and frames, and logs them at a bounded rate.

use std::fmt::Display;

use levee_runtime::log_limiter::LogLimiter;
use metrics::counter;

use super::status::REFUSED;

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
    logged: LogLimiter<(String, Reason)>,
}

impl Refusals {
    /// Records a refusal. `site` is a configured remote or empty, so that a peer cannot create labels.
    pub(super) fn record(&self, site: &str, reason: Reason, what: impl Display) {
        counter!(REFUSED, "site" => site.to_owned(), "reason" => reason.label()).increment(1);
        let Some(suppressed) = self.logged.admit((site.to_owned(), reason)) else { return };
        match suppressed {
            0 => tracing::warn!("site link: refused {what}"),
            _ => tracing::warn!("site link: refused {what} ({suppressed} similar refusals were not logged)"),
        }
    }
}
