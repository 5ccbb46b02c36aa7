//! The HTTP clients: a sender of events, and the webhook that a trigger delivers them to.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use levee_tests::client::http_request;
use levee_tests::sites::{ATTEMPT_TIMEOUT, Side};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use super::ledger::Seen;
use super::{Application, PAUSE};

const SECRET: &str = "only-east-was-told";
const JSON: &str = "Content-Type: application/json\r\n";

/// Creates the bus and its trigger in east.
pub(super) async fn create(application: &Application) -> Result<()> {
    let sink = application.webhook.url()?;
    let trigger = json!({ "sink": sink, "from": "all", "auth": { "bearer": SECRET } });
    for (target, body) in
        [("PUT /v1/buses/shop", json!({})), ("PUT /v1/buses/shop/triggers/billing", trigger)]
    {
        wait_until(target, PATIENCE, async || {
            request(application.listeners.gateway(Side::East), target, JSON, &body.to_string())
                .await
                .map(Some)
        })
        .await?;
    }
    Ok(())
}

pub(super) async fn send(application: &Application) -> Result<()> {
    for number in (1_u64..).take_while(|_| !application.is_stopped.get()) {
        let id = format!("event-{number}");
        let headers = format!(
            "Content-Type: text/plain\r\nce-specversion: 1.0\r\nce-type: sale\r\nce-source: /shop\r\nce-id: {id}\r\n"
        );
        let post = async |side| {
            request(application.listeners.gateway(side), "POST /v1/buses/shop", &headers, &id).await
        };
        application.route.retry(&format!("{id} is accepted"), post).await?;
        application.ledger.record(Seen::EventAcknowledged, &id);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Sends one request, whose status must be 2xx.
async fn request(gateway: SocketAddr, target: &str, headers: &str, body: &str) -> Result<()> {
    let response = tokio::time::timeout(ATTEMPT_TIMEOUT, http_request(gateway, target, headers, body)).await;
    let (status, body) = response??;
    ensure!(status / 100 == 2, "{status} {body}");
    Ok(())
}

/// Accepts events for ever.
pub(super) async fn receive(Application { webhook, ledger, .. }: &Application) -> Result<()> {
    let accept = |head: &str, event: &str| {
        ensure!(head.contains(&format!("Bearer {SECRET}")), "{event} came without the secret: {head}");
        ledger.record(Seen::EventDelivered, event);
        Ok(204)
    };
    webhook.serve(accept).await
}
