//! Follows `operate/monitoring.md` and its reference, with a real Prometheus.

use anyhow::Result;
use levee_tests::{skip, tools};

use super::operator::Operator;
use crate::machines::SERVERS;
use crate::manual;
use crate::package::in_repository;

const MONITORING: &str = "operate/monitoring.md";
const REFERENCE: &str = "reference/monitoring.md";
pub(super) const PAGES: [&str; 2] = [MONITORING, REFERENCE];

#[tokio::test]
async fn an_operator_notices_a_stopped_server() -> Result<()> {
    const TEST: &str = "guide::monitoring::an_operator_notices_a_stopped_server";
    let (Some(prometheus), Some(promtool)) = (tools::prometheus(), tools::promtool()) else {
        return skip::missing(TEST, "it needs Prometheus");
    };
    let Some(mut operator) = Operator::start(TEST).await? else { return Ok(()) };
    operator.machines.install(&prometheus, "prometheus")?;
    operator.machines.install(&promtool, "promtool")?;
    // The package's files, with shorter waits.
    let copy = format!(
        "cp -r '{}' .; sed -i 's/_interval: 15s/_interval: 2s/; s/for: 30s/for: 1s/' monitoring/*.yml",
        in_repository("deploy/monitoring").display()
    );
    operator.run(&copy).await?;
    operator.set_up().await?;

    operator.follow(MONITORING, "Scrape the cluster with Prometheus", &[("/usr/share/levee/", "")]).await?;
    for heading in ["Check a server's health", "Report a problem"] {
        operator.follow(MONITORING, heading, &[]).await?;
    }
    for heading in ["The active site", "Metrics"] {
        operator.follow(REFERENCE, heading, &[]).await?;
    }
    let status = manual::task(MONITORING, "Check the cluster", &[])?;
    let (healthy, unhealthy) = status.split_at(1);
    operator.perform(healthy).await?;

    let alerts = manual::task(MONITORING, "Get alerts", &[])?;
    let (stop, start) =
        manual::split_before(&alerts, &format!("ssh -t {} sudo systemctl start", SERVERS[2]))?;
    operator.perform(stop).await?;
    operator.perform(unhealthy).await?;
    operator.follow(REFERENCE, "Problems", &[]).await?;
    operator.perform(start).await?;

    operator.has_followed(&PAGES)
}
