//! Visible skipping, so that a test that did not run is not mistaken for one that passed.

use std::io::Write as _;

use anyhow::{Result, bail};

/// Reports that the calling test is skipped and why. Fails instead if `CI=true`, where all prerequisites
/// should be present.
///
/// # Errors
/// When `CI=true`.
pub fn missing(test: &str, reason: &str) -> Result<()> {
    if std::env::var("CI").is_ok_and(|ci| ci == "true") {
        bail!("{test} can not run, and CI must run everything: {reason}");
    }
    say(test, reason);
    Ok(())
}

/// Reports that the calling test does not apply to the server under test, and why.
pub fn not_claimed(test: &str, reason: &str) {
    say(test, reason);
}

fn say(test: &str, reason: &str) {
    // Bypasses the test runner's output capture, which would hide it.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {reason}");
}
