//! The releases that this build can be upgraded from.

use std::path::Path;

use anyhow::{Context as _, Result};

use crate::program::Program;

/// `deploy/releases` lists the same commits.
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
    /// The latest release.
    pub const THIRD: Self = Self { commit: "d180bf75", version: "0.3.0-dev", level: 3 };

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
