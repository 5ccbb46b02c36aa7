//! Misbehaving clients of consumers: too many requests, malformed ones, acks of messages never received, and
//! connections that break while a request waits. Other clients are unaffected, and no message is lost.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::stream::Config;
use levee_tests::client::interest_spread;
use levee_tests::raw::Raw;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::fixture::{Ground, Home, bodies, settle_confirmed, take};
use crate::pull::{by_hand, inbox};

/// The idle period after which no more messages are expected.
const QUIET: Duration = Duration::from_millis(500);

fn worker() -> pull::Config {
    pull::Config { durable_name: Some("worker".into()), ..Default::default() }
}

fn next(home: &Home) -> String {
    format!("$JS.API.CONSUMER.MSG.NEXT.{}.worker", home.name)
}

/// Receives `count` messages and any that follow. Returns the status of each, or its payload if it has none.
async fn heard(raw: &mut Raw, count: usize) -> Result<Vec<String>> {
    let messages = raw.messages(count, QUIET).await?;
    let said = messages.iter().map(|message| {
        if message.header.is_empty() { message.payload.clone() } else { message.status().to_owned() }
    });
    Ok(said.collect())
}

/// Waits until no node lists a client of this name.
async fn forgotten(ground: &Ground, name: &str) -> Result<()> {
    for node in ground.cluster.nodes() {
        wait_until(&format!("{} has no client {name}", node.name()), PATIENCE, async || {
            let connz = node.monitoring("/connz").await?;
            let connections = connz["connections"].as_array().context("connections")?;
            Ok(connections.iter().all(|connection| connection["name"] != name).then_some(()))
        })
        .await?;
    }
    interest_spread(&ground.cluster.clients().await?).await
}

pub(crate) async fn requests_beyond_max_waiting_are_refused(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "BEYOND".into(), ..Default::default() }).await?;
    home.pull(pull::Config { max_waiting: 5, ..worker() }).await?;
    let mut raw = by_hand(ground, &home).await?;

    for _ in 0..100 {
        raw.publish(&next(&home), &inbox(&home), "", r#"{"batch":1,"expires":60000000000}"#).await?;
    }
    assert_eq!(heard(&mut raw, 95).await?, vec!["409 Exceeded MaxWaiting"; 95]);

    home.publish_many("a", 6).await?;
    assert_eq!(heard(&mut raw, 5).await?, ["1", "2", "3", "4", "5"]);
    Ok(())
}

pub(crate) async fn malformed_requests_are_answered_and_block_no_client(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "SENSE".into(), ..Default::default() }).await?;
    let consumer = home.pull(worker()).await?;
    let mut raw = by_hand(ground, &home).await?;
    let malformed = [
        "{",
        "{\"batch\":\"x\"}",
        "{\"batch\":1e30,\"no_wait\":true}",
        "{\"batch\":99999999999999999999}",
        "{\"expires\":1.5}",
        "{\"expires\":true}",
    ];
    for body in malformed {
        raw.publish(&next(&home), &inbox(&home), "", body).await?;
        let answer = raw.next_message(PATIENCE).await.context(body)?;
        ensure!(answer.status().starts_with("400 Bad Request"), "{body:?}: {:?}", answer.header);
    }

    // Interpreted leniently: they end at once, or wait.
    let ends = [
        ("{\"batch\":-1,\"no_wait\":true}", "404 No Messages"),
        ("{\"batch\":9223372036854775807,\"no_wait\":true}", "404 No Messages"),
        ("{\"batch\":-9223372036854775808,\"no_wait\":true,\"max_bytes\":-5}", "404 No Messages"),
        ("{\"batch\":1,\"expires\":-1}", "408 Request Timeout"),
        ("{\"batch\":1,\"expires\":-9223372036854775808}", "408 Request Timeout"),
        ("{\"batch\":1,\"expires\":1}", "408 Request Timeout"),
    ];
    for (body, status) in ends {
        raw.publish(&next(&home), &inbox(&home), "", body).await?;
        let answer = raw.next_message(PATIENCE).await.context(body)?;
        ensure!(answer.status().starts_with(status), "{body:?}: {:?}", answer.header);
    }
    for body in [
        "nonsense",
        "[1",
        "\u{0}\u{1}",
        "99999999999999999999",
        "-5",
        "{\"batch\":9223372036854775807,\"expires\":9223372036854775807,\"max_bytes\":9223372036854775807}",
        "{\"batch\":9223372036854775807,\"max_bytes\":9223372036854775807,\"min_pending\":0}",
    ] {
        raw.publish(&next(&home), &inbox(&home), "", body).await?;
    }
    assert_eq!(heard(&mut raw, 0).await?, [""; 0]);

    home.publish_many("a", 4).await?;
    assert_eq!(heard(&mut raw, 4).await?, ["1", "2", "3", "4"]);
    // The requests are dropped with their client, and receive no more messages.
    drop(raw);
    forgotten(ground, &home.name).await?;
    home.publish("a", "5").await?;
    assert_eq!(bodies(&take(&consumer, 1).await?), ["5"]);
    Ok(())
}

pub(crate) async fn acks_of_undelivered_messages_change_nothing(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "STRAY".into(), ..Default::default() }).await?;
    home.publish_many("a", 5).await?;
    let consumer = home.pull(worker()).await?;
    let other = home.pull(pull::Config { durable_name: Some("other".into()), ..Default::default() }).await?;
    let all = pull::Config { durable_name: Some("all".into()), ack_policy: AckPolicy::All, ..worker() };
    let all = home.pull(all).await?;
    let taken = take(&consumer, 2).await?;
    take(&all, 2).await?;
    settle_confirmed(&taken[0], async_nats::jetstream::AckKind::Ack).await?;
    let stream = &home.name;

    let mut strays = vec![
        // Acks of messages that are undelivered, do not exist, or can never exist.
        format!("$JS.ACK.{stream}.worker.1.4.3.1700000000000000000.0"),
        format!("$JS.ACK.{stream}.worker.1.999.999.1700000000000000000.0"),
        format!("$JS.ACK.{stream}.worker.1.18446744073709551615.18446744073709551615.0.0"),
        format!("$JS.ACK.{stream}.all.1.999.999.1700000000000000000.0"),
        format!("$JS.ACK.{stream}.all.1.18446744073709551615.3.1700000000000000000.0"),
        format!("$JS.ACK.{stream}.worker.1.0.0.0.0"),
        // An ack of a message that is already acked.
        taken[0].reply.as_ref().context("a reply")?.to_string(),
        // Acks for another consumer, and for a consumer and a stream that do not exist.
        format!("$JS.ACK.{stream}.other.1.1.1.1700000000000000000.4"),
        format!("$JS.ACK.{stream}.nobody.1.2.2.1700000000000000000.3"),
        format!("$JS.ACK.{stream}-not.worker.1.2.2.1700000000000000000.3"),
        // Malformed ack subjects.
        format!("$JS.ACK.{stream}.worker"),
        format!("$JS.ACK.{stream}.worker.1.2"),
        format!("$JS.ACK.{stream}.worker.x.y.z.1.1"),
        format!("$JS.ACK.{stream}.worker.1.-2.2.1700000000000000000.3"),
        format!("$JS.ACK.{stream}.worker.1.99999999999999999999.2.1700000000000000000.3"),
        "$JS.ACK".into(),
        "$JS.ACK.x".into(),
    ];
    strays.push(format!("$JS.ACK.{stream}.worker.{}", "1.".repeat(200) + "1"));
    for subject in &strays {
        for kind in ["+ACK", "-NAK", "+TERM", "+WPI", "-NAK {\"delay\":", "+NXT", "+NXT {", "what", ""] {
            // A nak or `+NXT` for an acked message is harmless; only acks mark a message as done.
            home.client.publish(subject.clone(), kind.into()).await?;
        }
    }
    home.client.flush().await?;
    tokio::time::sleep(QUIET).await;

    let info = home.stream.consumer_info("worker").await?;
    assert_eq!(
        (info.num_ack_pending, info.num_pending, info.ack_floor.stream_sequence),
        (1, 3, 1),
        "{info:?}"
    );
    let info = home.stream.consumer_info("all").await?;
    assert_eq!(
        (info.num_ack_pending, info.num_pending, info.ack_floor.stream_sequence),
        (2, 3, 0),
        "{info:?}"
    );
    assert_eq!(bodies(&take(&consumer, 3).await?), ["3", "4", "5"]);
    assert_eq!(bodies(&take(&other, 5).await?), ["1", "2", "3", "4", "5"]);
    settle_confirmed(&taken[1], async_nats::jetstream::AckKind::Ack).await?;
    assert_eq!(home.stream.consumer_info("worker").await?.ack_floor.stream_sequence, 2);
    Ok(())
}

pub(crate) async fn a_disconnect_during_a_waiting_request_loses_no_message(ground: &Ground) -> Result<()> {
    let home = ground.stream(Config { name: "BREAKS".into(), ..Default::default() }).await?;
    let consumer = home.pull(worker()).await?;
    for number in 1..=3 {
        let mut raw = by_hand(ground, &home).await?;
        raw.publish(&next(&home), &inbox(&home), "", r#"{"batch":10,"expires":60000000000}"#).await?;
        raw.until_pong().await?;
        wait_until("the request waits", PATIENCE, async || {
            Ok((home.stream.consumer_info("worker").await?.num_waiting >= 1).then_some(()))
        })
        .await?;
        drop(raw);
        forgotten(ground, &home.name).await?;

        home.publish("a", &number.to_string()).await?;

        let message = take(&consumer, 1).await?;
        assert_eq!(bodies(&message), [number.to_string()]);
        settle_confirmed(&message[0], async_nats::jetstream::AckKind::Ack).await?;
    }
    Ok(())
}

pub(crate) async fn a_thousand_requests_of_disconnected_clients_block_no_client(
    ground: &Ground,
) -> Result<()> {
    let home = ground.stream(Config { name: "CROWD".into(), ..Default::default() }).await?;
    let consumer = home.pull(worker()).await?;
    let mut crowd = Vec::new();
    for number in 0..50 {
        let mut raw = Raw::connect(ground.cluster.node(number % ground.replicas).address()).await?;
        raw.hello(&json!({ "name": home.name })).await?;
        for request in 0..20 {
            let inbox = format!("{}-crowd.{number}.{request}", home.name);
            raw.send(format!("SUB {inbox} {request}\r\n").as_bytes()).await?;
            raw.publish(&next(&home), &inbox, "", r#"{"batch":5,"expires":60000000000}"#).await?;
        }
        raw.until_pong().await?;
        crowd.push(raw);
    }

    drop(crowd);
    forgotten(ground, &home.name).await?;

    home.publish_many("a", 20).await?;
    let taken = take(&consumer, 20).await?;
    let expected: Vec<String> = (1..=20).map(|number: u32| number.to_string()).collect();
    assert_eq!(bodies(&taken), expected);
    Ok(())
}
