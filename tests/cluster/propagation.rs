//! Propagation between nodes: interest, queue groups, requests, addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::raw::{Frame, Message, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// How long to check that no message arrives.
const QUIET: Duration = Duration::from_millis(300);

/// A raw connection whose INFOs have been consumed.
async fn on(cluster: &Cluster, node: usize) -> Result<Raw> {
    let mut raw = Raw::connect(cluster.node(node).address()).await?;
    raw.hello(&json!({})).await?;
    Ok(raw)
}

fn payloads(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(|message| message.payload.as_str()).collect()
}

/// The messages that each member receives, out of `count` in total.
async fn shared(members: &mut [Raw], count: usize) -> Result<Vec<Vec<u32>>> {
    let mut heard: Vec<Vec<u32>> = vec![Vec::new(); members.len()];
    wait_until("all messages arrive", PATIENCE, async || {
        for (member, heard) in members.iter_mut().zip(&mut heard) {
            for message in member.messages(0, QUIET).await? {
                heard.push(message.payload.parse()?);
            }
        }
        Ok((heard.iter().map(Vec::len).sum::<usize>() >= count).then_some(()))
    })
    .await?;
    Ok(heard)
}

#[tokio::test]
async fn interest_is_propagated_and_withdrawn() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let (mut here, mut there) = (on(cluster, 0).await?, on(cluster, 2).await?);
    there.send(b"SUB spread.* 1\r\n").await?;
    there.until_pong().await?;
    here.reaches("spread.a", &mut [&mut there]).await?;

    for number in 0..50 {
        here.publish("spread.b", "", "", &number.to_string()).await?;
    }
    let heard = there.messages(50, QUIET).await?;
    assert_eq!(payloads(&heard), (0..50).map(|number| number.to_string()).collect::<Vec<_>>());

    there.send(b"UNSUB 1\r\n").await?;
    there.until_pong().await?;
    wait_until("nobody is interested", PATIENCE, async || {
        let answer = here.request("spread.c", "", "").await?;
        Ok((answer.status() == "503").then_some(()))
    })
    .await
}

#[tokio::test]
async fn interest_of_a_disconnected_client_is_withdrawn() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let mut here = on(cluster, 0).await?;
    let mut there = on(cluster, 1).await?;
    there.send(b"SUB gone 1\r\n").await?;
    there.until_pong().await?;
    here.reaches("gone", &mut [&mut there]).await?;

    drop(there);

    wait_until("nobody is interested", PATIENCE, async || {
        let answer = here.request("gone", "", "").await?;
        Ok((answer.status() == "503").then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_queue_group_delivers_once_in_the_cluster() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let mut members = Vec::new();
    for node in 0..3 {
        let mut member = on(cluster, node).await?;
        member.send(b"SUB work group 1\r\n").await?;
        member.until_pong().await?;
        members.push(member);
    }
    // Interest of plain subscriptions and queue groups propagates in order, so this shows that the groups are
    // known.
    let mut publisher = on(cluster, 0).await?;
    for node in 1..3 {
        let mut outside = on(cluster, node).await?;
        outside.send(format!("SUB work.{node} 1\r\n").as_bytes()).await?;
        outside.until_pong().await?;
        publisher.reaches(&format!("work.{node}"), &mut [&mut outside]).await?;
    }

    for number in 0..60 {
        publisher.publish("work", "", "", &number.to_string()).await?;
    }

    let heard = shared(&mut members, 60).await?;
    ensure!(heard.iter().all(|heard| !heard.is_empty()), "one member got nothing of 60 messages");
    assert_eq!(heard.iter().map(Vec::len).sum::<usize>(), 60, "{heard:?}");

    // Without a local member, each message goes to exactly one remote member.
    members[0].send(b"UNSUB 1\r\n").await?;
    members[0].until_pong().await?;
    for number in 0..60 {
        publisher.publish("work", "", "", &number.to_string()).await?;
    }
    let heard = shared(&mut members[1..], 60).await?;
    ensure!(heard.iter().all(|heard| !heard.is_empty()), "one member got nothing of 60 messages");
    let mut all = heard.concat();
    all.sort_unstable();
    assert_eq!(all, (0..60).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn a_group_and_a_plain_subscription_on_another_node_each_get_one() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let mut there = on(cluster, 1).await?;
    there.send(b"SUB both g 1\r\nSUB both 2\r\nSUB both g 3\r\nSUB both h 4\r\n").await?;
    there.until_pong().await?;
    let mut here = on(cluster, 0).await?;
    here.reaches("both", &mut [&mut there]).await?;

    here.publish("both", "", "", "x").await?;

    let heard = there.messages(3, QUIET).await?;
    let sids: BTreeSet<&str> = heard.iter().map(|message| message.sid.as_str()).collect();
    ensure!(
        heard.len() == 3 && sids.contains("2") && sids.contains("4"),
        "one for the subscription and one for each group: {heard:?}"
    );
    Ok(())
}

#[tokio::test]
async fn requests_are_answered_across_nodes_also_when_the_inbox_is_new() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let service = cluster.client(2).await?;
    let mut requests = service.subscribe("service").await?;
    service.flush().await?;
    let answering = tokio::spawn(async move {
        use futures::StreamExt as _;
        while let Some(request) = requests.next().await {
            let Some(reply) = request.reply else { continue };
            service.publish(reply, request.payload).await?;
        }
        anyhow::Ok(())
    });
    let mut here = on(cluster, 0).await?;
    wait_until("the service is known", PATIENCE, async || {
        Ok((here.request("service", "", "?").await?.payload == "?").then_some(()))
    })
    .await?;

    // Each request has its own subscription, sent in the same write.
    for number in 0..50 {
        let answer = here.request("service", "", &number.to_string()).await?;
        assert_eq!(answer.payload, number.to_string());
    }
    answering.abort();
    Ok(())
}

#[tokio::test]
async fn no_responders_is_sent_once_and_only_if_there_are_none_in_the_cluster() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let mut here = on(cluster, 0).await?;
    here.send(b"SUB reply 1\r\n").await?;
    here.publish("nobody", "reply", "", "").await?;
    let told = here.messages(1, QUIET).await?;
    assert!(
        matches!(&told[..], [message]
            if message.status() == "503" && message.header.contains("Nats-Subject: nobody")),
        "{told:?}"
    );

    // A remote subscriber that does not reply still counts as a responder, so no status is sent.
    let mut there = on(cluster, 1).await?;
    there.send(b"SUB silent 1\r\n").await?;
    there.until_pong().await?;
    here.reaches("silent", &mut [&mut there]).await?;
    here.publish("silent", "reply", "", "?").await?;
    assert_eq!(payloads(&there.messages(1, QUIET).await?), ["?"]);
    assert!(here.messages(0, QUIET).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn every_node_advertises_all_nodes_to_its_clients() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let all: BTreeSet<String> = cluster.nodes().iter().map(|node| node.address().to_owned()).collect();

    for node in cluster.nodes() {
        wait_until("INFO lists all nodes", PATIENCE, async || {
            let raw = Raw::connect(node.address()).await?;
            let urls: BTreeSet<String> =
                serde_json::from_value(raw.info()["connect_urls"].clone()).context("connect_urls")?;
            ensure!(urls == all, "{urls:?}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn connected_clients_are_notified_of_nodes_that_join_and_leave() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    let mut raw = on(&cluster, 0).await?;
    let gone = cluster.node(2).address().to_owned();
    raw.until_quiet(QUIET).await?;

    cluster.kill(2)?;
    hears(&mut raw, |urls| !urls.contains(&gone)).await.context("of one that died")?;

    cluster.start(2)?;
    hears(&mut raw, |urls| urls.contains(&gone)).await.context("of one that came back")
}

/// Waits for an INFO whose `connect_urls` satisfy `so`.
async fn hears(raw: &mut Raw, so: impl Fn(&BTreeSet<String>) -> bool) -> Result<()> {
    wait_until("an INFO says so", PATIENCE, async || {
        let Some(Frame::Info(info)) = raw.next(Duration::from_secs(1)).await? else { return Ok(None) };
        let info: Value = serde_json::from_str(&info)?;
        let urls: BTreeSet<String> = serde_json::from_value(info["connect_urls"].clone()).unwrap_or_default();
        Ok(so(&urls).then_some(()))
    })
    .await
}

#[tokio::test]
async fn an_api_request_is_answered_once_through_any_node() -> Result<()> {
    let cluster = &Cluster::three_steady().await?;
    let create = json!({ "name": "ONCE", "subjects": ["once.>"], "num_replicas": 3 }).to_string();
    let consumer =
        json!({ "stream_name": "ONCE", "config": { "durable_name": "c", "ack_policy": "explicit" } })
            .to_string();
    on(cluster, 0).await?.request_json("$JS.API.STREAM.CREATE.ONCE", &create).await?;

    for node in 0..3 {
        let mut raw = on(cluster, node).await?;
        raw.send(format!("SUB answers.{node} 1\r\n").as_bytes()).await?;
        for (subject, payload) in [
            ("$JS.API.INFO", ""),
            ("$JS.API.STREAM.INFO.ONCE", ""),
            ("$JS.API.STREAM.INFO.NONE", ""),
            ("$JS.API.STREAM.NAMES", ""),
            ("$JS.API.STREAM.LIST", ""),
            ("$JS.API.STREAM.CREATE.ONCE", &create),
            ("$JS.API.STREAM.MSG.GET.ONCE", r#"{"seq":1}"#),
            ("$JS.API.CONSUMER.DURABLE.CREATE.ONCE.c", &consumer),
            ("$JS.API.CONSUMER.INFO.ONCE.c", ""),
            ("$JS.API.CONSUMER.NAMES.ONCE", ""),
            ("$JS.API.CONSUMER.DELETE.ONCE.c", ""),
            ("once.a", "stored"),
        ] {
            raw.publish(subject, &format!("answers.{node}"), "", payload).await?;
            let first = raw.next_message(PATIENCE).await.with_context(|| subject.to_owned())?;
            let more = raw.messages(0, QUIET).await?;
            assert!(more.is_empty(), "{subject} was answered {} and then {more:?}", first.payload);
            ensure!(first.payload.starts_with('{'), "{subject} was answered {first:?}");
        }
    }
    Ok(())
}
