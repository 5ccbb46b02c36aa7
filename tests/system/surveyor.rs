//! nats-surveyor, which turns system requests into Prometheus metrics.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::http_text;
use levee_tests::ports::Port;
use levee_tests::system::{add_orders, start, with_accounts};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use tokio::process::Command;

/// One metric of each request that it sends, with the value that every server must report.
const OF_EACH_SERVER: &[(&str, &str)] = &[
    ("nats_core_route_count", "2"),
    ("nats_core_jetstream_cluster_raft_group_size", "3"),
    ("nats_core_jetstream_filestore_used_bytes", "210"),
    ("nats_stream_total_messages", "5"),
    ("nats_consumer_num_pending", "3"),
];

fn value<'a>(metrics: &'a str, name: &str, label: &str) -> Result<&'a str> {
    let is_wanted = |line: &&str| line.split(['{', ' ']).next() == Some(name) && line.contains(label);
    let line =
        metrics.lines().find(is_wanted).with_context(|| format!("no {name} {label} in:\n{metrics}"))?;
    line.rsplit(' ').next().context("no value")
}

#[tokio::test]
async fn nats_surveyor_gets_data_from_all_three_nodes() -> Result<()> {
    let Some(surveyor) = tools::nats_surveyor() else {
        return skip::missing("nats_surveyor_gets_data_from_all_three_nodes", "there is no nats-surveyor");
    };
    let cluster = start(with_accounts(3)).await?;
    add_orders(&cluster).await?;
    let (port, log) = (Port::take()?, File::create(cluster.dir().join("surveyor.log"))?);
    let _running = Command::new(surveyor)
        .args(["--servers", &cluster.node(0).url(), "--user", "ops", "--password", "secret", "--count", "3"])
        .args(["--addr", "127.0.0.1", "--port", &port.number().to_string()])
        .args(["--accounts", "--accounts-detailed", "--gatewayz", "--raftz", "--jsz", "all"])
        .current_dir(cluster.dir())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .kill_on_drop(true)
        .spawn()?;

    wait_until("nats-surveyor reports all servers", PATIENCE, async || {
        let metrics = http_text(&format!("127.0.0.1:{}", port.number()), "/metrics").await?;
        ensure!(value(&metrics, "nats_survey_surveyed_count", "")? == "3", "{metrics}");
        ensure!(
            value(&metrics, "nats_core_account_jetstream_stream_count", "account=\"A\"")? == "1",
            "{metrics}"
        );
        for node in cluster.nodes() {
            let server = format!("server_name=\"{}\"", node.name());
            for (name, expected) in OF_EACH_SERVER {
                let reported = value(&metrics, name, &server)?;
                ensure!(reported == *expected, "{name} of {} is {reported}", node.name());
            }
            ensure!(value(&metrics, "nats_core_raftz_meta_applied", &server)? != "0", "{metrics}");
        }
        Ok(Some(()))
    })
    .await
}
