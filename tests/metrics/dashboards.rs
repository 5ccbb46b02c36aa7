//! Prometheus scrapes three servers that use every feature on the dashboards, and alerts when one is killed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::ports::Port;
use levee_tests::sites::{Plan, Sites};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{kafka, skip, tools};
use regex::Regex;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::edge::{self, Edge};
use crate::fixture::{
    ODD_DESCRIPTION, ODD_NAME, create_consumer, create_stream, create_stream_with, deployed,
};
use crate::prometheus::Prometheus;
use crate::rules::captures;
use crate::scrape::Scrape;

const DASHBOARDS: [&str; 6] = ["overview", "streams", "raft", "sites", "edge", "kafka"];

#[tokio::test]
async fn every_dashboard_query_returns_data_and_a_killed_server_fires_its_alert() -> Result<()> {
    let Some(program) = tools::prometheus() else { return skip::missing("dashboards", "no prometheus") };
    let gateways = [Port::take()?, Port::take()?, Port::take()?];
    let brokers = [Port::take()?, Port::take()?, Port::take()?];
    let (tier, edge) = (ObjectStore::directory()?, Edge::new()?);
    let mut sites = start(&gateways, &brokers, &tier, &edge).await?;
    let client = sites.east.client().await?;
    create_streams(&client, &sites.west.client().await?).await?;
    refuse_and_lose(&client).await?;
    kafka::commit_offset(&brokers, "ORDERS").await?;
    use_gateway(&gateways[0]).await?;
    api_ok(&client, "LEVEE.BACKUP.REPORT", &json!({ "is_complete": true })).await?;
    let connector = edge.exercise(&sites.east.cluster).await?;
    let prometheus = Prometheus::start(&program, &sites.east.cluster, &connector.address)?;
    // A latency quantile is a number only while there are commits.
    let load = tokio::spawn(async move {
        loop {
            // It may fail while a server is killed.
            let _ = client.request("ORDERS.new", "x".into()).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });

    prometheus.data(r#"count(up{job="levee"} == 1) == 3"#).await?;
    for dashboard in DASHBOARDS {
        check_dashboard(&prometheus, dashboard).await.with_context(|| format!("dashboard {dashboard}"))?;
    }
    // Its only replica may be on the server that is killed.
    api_ok(&sites.east.client().await?, "STREAM.DELETE.SMALL", &Value::Null).await?;
    let odd =
        prometheus.data(r#"nats_consumer_num_pending{stream_name="ORDERS", consumer_desc!=""}"#).await?;
    assert_eq!([&odd[0]["consumer_name"], &odd[0]["consumer_desc"]], [ODD_NAME, ODD_DESCRIPTION]);
    for name in captures("monitoring/alerts.yml", r"\b((?:levee|nats)_\w+)")? {
        prometheus.data(&name).await?;
    }
    for node in sites.east.cluster.nodes() {
        Scrape::of(node).await?.lint().await?;
    }
    assert_eq!(firing(&prometheus).await?, []);

    sites.east.cluster.kill(2)?;

    prometheus.data(r#"ALERTS{alertname="LeveeQuorumAtRisk"}"#).await?;
    let fired = wait_until("an alert fires", 2 * PATIENCE, async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        Ok(Some(firing(&prometheus).await?).filter(|alerts| !alerts.is_empty()))
    });
    assert_eq!(
        fired.await?,
        [("LeveeServerDown".to_owned(), "Server n3 does not respond to scrapes.".to_owned())]
    );
    let groups = prometheus.get("rules", None).await?;
    for rule in items(&groups["groups"]).flat_map(|group| items(&group["rules"])) {
        assert_eq!(rule["health"], "ok", "{rule}");
    }
    load.abort();
    Ok(())
}

/// Three servers with an event gateway and a Kafka port each and an object store, MQTT and a leaf remote on the first, linked to a site of one.
async fn start(gateways: &[Port], brokers: &[Port], tier: &ObjectStore, edge: &Edge) -> Result<Sites> {
    let mut plan = Plan::new(3, 1);
    plan.site("east").levee = format!(
        "event_gateway {{ listen: \"127.0.0.1:GATEWAY\" }}, kafka {{ listen: \"127.0.0.1:KAFKA\" }}, tiering {{ {} }}",
        tier.settings()
    );
    plan.site("east").started = false;
    let mut sites = Sites::with(plan).await?;
    edge.configure(&sites.east.cluster)?;
    for (index, port) in gateways.iter().enumerate() {
        sites.east.cluster.reword(index, &[("GATEWAY", &port.number().to_string())])?;
        sites.east.cluster.reword(index, &[("KAFKA", &brokers[index].number().to_string())])?;
        sites.east.cluster.start(index)?;
    }
    sites.east.cluster.ready().await?;
    sites.wait_for_link().await?;
    Ok(sites)
}

/// An active and a paused consumer, and a standby in each direction.
async fn create_streams(east: &Client, west: &Client) -> Result<()> {
    create_stream(east, "ORDERS", 3).await?;
    create_consumer(east, "ORDERS", ODD_NAME, json!({ "description": ODD_DESCRIPTION })).await?;
    create_consumer(east, "ORDERS", "paused", json!({ "pause_until": "2200-01-01T00:00:00Z" })).await?;
    create_stream(west, "AUDIT", 1).await?;
    for (client, origin, name, replicas) in [(west, "east", "ORDERS", 1), (east, "west", "AUDIT", 3)] {
        let mirror = json!({ "name": name, "external": { "api": format!("$JS.{origin}.API") } });
        let metadata = json!({ "levee.standby": "true" });
        let config =
            json!({ "name": name, "num_replicas": replicas, "mirror": mirror, "metadata": metadata });
        create_stream_with(client, &config).await?;
    }
    Ok(())
}

/// A stream that removes an unread message, and refuses a large one.
async fn refuse_and_lose(client: &Client) -> Result<()> {
    create_stream_with(client, &json!({ "name": "SMALL", "max_msgs": 1, "max_msg_size": 1 })).await?;
    create_consumer(client, "SMALL", "late", json!({})).await?;
    for payload in ["1", "2", "too large"] {
        client.request("SMALL", payload.into()).await?;
    }
    Ok(())
}

/// A bus with a trigger, an accepted event and a refused one.
async fn use_gateway(port: &Port) -> Result<()> {
    let event = json!({ "specversion": "1.0", "id": "1", "source": "/test", "type": "created" });
    let requests = [
        ("PUT", "shop", "application/json", json!({}), "20"),
        ("PUT", "shop/triggers/copy", "application/json", json!({ "sink": "subject:ORDERS.event" }), "20"),
        ("POST", "shop", "application/cloudevents+json", event, "202"),
        ("POST", "shop", "application/cloudevents+json", json!({}), "400"),
    ];
    for (method, path, content_type, body, status) in requests {
        wait_until(&format!("{method} {path}"), PATIENCE, async || {
            let mut curl = Command::new("curl");
            curl.args(["--silent", "--include", "--noproxy", "*", "--request", method]);
            curl.args(["--header", &format!("Content-Type: {content_type}"), "--data", &body.to_string()]);
            let response =
                tools::output(curl.arg(format!("127.0.0.1:{}/v1/buses/{path}", port.number()))).await?;
            ensure!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

/// Runs the queries of the variables and panels, with the variables replaced as Grafana does by default.
async fn check_dashboard(prometheus: &Prometheus, name: &str) -> Result<()> {
    let text = std::fs::read_to_string(deployed(&format!("monitoring/dashboards/{name}.json")))?;
    let dashboard: Value = serde_json::from_str(&text)?;
    let mut variables = vec![("$__rate_interval".to_owned(), "1m".to_owned())];
    let expand = |query: &Value, variables: &[(String, String)]| {
        let query = query.as_str().unwrap_or_default().to_owned();
        variables.iter().fold(query, |query, (name, value)| query.replace(name, value))
    };
    let label_values = Regex::new(r"^label_values\((.+), (\w+)\)$")?;
    for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        let query = expand(&variable["query"], &variables);
        let parts = label_values.captures(&query).with_context(|| query.clone())?;
        let series = prometheus.data(&parts[1]).await?;
        let first = series[0][&parts[2]].as_str().with_context(|| format!("no value for {query}"))?;
        let name = variable["name"].as_str().context("a variable has a name")?;
        variables.push((format!("${name}"), variable["allValue"].as_str().unwrap_or(first).to_owned()));
    }
    let panels: Vec<&Value> = items(&dashboard["panels"]).filter(|panel| panel["type"] != "row").collect();
    ensure!(!panels.is_empty() && panels.iter().all(|panel| items(&panel["targets"]).count() > 0));
    for target in panels.iter().flat_map(|panel| items(&panel["targets"])) {
        prometheus.data(&expand(&target["expr"], &variables)).await?;
    }
    Ok(())
}

/// The names and summaries of the firing alerts, apart from those that [`Edge`] and [`refuse_and_lose`] cause.
async fn firing(prometheus: &Prometheus) -> Result<Vec<(String, String)>> {
    let alerts = prometheus.get("alerts", None).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let is_caused = |alert: &Value| {
        let labels = &alert["labels"];
        labels["stream"] == "SMALL" || edge::ALERTS.iter().any(|name| labels["alertname"] == *name)
    };
    let firing = items(&alerts["alerts"]).filter(|alert| alert["state"] == "firing" && !is_caused(alert));
    Ok(firing
        .map(|alert| (text(&alert["labels"]["alertname"]), text(&alert["annotations"]["summary"])))
        .collect())
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
