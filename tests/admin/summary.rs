//! The closing summary of `deploy/test`, on planted tests that pass, fail and skip.

use anyhow::{Result, ensure};
use levee_tests::place::Dir;
use levee_tests::{skip, tools};
use tokio::process::Command;

use crate::package::{in_repository, shell};

const SCRIPT: &str = r#"
. deploy/lib/environment; . deploy/lib/jobs; . deploy/lib/suites
step rust libtest "$RUST_TESTS" --ignored summary::planted
python_suite python "$PYTHON_TESTS"
step lint false
summarize
"#;

const PYTHON_TESTS: &str = r#"
import pytest
def test_passes(): pass
def test_fails(): assert False
def test_skips(): pytest.skip("no snake; find one")
"#;

#[tokio::test]
async fn suites_that_share_a_step_are_listed_with_their_times() -> Result<()> {
    let script = r#". deploy/lib/environment; . deploy/lib/jobs
        report() { cat >"$LEVEE_STEP_DIR/junit.xml"; }
        step both report <<<'<testsuites><testsuite name="a"><testcase time="2.1"/></testsuite>
            <testsuite name="b"><testcase time="3"/><testcase time="4"/></testsuite></testsuites>'
        summarize"#;

    let printed = shell(&in_repository(""), script).await?;

    assert_eq!(rows(&printed)[2..4], ["7 in the tests of b", "2 in the tests of a"]);
    Ok(())
}

#[tokio::test]
async fn each_step_has_its_start_its_duration_and_its_cpu_time() -> Result<()> {
    let script = r#". deploy/lib/environment; . deploy/lib/jobs
        planted() {
            begin_step "$1"; cd "$LEVEE_STEP_DIR"; echo "$2" >start; echo "0 $3" >outcome; echo "$4" >times; cd ~-
        }
        planted build 5 100 $'0m0.1s 0m0.1s\n2m50.5s 0m9.1s'
        planted lints 20 60 $'0m0.0s 0m0.0s\n0m7.0s 0m1.0s'
        summarize"#;

    let printed = shell(&in_repository(""), script).await?;

    assert_eq!(rows(&printed)[1..4], ["ok 5 95 180 build", "ok 20 40 8 lints", "100 188 the whole run"]);
    Ok(())
}

/// The lines, with one space between their cells.
fn rows(printed: &str) -> Vec<String> {
    printed.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[tokio::test]
async fn failures_and_skips_are_named_and_counted_and_ci_allows_no_skip() -> Result<()> {
    let Some(python) = tools::python() else { return skip::missing("the summary", "there is no pytest") };
    let dir = Dir::new("summary")?;
    let python_tests = dir.path().join("test_planted.py");
    std::fs::write(&python_tests, PYTHON_TESTS)?;
    // Otherwise the names of the tests would depend on where the checkout is.
    std::fs::write(dir.path().join("pytest.ini"), "")?;
    let mut command = Command::new("bash");
    command.args(["-uo", "pipefail", "-c", SCRIPT]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    command.env("RUST_TESTS", std::env::current_exe()?).env("PYTHON_TESTS", python_tests);
    command.env("LEVEE_PYTHON", python).env("LEVEE_PLANTED", "1").env_remove("PYTEST_ADDOPTS");
    let elsewhere = "
Skipped: no crab
Remedy: catch one
  admin summary::planted_skip

Skipped: no snake
Remedy: find one
  test_planted test_skips

Failed:
  rust: summary::planted_failure
  python: test_planted test_fails
      assert False
  lint: exit status 1

1 passed, 3 failed, 2 skipped
";

    for (ci, ending) in [("1", elsewhere), ("true", "\n1 passed, 5 failed, 0 skipped\n")] {
        let output = command.env("CI", ci).output().await?;

        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.code() == Some(1) && printed.ends_with(ending), "{output:?}");
    }
    Ok(())
}

#[test]
#[ignore = "started by the test above"]
fn planted_failure() {
    assert!(std::env::var_os("LEVEE_PLANTED").is_none());
}

#[test]
#[ignore = "started by the test above"]
fn planted_skip() -> Result<()> {
    skip::with_remedy("one part", "no\ncrab", "catch one")?;
    skip::with_remedy("another part", "no crab", "catch one")
}
