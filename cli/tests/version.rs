//! `cargo test` builds a package's binary only for an integration test of that package. So this one also gives the suites of
//! `levee-tests` their server.

use std::process::Command;

/// `deploy/package` takes the version from this line.
#[test]
fn the_version_follows_the_name() -> std::io::Result<()> {
    let output = Command::new(env!("CARGO_BIN_EXE_levee")).arg("--version").output()?;

    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.starts_with(concat!("levee ", env!("CARGO_PKG_VERSION"), " ")), "{output:?}");
    Ok(())
}
