//! The latest release, which is the only one that runs beside this build.

use std::path::Path;

use anyhow::{Context as _, Result};

use crate::program::Program;

/// `deploy/lib/releases` has the same.
const COMMIT: &str = "cc773b8e";
/// The version that its servers report.
pub const VERSION: &str = "0.8.0";
/// The feature level of a cluster that it creates, which is the oldest that this build serves.
pub const LEVEL: u64 = 8;

/// Its server.
///
/// # Errors
/// When `deploy/test` has not built it.
pub fn program() -> Result<Program> {
    let releases = std::env::var_os("LEVEE_RELEASES")
        .context("LEVEE_RELEASES is not set: run deploy/test --upgrade or --soak")?;
    Program::at(&Path::new(&releases).join(COMMIT).join("levee"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scripts_build_the_same_release() {
        let line = format!("RELEASES=({COMMIT})");

        assert!(include_str!("../../deploy/lib/releases").lines().any(|listed| listed == line), "{line}");
    }
}
