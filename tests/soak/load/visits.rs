//! The clients of the partitioned stream that grows: a publisher for each partition, and one worker for all.

use anyhow::Result;
use async_nats::Client;

use super::writer::{Writer, payload, request, sequence};
use super::{Load, flow};
use crate::POLL_INTERVAL;
use crate::application::VISITS;

const STREAM_NOT_MATCH: u64 = 10060;

/// A site that lacks the partition routes its subject to another, which refuses the publish. The outcome is then unknown.
pub(super) async fn produce(mut writer: Writer<'_>, index: usize, subject: &str) -> Result<()> {
    let stream = writer.stream;
    loop {
        writer.pace().await?;
        if index >= writer.load.route.balancer().visit_partitions {
            continue;
        }
        let id = writer.next_id();
        writer.record_write(&id, subject, payload(&id));
        let attempt = async |client: &Client| {
            let ack = request(client, &id, subject, &[("Nats-Expected-Stream", stream.stream)], payload(&id))
                .await?;
            if ack["error"]["err_code"] == STREAM_NOT_MATCH { Ok(None) } else { sequence(&ack).map(Some) }
        };
        let (ack, seq) = writer.session.retry(stream.account, &format!("publishing {id}"), attempt).await?;
        if seq.is_some() {
            writer.record_ack(&id, ack, seq);
        }
    }
}

pub(super) async fn work(load: &Load) -> Result<()> {
    while load.route.balancer().visit_partitions == 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    flow::work(load, VISITS).await
}
