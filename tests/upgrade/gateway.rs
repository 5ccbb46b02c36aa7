//! Resources that the second release accepted, and that exceed today's limits.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use levee_tests::client::{api_ok, http_request, read_all};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::release::Release;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const TRIGGER: &str = "/v1/buses/shop/triggers/wide";
const TYPE: &str = "/v1/buses/shop/types/large";

async fn request(gateway: SocketAddr, target: &str, body: &Value, expected: u16) -> Result<Value> {
    let headers = "Content-Type: application/cloudevents+json\r\n";
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, response) = http_request(gateway, target, headers, &body).await?;
    ensure!(status == expected, "{target}: {status} {response}");
    Ok(serde_json::from_str(&response)?)
}

#[tokio::test]
async fn resources_above_a_new_limit_are_kept_shown_as_failed_and_can_be_replaced() -> Result<()> {
    let port = Port::take()?;
    let gateway = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number()));
    let extra = format!("levee {{ event_gateway {{ listen: \"{gateway}\" }} }}\n");
    let setup = Setup { nodes: 1, extra, program: Some(Release::SECOND.program()?), ..Setup::default() };
    let mut cluster = Cluster::with(setup).await?;
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.OUT", &json!({ "name": "OUT", "subjects": ["out"] }))
        .await?;
    let wide = json!([{ "data": { "s": vec![json!({ "wildcard": "a".repeat(250) }); 400] } }]);
    let patterns: Vec<_> = (0..60).map(|at| json!({ "pattern": format!("\\p{{L}}{{150}}x{at}") })).collect();
    for (path, spec) in [
        ("/v1/buses/shop", json!({ "schema_mode": "enforce" })),
        (TRIGGER, json!({ "sink": "subject:out", "filters": wide })),
        (TYPE, json!({ "schema": { "allOf": patterns } })),
    ] {
        request(gateway, &format!("PUT {path}"), &spec, 201).await?;
    }

    cluster.stop(0).await?;
    cluster.start_as(0, &Program::subject()?)?;
    cluster.answers(0).await?;

    for (path, reason) in [(TRIGGER, "the limit is 16384"), (TYPE, "the schema exceeds its limit")] {
        let status = &request(gateway, &format!("GET {path}"), &Value::Null, 200).await?["status"];
        ensure!(status["state"] == "failed" && status["reason"].to_string().contains(reason), "{status}");
    }
    let event =
        |kind: &str| json!({ "specversion": "1.0", "source": "/till", "id": kind, "type": kind, "data": 1 });
    request(gateway, "POST /v1/buses/shop", &event("large"), 422).await?;
    request(gateway, "POST /v1/buses/shop", &event("small"), 202).await?;

    let holding = json!({ "sink": "subject:out", "delivery": { "onOutage": "hold" } }).to_string();
    let (status, refusal) = http_request(gateway, &format!("PUT {TRIGGER}"), "", &holding).await?;
    ensure!(status >= 400 && refusal.contains("feature level"), "{status} {refusal}");

    request(gateway, &format!("PUT {TYPE}?force=true"), &json!({ "schema": true }), 200).await?;
    request(gateway, &format!("PUT {TRIGGER}"), &json!({ "sink": "subject:out" }), 200).await?;
    request(gateway, "POST /v1/buses/shop", &event("large"), 202).await?;
    let client = cluster.client(0).await?;
    wait_until("the trigger delivers the event that waited, and the new one", PATIENCE, async || {
        Ok((read_all(&client, "OUT").await?.len() == 2).then_some(()))
    })
    .await
}
