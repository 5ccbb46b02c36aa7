//! Messages, queue groups and JetStream across links, in every topology.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, consumer, kv, stream};
use async_nats::{Client, HeaderMap, RequestErrorKind, Subscriber};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::api;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::Value;

use crate::side::Kind::{self, Levee, Nats};
use crate::side::{Options, Side, linked, next, spread};

const COUNT: usize = 30;

async fn check(hub: Kind, leaf: Kind) -> Result<()> {
    let (hub, leaf) = linked(hub, leaf).await?;
    each_subscriber_gets_each_message_once(&[&hub, &leaf]).await.context("fan-out")?;
    for (near, far) in [(&hub, &leaf), (&leaf, &hub)] {
        let direction = || format!("from {} to {}", near.name, far.name);
        a_queue_group_gets_each_message_once(near, far).await.context("queue").with_context(direction)?;
        requests_are_answered(near, far).await.context("requests").with_context(direction)?;
        streams_are_reached_by_their_domain(near, far).await.context("JetStream").with_context(direction)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_levee_leaf_of_a_nats_hub() -> Result<()> {
    skip_without!(nats_server);
    check(Nats(1), Levee(1)).await
}

#[tokio::test]
async fn a_nats_leaf_of_a_levee_hub() -> Result<()> {
    skip_without!(nats_server);
    check(Levee(1), Nats(1)).await
}

#[tokio::test]
async fn a_levee_leaf_cluster_of_a_nats_hub_cluster() -> Result<()> {
    skip_without!(nats_server);
    check(Nats(3), Levee(3)).await
}

#[tokio::test]
async fn a_nats_leaf_cluster_of_a_levee_hub_cluster() -> Result<()> {
    skip_without!(nats_server);
    check(Levee(3), Nats(3)).await
}

#[tokio::test]
async fn a_levee_leaf_cluster_of_a_levee_hub_cluster() -> Result<()> {
    check(Levee(3), Levee(3)).await
}

#[tokio::test]
async fn leaves_reach_each_other_through_a_hub_cluster_and_a_chain() -> Result<()> {
    skip_without!(nats_server);
    let hub = Side::start("hub", Levee(3), Options::default()).await?;
    let to_node = |index: usize| Options::remote(&hub.urls("nats://")[index..=index], "");
    let (east, west) = tokio::try_join!(
        Side::start("east", Nats(1), to_node(0)),
        Side::start("west", Levee(1), to_node(1))
    )?;
    let below = Side::start("below", Nats(1), Options::remote(&west.urls("nats://"), "")).await?;

    each_subscriber_gets_each_message_once(&[&hub, &east, &west, &below]).await?;
    a_queue_group_gets_each_message_once(&east, &below).await?;
    streams_are_reached_by_their_domain(&below, &hub).await?;
    streams_are_reached_by_their_domain(&east, &west).await
}

#[tokio::test]
async fn a_dialing_cluster_can_be_the_hub() -> Result<()> {
    skip_without!(nats_server);
    let leaf = Side::start("edge", Nats(1), Options::default()).await?;
    let hub = Side::start("hub", Levee(1), Options::remote(&leaf.urls("nats://"), "hub: true")).await?;
    let other = Side::start("other", Levee(1), Options::remote(&hub.urls("nats://"), "")).await?;

    each_subscriber_gets_each_message_once(&[&hub, &leaf, &other]).await?;
    let links = hub.cluster.node(0).monitoring("/leafz").await?;
    ensure!(
        links["leafs"].as_array().is_some_and(|all| all.iter().all(|link| link["is_spoke"] == false)),
        "{links}"
    );
    Ok(())
}

/// Every node publishes and subscribes. Each publisher's messages must arrive in order, so a duplicate or an echo shows
/// as a repeated number, at the latest in the second round.
pub(crate) async fn each_subscriber_gets_each_message_once(sides: &[&Side]) -> Result<()> {
    let clients: Vec<&Client> = sides.iter().flat_map(|side| &side.clients).collect();
    let (mut subscribers, mut overlapping) = (Vec::new(), Vec::new());
    for client in &clients {
        subscribers.push((client.subscribe("all.*").await?, vec![0; clients.len()]));
        overlapping.push(client.subscribe("all.>").await?);
    }
    spread(sides).await?;
    for round in 0..2 {
        for (from, client) in clients.iter().enumerate() {
            for number in round * COUNT..(round + 1) * COUNT {
                let mut headers = HeaderMap::new();
                if number % 2 == 0 {
                    headers.insert("Number", number.to_string());
                }
                client
                    .publish_with_headers(format!("all.{from}"), headers, number.to_string().into())
                    .await?;
            }
        }
        for (subscriber, expected) in &mut subscribers {
            for _ in 0..COUNT * clients.len() {
                let message = next(subscriber).await?;
                let expected = &mut expected[message.subject["all.".len()..].parse::<usize>()?];
                let header = message.headers.as_ref().and_then(|headers| headers.get("Number"));
                ensure!(message.payload == expected.to_string(), "expected {expected}: {message:?}");
                ensure!(header.is_some() == (*expected % 2 == 0), "{message:?}");
                *expected += 1;
            }
        }
    }
    Ok(())
}

async fn a_queue_group_gets_each_message_once(near: &Side, far: &Side) -> Result<()> {
    let subject = format!("work.{}", far.name);
    let (mut members, mut watchers) = (Vec::new(), Vec::new());
    for client in &far.clients {
        members.push(client.queue_subscribe(subject.clone(), "workers".into()).await?);
        // Plain interest brings the message to nodes whose member was not picked.
        watchers.push(client.subscribe(subject.clone()).await?);
    }
    spread(&[near, far]).await?;
    let mut members = futures::stream::select_all(members);
    let publish = async |round: usize| {
        for number in 0..COUNT {
            near.clients[number % near.clients.len()]
                .publish(subject.clone(), format!("{round}.{number:02}").into())
                .await?;
        }
        anyhow::Ok((0..COUNT).map(|number| format!("{round}.{number:02}")).collect::<Vec<_>>())
    };
    for round in 0..2 {
        let sent = publish(round).await?;
        ensure!(take(&mut members).await? == sent, "round {round}");
    }

    // A member of the publisher's own cluster wins over those behind the link.
    let mut own: Subscriber = near.client().queue_subscribe(subject.clone(), "workers".into()).await?;
    spread(&[near, far]).await?;
    if near.cluster.program().is_levee() || near.clients.len() == 1 {
        let sent = publish(2).await?;
        ensure!(take(&mut own).await? == sent);
    }
    Ok(())
}

/// The next [`COUNT`] payloads, sorted.
async fn take(
    messages: &mut (impl futures::Stream<Item = async_nats::Message> + Unpin),
) -> Result<Vec<String>> {
    let payloads = messages.take(COUNT).map(|message| String::from_utf8_lossy(&message.payload).into_owned());
    let mut payloads: Vec<String> = tokio::time::timeout(PATIENCE, payloads.collect()).await?;
    payloads.sort();
    Ok(payloads)
}

async fn requests_are_answered(near: &Side, far: &Side) -> Result<()> {
    let (subject, server) = (format!("ask.{}", far.name), far.clients.last().context("a node")?);
    let mut requests = server.subscribe(subject.clone()).await?;
    spread(&[near, far]).await?;
    for client in &near.clients {
        let respond = async {
            let request = next(&mut requests).await?;
            anyhow::Ok(server.publish(request.reply.context("a reply subject")?, request.payload).await?)
        };
        let (response, ()) =
            tokio::try_join!(async { Ok(client.request(subject.clone(), "hi".into()).await?) }, respond)?;
        ensure!(response.payload == "hi");
    }

    requests.unsubscribe().await?;
    spread(&[near, far]).await?;
    let refused = near.client().request(subject, "".into()).await;
    ensure!(
        refused.as_ref().is_err_and(|error| error.kind() == RequestErrorKind::NoResponders),
        "{refused:?}"
    );
    Ok(())
}

async fn streams_are_reached_by_their_domain(near: &Side, far: &Side) -> Result<()> {
    let contexts: Vec<_> =
        near.clients.iter().map(|client| jetstream::with_domain(client.clone(), far.name)).collect();
    let (name, subject) = (format!("AT_{}", far.name), format!("stored.{}", far.name));
    let config = stream::Config {
        name: name.clone(),
        subjects: vec![subject.clone()],
        num_replicas: far.clients.len(),
        allow_direct: true,
        ..stream::Config::default()
    };
    let mut stream = contexts[0].create_stream(config).await?;
    // With these subscribers, a hub sends each message to every node of a leaf cluster.
    let mut watchers = Vec::new();
    for client in &far.clients {
        watchers
            .push((client.subscribe(subject.clone()).await?, client.subscribe("$JS.*.API.STREAM.>").await?));
    }
    spread(&[near, far]).await?;

    for number in 1..=COUNT {
        let ack = contexts[number % contexts.len()]
            .publish(subject.clone(), number.to_string().into())
            .await?
            .await?;
        ensure!((ack.sequence, ack.domain.as_str()) == (number as u64, far.name), "{ack:?}");
    }
    ensure!(stream.info().await?.state.messages == COUNT as u64);
    ensure!(stream.direct_get(2).await?.payload == "2");
    let own = api(near.client(), &format!("STREAM.INFO.{name}"), &Value::Null).await?;
    ensure!(own["error"]["err_code"] == 10059, "$JS.API stays on its side: {own}");

    let pull = consumer::pull::Config { durable_name: Some("pull".into()), ..Default::default() };
    let mut pull = stream.create_consumer(pull).await?;
    let deliver_subject = near.client().new_inbox();
    let push =
        stream.create_consumer(consumer::push::Config { deliver_subject, ..Default::default() }).await?;
    let pulled = pull.messages().await?.map_err(anyhow::Error::from).boxed();
    for mut messages in [pulled, push.messages().await?.map_err(anyhow::Error::from).boxed()] {
        for number in 1..=COUNT {
            let message =
                tokio::time::timeout(PATIENCE, messages.next()).await?.context("the consumer ended")??;
            ensure!(
                message.subject.as_str() == subject && message.payload == number.to_string(),
                "{message:?}"
            );
            message.double_ack().await.map_err(|error| anyhow::anyhow!("ack {number}: {error}"))?;
        }
    }
    wait_until("the acks count", PATIENCE, async || {
        Ok((pull.info().await?.ack_floor.stream_sequence == COUNT as u64).then_some(()))
    })
    .await?;

    let bucket = contexts[0].create_key_value(kv::Config { bucket: name, ..kv::Config::default() }).await?;
    spread(&[near, far]).await?;
    ensure!(bucket.put("key", "value".into()).await? == 1);
    ensure!(bucket.get("key").await?.is_some_and(|value| value == "value"));
    Ok(())
}
