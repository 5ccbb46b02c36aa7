//! The HTTP clients: a sender of events, and the webhook that a trigger delivers them to.

use anyhow::{Result, ensure};
use levee_tests::webhook::Webhook;
use serde_json::Value;

use super::Load;
use super::writer::{Writer, sequence};
use crate::application::WEBHOOK_SECRET;
use crate::history::{Name, is_poison};

pub(super) async fn send(mut writer: Writer<'_>) -> Result<()> {
    loop {
        writer.pace().await?;
        let id = writer.next_id();
        let headers = format!(
            "Content-Type: text/plain\r\nce-specversion: 1.0\r\nce-type: sale\r\nce-source: /shop\r\nce-id: {id}\r\n"
        );
        writer.record_write(&id, "bus.shop.sale", id.clone().into());
        let (ack, body) =
            writer.load.route.http(writer.stream.account, "POST /v1/buses/shop", &headers, &id).await?;
        writer.record_ack(&id, ack, Some(sequence(&serde_json::from_str::<Value>(&body)?)?));
    }
}

/// Fails some requests, which the trigger must retry, and refuses poison events for good.
pub(super) async fn receive(load: &Load, stream: Name, webhook: &Webhook) -> Result<()> {
    let respond = |head: &str, id: &str| {
        ensure!(head.contains(&format!("Bearer {WEBHOOK_SECRET}")), "{id} came without the secret: {head}");
        if rand::random_bool(0.2) {
            return Ok(503);
        }
        load.record_delivery(load.route.active(), stream, id, None, id.as_bytes());
        Ok(if is_poison(id) { 400 } else { 204 })
    };
    webhook.serve(respond).await
}
