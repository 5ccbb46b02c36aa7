//! The releases that this build can be upgraded from.

use std::path::Path;

use anyhow::{Context as _, Result};
use levee_tests::program::Program;

/// `deploy/test` lists the same commits.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) struct Release {
    commit: &'static str,
    pub(crate) version: &'static str,
    /// The feature level of a cluster that it creates.
    pub(crate) level: u64,
}

impl Release {
    pub(crate) const FIRST: Self = Self { commit: "a8c9b3d", version: "0.1.0", level: 1 };
    pub(crate) const SECOND: Self = Self { commit: "5e52818", version: "0.2.0-dev", level: 2 };

    pub(crate) fn program(self) -> Result<Program> {
        let releases = std::env::var_os("LEVEE_RELEASES")
            .context("LEVEE_RELEASES is not set: run deploy/test --upgrade")?;
        Program::at(&Path::new(&releases).join(self.commit).join("levee"))
    }
}
