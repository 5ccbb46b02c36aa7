//! The releases that this build can be upgraded from.

use std::path::Path;

use anyhow::{Context as _, Result};

use crate::program::Program;
use crate::upgrade::LATEST_LEVEL;

/// `deploy/lib/releases` lists the same commits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Release {
    commit: &'static str,
    /// The version that its servers report.
    pub version: &'static str,
    /// The feature level of a cluster that it creates.
    pub level: u64,
}

impl Release {
    /// Has no sites, gateway or tier.
    pub const FIRST: Self = Self { commit: "a8c9b3d", version: "0.1.0", level: 1 };
    /// Has no Kafka port, compression or backups.
    pub const SECOND: Self = Self { commit: "5e52818", version: "0.2.0-dev", level: 2 };
    /// Has no Kafka transactions, and treats each partition as a stream of its own.
    pub const THIRD: Self = Self { commit: "d180bf75", version: "0.3.0-dev", level: 3 };
    /// The first with Kafka transactions.
    pub const FOURTH: Self = Self { commit: "45c4bc61", version: "0.4.0-dev", level: 4 };
    /// The first with terms, leases and kept options.
    pub const FIFTH: Self = Self { commit: "f732b644", version: "0.5.0", level: 5 };
    /// The first with sweeps, gaps and site records.
    pub const SIXTH: Self = Self { commit: "e300e2b6", version: "0.6.0", level: 6 };
    /// The first with early acks, the rules for objects and the log of removals.
    pub const SEVENTH: Self = Self { commit: "20e6dea8", version: "0.7.0", level: 7 };
    /// Oldest first.
    pub const ALL: [Self; 7] =
        [Self::FIRST, Self::SECOND, Self::THIRD, Self::FOURTH, Self::FIFTH, Self::SIXTH, Self::SEVENTH];
    /// The one that `deploy/lib/releases` optimizes, for the soak.
    pub const LATEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// Whether this build has added no feature level since, so that finalizing changes nothing.
    #[must_use]
    pub const fn has_latest_level(self) -> bool {
        self.level == LATEST_LEVEL
    }

    /// Its server.
    ///
    /// # Errors
    /// When `deploy/test` has not built it.
    pub fn program(self) -> Result<Program> {
        let releases = std::env::var_os("LEVEE_RELEASES")
            .context("LEVEE_RELEASES is not set: run deploy/test --upgrade or --soak")?;
        Program::at(&Path::new(&releases).join(self.commit).join("levee"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scripts_list_the_same_releases() {
        let line = format!("RELEASES=({})", Release::ALL.map(|release| release.commit).join(" "));

        assert!(include_str!("../../deploy/lib/releases").lines().any(|listed| listed == line), "{line}");
    }
}
