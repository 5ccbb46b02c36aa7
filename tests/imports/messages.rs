//! Core messages through imports and mappings.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use levee_tests::raw::{Frame, Raw};
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use crate::fixture::{raw, start};

const QUIET: Duration = Duration::from_millis(300);

const ACCOUNTS: &str = r#"accounts {
  A {
    users [{ user: a, password: a }]
    exports [
      { stream: "news.>" }
      { service: "help.*", latency: { subject: latency, sampling: 100% } }
      { service: slow, response_threshold: "1s", latency: latency }
    ]
    mappings {
      canary: [{ destination: "canary.new", weight: 20% }]
      lossy: [{ destination: lossy, weight: 50% }]
      dice: "dice.{{random(4)}}"
    }
  }
  B {
    users [{ user: b, password: b }]
    imports [
      { stream { account: A, subject: "news.>" }, prefix: from }
      { service { account: A, subject: "help.*" }, to: "ask.*" }
      { service { account: A, subject: slow } }
    ]
  }
  C { users [{ user: c, password: c }], imports [{ service { account: A, subject: "help.*" } }] }
  D { users [{ user: any, password: any }], jetstream: enabled }
}
no_auth_user: any"#;

async fn subjects(raw: &mut Raw) -> Result<Vec<String>> {
    let frames = raw.until_pong().await?;
    let messages = frames.into_iter().filter_map(|frame| match frame {
        Frame::Message(message) => Some(message.subject),
        _ => None,
    });
    Ok(messages.collect())
}

#[tokio::test]
async fn an_imported_stream_reaches_other_servers_once_and_in_order() -> Result<()> {
    let cluster = start(3, ACCOUNTS).await?;
    let mut a = raw(&cluster, 0, "a", "").await?;
    let mut plain = raw(&cluster, 1, "b", "SUB from.news.* q 2\r\nSUB from.> 1\r\n").await?;
    let mut outsider = raw(&cluster, 1, "c", "SUB > 1\r\n").await?;
    a.reaches("news.probe.x", &mut [&mut plain]).await?;
    let mut member = raw(&cluster, 2, "b", "SUB from.news.* q 1\r\nSUB from.news.other.x 2\r\n").await?;
    a.reaches("news.other.x", &mut [&mut plain, &mut member]).await?;

    for number in 0..200 {
        a.publish("news.1", "", "", &number.to_string()).await?;
        a.publish("private", "", "", "").await?;
    }
    a.publish("news.other.x", "", "", "end").await?;

    let (mut in_order, mut of_group) = (Vec::new(), Vec::new());
    for (raw, group_sid) in [(&mut plain, "2"), (&mut member, "1")] {
        loop {
            let message = raw.next_message(PATIENCE).await?;
            if message.payload == "end" {
                break;
            }
            ensure!(message.subject == "from.news.1", "{message:?}");
            let list = if message.sid == group_sid { &mut of_group } else { &mut in_order };
            list.push(message.payload.parse::<usize>()?);
        }
    }
    of_group.sort_unstable();
    ensure!(in_order == Vec::from_iter(0..200) && of_group == in_order, "{in_order:?} {of_group:?}");
    ensure!(subjects(&mut outsider).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_response_returns_from_another_server_and_cannot_be_forged() -> Result<()> {
    let cluster = start(3, ACCOUNTS).await?;
    let mut service = raw(&cluster, 1, "a", "SUB help.* 1\r\n").await?;
    let mut observer = raw(&cluster, 0, "a", "SUB latency 1\r\n").await?;
    let mut b = raw(&cluster, 0, "b", "SUB inbox 1\r\n").await?;
    let mut c = raw(&cluster, 0, "c", "").await?;
    b.reaches("ask.probe", &mut [&mut service]).await?;
    observer.until_quiet(QUIET).await?;

    b.publish("ask.me", "inbox", "NATS/1.0\r\nnats-request-info: forged\r\n\r\n", "question").await?;
    let request = service.next_message(PATIENCE).await?;
    ensure!(request.subject == "help.me" && request.reply.starts_with("_R_."), "{request:?}");
    ensure!(request.header.contains(r#"Nats-Request-Info: {"acc":"B","rtt":"#), "{request:?}");
    ensure!(!request.header.contains("forged"), "{request:?}");

    // Neither another importer, nor the requester, nor a guess in the exporter's account can respond.
    let guessed = format!("{}1", request.reply);
    for (forger, subject) in [(&mut c, &request.reply), (&mut b, &request.reply), (&mut service, &guessed)] {
        forger.publish(subject, "", "", "forged").await?;
        ensure!(subjects(forger).await?.is_empty());
    }
    c.publish("help.me", &request.reply, "", "").await?;
    ensure!(format!("{:?}", c.until_pong().await?).contains("Publish with Reply of"));
    cluster.node(0).logs("the refusal", PATIENCE, "Publish with Reply of").await?;
    for answer in ["answer", "second"] {
        service.publish(&request.reply, "", "", answer).await?;
    }

    let responses = b.messages(1, QUIET).await?;
    ensure!(responses.len() == 1 && responses[0].payload == "answer", "{responses:?}");
    let event: Value = serde_json::from_str(&observer.next_message(PATIENCE).await?.payload)?;
    ensure!(event["status"] == 200 && event["requestor"]["acc"] == "B", "{event}");
    ensure!(
        event["total"].as_u64() >= event["service"].as_u64() && event["service"].as_u64() > Some(0),
        "{event}"
    );
    Ok(())
}

#[tokio::test]
async fn a_reply_subject_expires_at_the_exports_threshold() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let mut service = raw(&cluster, 0, "a", "SUB slow 1\r\nSUB latency 2\r\n").await?;
    let mut b = raw(&cluster, 0, "b", "SUB inbox 1\r\n").await?;

    b.publish("slow", "inbox", "", "").await?;
    let request = service.next_message(PATIENCE).await?;
    let event: Value = serde_json::from_str(&service.next_message(PATIENCE).await?.payload)?;
    service.publish(&request.reply, "", "", "late").await?;
    service.until_pong().await?;

    ensure!(event["status"] == 504, "{event}");
    ensure!(subjects(&mut b).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn weights_and_random_buckets_are_drawn_for_each_message() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let mut a = raw(&cluster, 0, "a", "SUB > 1\r\n").await?;

    a.send("PUB canary 0\r\n\r\nPUB lossy 0\r\n\r\nPUB dice 0\r\n\r\n".repeat(2000).as_bytes()).await?;

    let seen = subjects(&mut a).await?;
    let count = |subject: &str| seen.iter().filter(|seen| *seen == subject).count();
    // Each range is more than seven standard deviations wide on both sides.
    ensure!((270..530).contains(&count("canary.new")) && count("canary.new") + count("canary") == 2000);
    ensure!((840..1160).contains(&count("lossy")), "{}", count("lossy"));
    ensure!((0..4).all(|bucket| (360..640).contains(&count(&format!("dice.{bucket}")))));
    Ok(())
}

#[tokio::test]
async fn a_reload_changes_imports_and_mappings_under_connected_clients() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let mut a = raw(&cluster, 0, "a", "SUB help.* 1\r\n").await?;
    let mut b = raw(&cluster, 0, "b", "SUB > 1\r\n").await?;
    let mut publish = async |subject: &str| {
        // Often enough for the route to be cached.
        a.send(format!("PUB {subject} 0\r\n\r\n").repeat(3).as_bytes()).await?;
        a.until_pong().await?;
        anyhow::Ok(BTreeSet::from_iter(subjects(&mut b).await?).into_iter().collect::<Vec<_>>())
    };
    ensure!(publish("news.1").await? == ["from.news.1"] && publish("flash").await?.is_empty());

    let changes = [("prefix: from", "prefix: now"), ("dice:", "flash: \"news.flash\"\ndice:")];
    cluster.reload(0, &changes, "Reloaded server configuration").await?;
    ensure!(publish("news.1").await? == ["now.news.1"] && publish("flash").await? == ["now.news.flash"]);

    let private = [(r#"{ stream: "news.>" }"#, r#"{ stream: "news.>", accounts: [C] }"#)];
    cluster.reload(0, &private, "stream import not authorized").await?;
    ensure!(publish("news.1").await? == ["now.news.1"], "a refused reload changes nothing");

    let removed = [(r#"{ stream { account: A, subject: "news.>" }, prefix: now }"#, "")];
    cluster.reload(0, &removed, "Reloaded server configuration").await?;
    ensure!(publish("news.1").await?.is_empty());

    let detail = cluster.node(0).monitoring("/accountz?acc=A").await?["account_detail"].take();
    let export = json!({ "subject": "news.>", "type": "stream", "approved_accounts": ["C"] });
    ensure!(
        detail["exports"][0] == export && detail["mappings"]["flash"][0]["subject"] == "news.flash",
        "{detail}"
    );
    let detail = cluster.node(0).monitoring("/accountz?acc=B").await?["account_detail"].take();
    ensure!(detail["imports"][0]["local_subject"] == "ask.*" && detail["imports"][2].is_null(), "{detail}");
    Ok(())
}

#[tokio::test]
async fn a_cached_route_notices_a_new_subscriber_of_the_importer() -> Result<()> {
    let cluster = start(1, ACCOUNTS).await?;
    let mut a = raw(&cluster, 0, "a", "").await?;

    for filter in ["from.news.1", "from.*.1"] {
        a.send("PUB news.1 0\r\n\r\n".repeat(3).as_bytes()).await?;
        a.until_pong().await?;
        let mut b = raw(&cluster, 0, "b", &format!("SUB {filter} 1\r\n")).await?;
        a.publish("news.1", "", "", "").await?;
        a.until_pong().await?;

        ensure!(subjects(&mut b).await? == ["from.news.1"], "{filter}");
        b.send(b"UNSUB 1\r\n").await?;
        b.until_pong().await?;
    }
    Ok(())
}
