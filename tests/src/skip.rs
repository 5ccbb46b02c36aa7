//! Visible skipping, so that a test that did not run is not mistaken for one that passed.
//!
//! Rust's test runners count such a test as passed, so it also leaves a line for the summary of `deploy/test`.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Result, bail};

/// Skips the calling test for lack of a program that `deploy/test` installs.
///
/// # Errors
/// When `CI=true`.
pub fn missing(test: &str, reason: &str) -> Result<()> {
    with_remedy(test, reason, "run the test through deploy/test, which installs what it needs")
}

/// Returns from the calling test as skipped unless these functions of [`tools`](crate::tools) find their programs.
#[macro_export]
macro_rules! skip_without {
    ($($tool:ident),+) => {
        $(if $crate::tools::$tool().is_none() {
            return $crate::skip::missing(module_path!(), concat!("there is no ", stringify!($tool)));
        })+
    };
}

/// Skips the calling test because it can not make its networks or disks.
///
/// # Errors
/// When `CI=true`.
pub fn unprivileged(test: &str, reason: &str) -> Result<()> {
    with_remedy(test, reason, "run as root, with network namespaces, /dev/fuse and loop devices")
}

/// Reports that the calling test is skipped, why, and what would let it run.
///
/// # Errors
/// When `CI=true`, where all prerequisites should be present.
pub fn with_remedy(test: &str, reason: &str, remedy: &str) -> Result<()> {
    if std::env::var("CI").is_ok_and(|ci| ci == "true") {
        bail!("{test} can not run, and CI must run everything: {reason}; {remedy}");
    }
    report(test, reason, remedy)
}

/// Reports that the calling test does not apply to the server under test, and why.
///
/// # Panics
/// When the skip can not be recorded.
pub fn not_claimed(test: &str, reason: &str) {
    report(test, reason, "unset LEVEE_SUBJECT").expect("deploy/test has made the step's directory");
}

fn report(test: &str, reason: &str, remedy: &str) -> Result<()> {
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    // Bypasses the test runner's output capture, which would hide it.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {reason}; {remedy}");
    let Some(step) = std::env::var_os("LEVEE_STEP_DIR") else { return Ok(()) };
    // Several tests may share a label, but the runner names each thread after its test.
    let (program, thread) = (std::env::current_exe()?, std::thread::current());
    let name = thread.name().filter(|name| *name != "main" && !name.starts_with("tokio-")).unwrap_or(test);
    let program = program.file_name().unwrap_or_default().to_string_lossy();
    let suite = program.split('-').next().unwrap_or_default();
    // One write, so that the lines of concurrent tests do not mix.
    let line = format!("{suite}\t{name}\t{reason}\t{remedy}\n");
    let mut skips = File::options().create(true).append(true).open(Path::new(&step).join("skips"))?;
    Ok(skips.write_all(line.as_bytes())?)
}
