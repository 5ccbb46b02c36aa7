//! The alerting rules, their unit tests and their runbooks.

use std::collections::BTreeSet;

use anyhow::Result;
use levee_tests::{skip, tools};
use regex::Regex;
use tokio::process::Command;

use crate::fixture::deployed;

#[tokio::test]
async fn promtool_accepts_the_configuration_and_the_rules_pass_their_tests() -> Result<()> {
    let Some(promtool) = tools::promtool() else {
        return skip::missing("promtool test rules", "no promtool");
    };

    tools::output(
        Command::new(&promtool).args(["check", "config"]).arg(deployed("monitoring/prometheus.yml")),
    )
    .await?;
    tools::output(
        Command::new(&promtool).args(["test", "rules"]).arg(deployed("monitoring/alerts.test.yml")),
    )
    .await?;
    Ok(())
}

#[test]
fn every_alert_has_a_unit_test_and_links_to_its_runbook() -> Result<()> {
    let alerts = captures("monitoring/alerts.yml", r"- alert: (\w+)")?;

    let tested = captures("monitoring/alerts.test.yml", r#"alertname="(\w+)""#)?;
    assert_eq!(BTreeSet::from_iter(&alerts), BTreeSet::from_iter(&tested));
    assert_eq!(alerts, captures("docs/reference/runbooks.md", r"(?m)^### (\w+)$")?);
    let anchors: Vec<String> = alerts.iter().map(|alert| alert.to_lowercase()).collect();
    assert_eq!(anchors, captures("monitoring/alerts.yml", r"runbook_url: \S+/runbooks\.md#(\w+)")?);
    Ok(())
}

/// The first group of each match in a file below `deploy`.
pub(crate) fn captures(path: &str, pattern: &str) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(deployed(path))?;
    Ok(Regex::new(pattern)?.captures_iter(&text).map(|found| found[1].to_owned()).collect())
}
