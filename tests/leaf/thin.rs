//! Mirrors and sources over a link that is slow, or whose queue is long.

use anyhow::{Context as _, Result, ensure};
use futures::{FutureExt as _, StreamExt as _};
use levee_tests::client::api_ok;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::mirrors::{count, create, has, origin, publish, relayed};
use crate::side::Kind::{self, Levee, Nats};
use crate::side::spread;

async fn a_backlog_waits_in_its_stream(hub: Kind) -> Result<()> {
    const NAMES: [&str; 4] = ["A", "B", "C", "D"];
    const PAYLOAD_BYTES: usize = 8000;
    let (hub, edge, relay) = relayed(hub, Levee(1)).await?;
    for name in NAMES {
        create(&edge, json!({ "name": name })).await?;
        publish(&edge, name, 250, PAYLOAD_BYTES).await?;
    }
    spread(&[&hub, &edge]).await?;
    relay.limit_uplink(Some(125_000));

    create(&hub, json!({ "name": "ALL", "sources": NAMES.map(|name| origin(&edge, name)) })).await?;

    wait_until("messages arrive", PATIENCE, async || Ok((count(&hub, "ALL").await? >= 20).then_some(())))
        .await?;
    let links = edge.cluster.node(0).monitoring("/leafz").await?;
    let sent = links["leafs"][0]["out_bytes"].as_u64().context("no link")?;
    let stored = count(&hub, "ALL").await? * PAYLOAD_BYTES as u64;
    ensure!(sent < stored + 4_000_000, "{sent} bytes are sent, and {stored} stored");
    relay.limit_uplink(None);
    has(&hub, "ALL", 1000).await
}

#[tokio::test]
async fn a_backlog_is_not_queued_on_a_thin_link_to_levee() -> Result<()> {
    a_backlog_waits_in_its_stream(Levee(1)).await
}

#[tokio::test]
async fn a_backlog_is_not_queued_on_a_thin_link_to_nats_server() -> Result<()> {
    skip_without!(nats_server);
    a_backlog_waits_in_its_stream(Nats(1)).await
}

/// Two mirrors wait for heartbeats, one of them from a user's consumer. The third waits for the response to its attach.
async fn mirrors_wait_for_a_long_queue(edge: Kind) -> Result<()> {
    const NAMES: [&str; 3] = ["OLD", "USER", "NEW"];
    let (hub, edge, relay) = relayed(Levee(1), edge).await?;
    for name in NAMES {
        create(&edge, json!({ "name": name })).await?;
        publish(&edge, name, 1, 8).await?;
    }
    let config = json!({ "durable_name": "c", "deliver_subject": "to.c", "ack_policy": "flow_control" });
    api_ok(edge.client(), "CONSUMER.CREATE.USER.c", &json!({ "stream_name": "USER", "config": config }))
        .await?;
    let [old, mut user, new] = NAMES.map(|name| json!({ "name": name, "mirror": origin(&edge, name) }));
    user["mirror"]["consumer"] = json!({ "name": "c", "deliver_subject": "to.c" });
    spread(&[&hub, &edge]).await?;
    for (name, config) in [("OLD", old), ("USER", user)] {
        create(&hub, config).await?;
        has(&hub, name, 1).await?;
    }
    let mut requests = hub.client().subscribe("$JS.edge.API.CONSUMER.>").await?;

    relay.limit_uplink(Some(0));
    create(&hub, new).await?;
    for name in NAMES {
        wait_until("the mirror reports the wait", PATIENCE, async || {
            let info = api_ok(hub.client(), &format!("STREAM.INFO.{name}"), &Value::Null).await?;
            Ok(info["mirror"]["error"].to_string().contains("no response on").then_some(()))
        })
        .await?;
        publish(&edge, name, 10, 1000).await?;
    }
    hub.logs("stream 'OLD' failed to copy.*no response on").await?;
    relay.limit_uplink(None);

    for name in NAMES {
        has(&hub, name, 11).await?;
    }
    let attaches: Vec<_> = std::iter::from_fn(|| requests.next().now_or_never().flatten())
        .filter(|request| !is_probe(&request.payload))
        .map(|request| request.subject.to_string())
        .collect();
    ensure!(attaches == ["$JS.edge.API.CONSUMER.CREATE.NEW"], "{attaches:?}");
    Ok(())
}

fn is_probe(body: &[u8]) -> bool {
    serde_json::from_slice::<Value>(body)
        .is_ok_and(|body| body["stream_name"] == "." || body["seq"] == "probe")
}

#[tokio::test]
async fn a_mirror_does_not_attach_again_while_its_messages_are_queued() -> Result<()> {
    skip_without!(nats_server);
    let [levee, nats] = [Levee(1), Nats(1)].map(|edge| Box::pin(mirrors_wait_for_a_long_queue(edge)));
    tokio::try_join!(levee, nats).map(drop)
}
