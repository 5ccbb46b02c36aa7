//! What the scripts of `deploy` ask and refuse before they install or build anything.

use anyhow::Result;

use crate::package::{in_repository, shell};

/// Runs a script in the repository, with an empty build directory. Returns its output, and then its exit status.
async fn run(script: &str) -> Result<String> {
    let script = format!(
        r#"unset CI LEVEE_YES ROCKSDB_LIB_DIR LEVEE_BUNDLED_ROCKSDB
        export LEVEE_BUILD_DIR=$(mktemp -d)
        ({script}) 2>&1 && echo status 0 || echo status $?
        rm -r "$LEVEE_BUILD_DIR""#
    );
    shell(&in_repository(""), &script).await
}

#[tokio::test]
async fn packages_need_a_yes_except_in_ci() -> Result<()> {
    for (ci, answer, status) in [("", "Yes", 0), ("", "n", 1), ("false", "n", 1), ("true", "n", 0)] {
        let script = format!("CI={ci}; . deploy/lib/environment; confirm_packages levee-absent <<<{answer}");

        let printed = run(&script).await?;

        assert!(printed.contains("levee-absent"), "{script}: {printed}");
        assert!(printed.contains(&format!("status {status}")), "{script}: {printed}");
    }
    Ok(())
}

#[tokio::test]
async fn two_modes_of_the_test_script_are_refused() -> Result<()> {
    // With --help, nothing is installed even if the refusal is missing.
    let printed = run("deploy/test --quick --install --help").await?;

    assert!(printed.contains("--quick and --install cannot be combined"), "{printed}");
    assert!(printed.contains("status 2"), "{printed}");
    Ok(())
}

#[tokio::test]
async fn a_prebuilt_rocksdb_in_a_path_with_a_space_is_refused() -> Result<()> {
    let script = r#"LEVEE_BUILD_DIR+="/a b"; . deploy/lib/environment
        install -D /dev/null "$ROCKSDB_DIR/lib/librocksdb.so.$ROCKSDB_VERSION"; use_prebuilt_rocksdb"#;

    let printed = run(script).await?;

    assert!(printed.contains("a path without spaces") && printed.contains("status 1"), "{printed}");
    Ok(())
}
