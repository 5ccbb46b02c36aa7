//! Mirrors and sources across domains, over a link that is cut while they copy.

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::{self, consumer};
use bytes::Bytes;
use futures::StreamExt as _;
use levee_tests::client::api_ok;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::relay::Relay;
use crate::side::Kind::{self, Levee, Nats};
use crate::side::{Options, Side, linked, spread};

/// More than a flow control window in all.
const COUNT: u64 = 300;
const PAYLOAD_BYTES: usize = 10_000;

pub(crate) async fn create(side: &Side, mut config: Value) -> Result<()> {
    config["num_replicas"] = side.clients.len().into();
    let name = config["name"].as_str().unwrap_or_default();
    api_ok(side.client(), &format!("STREAM.CREATE.{name}"), &config).await.map(drop)
}

pub(crate) fn origin(side: &Side, stream: &str) -> Value {
    json!({ "name": stream, "external": { "api": format!("$JS.{}.API", side.name) } })
}

fn payload(number: u64, bytes: usize) -> Bytes {
    number.to_be_bytes().repeat(bytes / 8).into()
}

pub(crate) async fn publish(side: &Side, subject: &str, count: u64, bytes: usize) -> Result<()> {
    let (context, mut acks) = (jetstream::new(side.client().clone()), Vec::new());
    for number in 0..count {
        let payload = payload(number, bytes);
        let headers = HeaderMap::from_iter([("Number".parse()?, number.to_string().parse()?)]);
        acks.push(context.publish_with_headers(subject.to_owned(), headers, payload).await?);
    }
    for ack in acks {
        ack.await?;
    }
    Ok(())
}

pub(crate) async fn count(side: &Side, stream: &str) -> Result<u64> {
    let info = api_ok(side.client(), &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    Ok(info["state"]["messages"].as_u64().unwrap_or_default())
}

/// Everything that a mirror must preserve of a message.
#[derive(Debug, PartialEq)]
struct Stored {
    sequence: u64,
    time: time::OffsetDateTime,
    subject: String,
    headers: Option<HeaderMap>,
    payload: Bytes,
}

async fn contents(side: &Side, stream: &str) -> Result<Vec<Stored>> {
    let (context, config) = (jetstream::new(side.client().clone()), consumer::pull::OrderedConfig::default());
    let mut messages = context.get_stream(stream).await?.create_consumer(config).await?.messages().await?;
    let mut all = Vec::new();
    for _ in 0..count(side, stream).await? {
        let message =
            tokio::time::timeout(PATIENCE, messages.next()).await?.context("the consumer ended")??;
        let info = message.info().map_err(|error| anyhow!("{error}"))?;
        let (sequence, time) = (info.stream_sequence, info.published);
        let async_nats::Message { subject, headers, payload, .. } = message.message;
        all.push(Stored { sequence, time, subject: subject.to_string(), headers, payload });
    }
    Ok(all)
}

pub(crate) async fn has(side: &Side, stream: &str, messages: u64) -> Result<()> {
    wait_until(&format!("{stream} at {} has {messages} messages", side.name), PATIENCE, async || {
        let found = count(side, stream).await?;
        ensure!(found == messages, "it has {found}");
        Ok(Some(()))
    })
    .await
}

/// A hub and a leaf whose links pass a relay.
pub(crate) async fn relayed(hub: Kind, leaf: Kind) -> Result<(Side, Side, Relay)> {
    let hub = Side::start("hub", hub, Options::default()).await?;
    let relay = Relay::to(hub.addresses()).await?;
    let leaf =
        Side::start("edge", leaf, Options::remote(&relay.urls, "ignore_discovered_servers: true")).await?;
    Ok((hub, leaf, relay))
}

/// Publishes [`COUNT`] messages, and cuts the link when a quarter of them has crossed to `COPY`.
async fn publish_through_a_cut(relay: &Relay, from: &Side, to: &Side, subject: &str) -> Result<()> {
    relay.cut_after(COUNT * PAYLOAD_BYTES as u64 / 4);
    publish(from, subject, COUNT, PAYLOAD_BYTES).await?;
    wait_until("the link is cut", PATIENCE, async || Ok(relay.is_cut().then_some(()))).await?;
    ensure!(count(to, "COPY").await? < COUNT / 2, "the cut came too late");
    relay.heal();
    Ok(())
}

/// Each side mirrors a stream of the other.
async fn mirrors_survive_a_cut(hub: Kind, leaf: Kind) -> Result<()> {
    let (hub, leaf, relay) = relayed(hub, leaf).await?;
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        create(from, json!({ "name": "ORIGIN", "subjects": [format!("{}.>", from.name)] })).await?;
        publish(from, &format!("{}.before", from.name), 10, 100).await?;
        for seq in [1, 7] {
            api_ok(from.client(), "STREAM.MSG.DELETE.ORIGIN", &json!({ "seq": seq, "no_erase": true }))
                .await?;
        }
        spread(&[from, to]).await?;
        create(to, json!({ "name": "COPY", "mirror": origin(from, "ORIGIN") })).await?;
        has(to, "COPY", 8).await?;

        publish_through_a_cut(&relay, from, to, &format!("{}.during", from.name)).await?;

        has(to, "COPY", 8 + COUNT).await?;
        let info = api_ok(from.client(), "CONSUMER.NAMES.ORIGIN", &Value::Null).await?;
        ensure!(info["total"] == 0, "a mirror's consumer is not listed: {info}");
        let (original, copied) = tokio::try_join!(contents(from, "ORIGIN"), contents(to, "COPY"))?;
        let difference = original.iter().zip(&copied).find(|(one, other)| one != other);
        ensure!(original == copied, "at {}: {difference:?}", to.name);
    }
    Ok(())
}

#[tokio::test]
async fn between_a_nats_hub_and_a_levee_leaf() -> Result<()> {
    skip_without!(nats_server);
    mirrors_survive_a_cut(Nats(1), Levee(1)).await
}

#[tokio::test]
async fn between_a_levee_hub_and_a_nats_leaf() -> Result<()> {
    skip_without!(nats_server);
    mirrors_survive_a_cut(Levee(1), Nats(1)).await
}

#[tokio::test]
async fn between_a_nats_hub_and_a_levee_leaf_cluster() -> Result<()> {
    skip_without!(nats_server);
    mirrors_survive_a_cut(Nats(1), Levee(3)).await
}

#[tokio::test]
async fn between_a_levee_hub_cluster_and_a_nats_leaf() -> Result<()> {
    skip_without!(nats_server);
    mirrors_survive_a_cut(Levee(3), Nats(1)).await
}

#[tokio::test]
async fn sources_drain_work_queues_across_a_cut_and_lose_nothing() -> Result<()> {
    skip_without!(nats_server);
    let (hub, leaf, relay) = relayed(Levee(1), Nats(1)).await?;
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        let subject = format!("{}.job", from.name);
        create(from, json!({ "name": "JOBS", "subjects": [subject], "retention": "workqueue" })).await?;
        publish(from, &subject, 1, 8).await?;
        spread(&[from, to]).await?;
        create(to, json!({ "name": "COPY", "sources": [origin(from, "JOBS")] })).await?;
        has(to, "COPY", 1).await?;

        publish_through_a_cut(&relay, from, to, &subject).await?;

        has(to, "COPY", 1 + COUNT).await?;
        has(from, "JOBS", 0).await?;
        let copied = contents(to, "COPY").await?.into_iter().skip(1).map(|stored| stored.payload);
        ensure!(copied.eq((0..COUNT).map(|number| payload(number, PAYLOAD_BYTES))), "at {}", to.name);
    }
    Ok(())
}

#[tokio::test]
async fn a_nats_source_starts_again_when_its_levee_origin_is_created_anew() -> Result<()> {
    skip_without!(nats_server);
    let (hub, leaf) = linked(Levee(1), Nats(1)).await?;
    let config = json!({ "name": "ORIGIN", "subjects": ["origin"] });
    create(&hub, config.clone()).await?;
    publish(&hub, "origin", 5, 10).await?;
    create(&leaf, json!({ "name": "ALL", "sources": [origin(&hub, "ORIGIN")] })).await?;
    has(&leaf, "ALL", 5).await?;

    api_ok(hub.client(), "STREAM.DELETE.ORIGIN", &Value::Null).await?;
    create(&hub, config).await?;
    publish(&hub, "origin", 3, 10).await?;

    has(&leaf, "ALL", 8).await
}

/// Two accounts that lack `$JS.FC.>`. `BILLING` reaches the API under `prefix` in `SHOP` as `JS.shop.API`.
fn accounts(prefix: &str, anonymous: &str) -> String {
    format!(
        "accounts {{
          SHOP {{
            jetstream: enabled, users [{{ user: shop, password: p }}]
            exports [{{ service: '{prefix}.CONSUMER.>', response_type: stream }}, {{ stream: 'to.billing.>' }}]
          }}
          BILLING {{
            jetstream: enabled, users [{{ user: billing, password: p }}]
            imports [
              {{ service {{ account: SHOP, subject: '{prefix}.CONSUMER.>' }}, to: 'JS.shop.API.CONSUMER.>' }}
              {{ stream {{ account: SHOP, subject: 'to.billing.>' }} }}
            ]
          }}
        }}
        no_auth_user: {anonymous}"
    )
}

/// The origin would wait a minute for a flow control reply, which is longer than [`has`] does.
async fn a_small_mirror_is_complete(hub: &Side, leaf: &Side) -> Result<()> {
    create(hub, json!({ "name": "ORDERS" })).await?;
    publish(hub, "ORDERS", 20, PAYLOAD_BYTES).await?;
    wait_until("the leaf is linked", PATIENCE, async || {
        Ok(Some(leaf.client().request("JS.shop.API.CONSUMER.NAMES.ORDERS", "".into()).await?))
    })
    .await?;
    let external = json!({ "api": "JS.shop.API", "deliver": "to.billing" });
    create(leaf, json!({ "name": "COPY", "mirror": { "name": "ORDERS", "external": external } })).await?;
    has(leaf, "COPY", 20).await
}

#[tokio::test]
async fn a_small_mirror_needs_no_import_of_flow_control_on_either_side() -> Result<()> {
    skip_without!(nats_server);
    let hub = Side::start("hub", Levee(1), Options::extra(&accounts("$JS.API", "shop"))).await?;
    let leaf = Side::start("edge", Nats(1), Options::remote(&hub.urls("nats://billing:p@"), "")).await?;
    a_small_mirror_is_complete(&hub, &leaf).await.context("with the imports at the hub")?;

    let hub = Side::start("hub", Levee(1), Options::default()).await?;
    let remote = Options::remote(&hub.urls("nats://"), "account: SHOP");
    let leaf = Side::start("edge", Levee(1), Options { extra: accounts("$JS.hub.API", "billing"), ..remote })
        .await?;
    a_small_mirror_is_complete(&hub, &leaf).await.context("with the imports at the leaf")
}
