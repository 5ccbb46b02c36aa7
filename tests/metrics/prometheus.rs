//! A Prometheus process with the example configuration, pointed at the servers of a test.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::http_json;
use levee_tests::cluster::Cluster;
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::spawn;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::Value;

use crate::fixture::deployed;

pub(crate) struct Prometheus {
    child: Child,
    address: String,
    dir: Dir,
    _port: Port,
}

impl Prometheus {
    /// Starts it with one-second intervals and the rules as they are shipped. `connector` is the address of
    /// `levee connect`.
    pub(crate) fn start(program: &Path, cluster: &Cluster, connector: &str) -> Result<Self> {
        let mut config = std::fs::read_to_string(deployed("monitoring/prometheus.yml"))?.replace("15s", "1s");
        for (index, node) in cluster.nodes().iter().enumerate() {
            config = config.replace(&format!("10.0.0.{}:8222", index + 1), node.monitoring_address());
        }
        let (servers, example) =
            config.split_once("  # - job_name: levee-connect").context("no job for connectors")?;
        let example = example.replace("  # ", "  ").replace("10.0.0.9:8223", connector);
        let config = format!("{servers}  - job_name: levee-connect{example}");
        let mut targets = config.lines().filter(|line| line.contains("targets:") && !line.starts_with('#'));
        ensure!(
            targets.all(|line| line.contains("[\"127.0.0.1:")),
            "a target is not one of the test's: {config}"
        );

        let (dir, port) = (Dir::new("prometheus")?, Port::take()?);
        let file = |name: &str| dir.path().join(name);
        std::fs::write(file("prometheus.yml"), config)?;
        std::fs::copy(deployed("monitoring/alerts.yml"), file("alerts.yml"))?;
        let address = format!("127.0.0.1:{}", port.number());
        let mut command = Command::new(program);
        command.arg("--config.file").arg(file("prometheus.yml")).arg("--storage.tsdb.path").arg(file("data"));
        command.arg("--web.listen-address").arg(&address);
        let child = spawn::start(&command, Some(std::fs::File::create(file("log"))?))?;
        Ok(Self { child, address, dir, _port: port })
    }

    /// The `data` of a successful response of the HTTP API.
    pub(crate) async fn get(&self, path: &str, parameter: Option<(&str, &str)>) -> Result<Value> {
        let mut url = format!("/api/v1/{path}");
        if let Some((name, value)) = parameter {
            write!(url, "?{name}=")?;
            value.bytes().try_for_each(|byte| write!(url, "%{byte:02X}"))?;
        }
        let mut response = http_json(&self.address, &url).await?;
        ensure!(response["status"] == "success", "{response}");
        Ok(response["data"].take())
    }

    /// Waits until a query returns a number, and returns the labels of its series. An idle server's latency is NaN.
    pub(crate) async fn data(&self, query: &str) -> Result<Vec<Value>> {
        wait_until(&format!("data for {query}"), 2 * PATIENCE, async || {
            let data = self.get("query", Some(("query", query))).await?;
            let series = data["result"].as_array().context("no result")?;
            let is_number = |series: &Value| {
                series["value"][1]
                    .as_str()
                    .and_then(|value| value.parse::<f64>().ok())
                    .is_some_and(f64::is_finite)
            };
            ensure!(series.iter().any(is_number), "{data}");
            Ok(Some(series.iter().map(|series| series["metric"].clone()).collect()))
        })
        .await
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!(
            "---- prometheus\n{}",
            std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
        );
    }
}
