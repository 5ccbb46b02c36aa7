//! JetStream API requests to another site: `$JS.<site>.API.>`.

use anyhow::{Context as _, Result};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, kv, object_store};
use async_nats::{Client, RequestErrorKind, Subscriber};
use futures::StreamExt as _;
use levee_tests::client::{api_ok, take_within};
use levee_tests::raw::{Frame, Raw};
use levee_tests::sites::{Plan, Site, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::{Value, json};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn the_nats_cli_manages_and_reads_another_site() -> Result<()> {
    if tools::nats_cli().is_none() {
        return skip::missing("the_nats_cli_manages_and_reads_another_site", "there is no `nats`");
    }
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let nats = async |line: &str| {
        let arguments: Vec<&str> = ["--js-domain", "west"].into_iter().chain(line.split(' ')).collect();
        sites.east.nats(&arguments).await?.success()
    };

    nats("stream add ORDERS --subjects orders.> --defaults").await?;
    publish(&west, "orders.new", 3).await?;
    assert_eq!(nats("stream ls --names").await?.trim(), "ORDERS");
    assert_eq!(api_ok(&east, "STREAM.NAMES", &Value::Null).await?["total"], 0);
    assert_eq!(
        serde_json::from_str::<Value>(&nats("stream info ORDERS --json").await?)?["state"]["messages"],
        3
    );
    assert!(nats("stream get ORDERS 2").await?.contains("message 2"));

    nats("consumer add ORDERS WORK --pull --defaults").await?;
    let taken = nats("consumer next ORDERS WORK --count 2 --ack").await?;
    assert!(taken.contains("message 2") && taken.contains("str seq: 2"), "{taken}");
    consumer_shows(&west, "ORDERS.WORK", "/ack_floor/stream_seq", 2).await?;
    assert!(nats("consumer info ORDERS WORK").await?.contains("WORK"));

    nats("kv add CONFIG").await?;
    nats("kv put CONFIG color blue").await?;
    assert_eq!(nats("kv get CONFIG color --raw").await?.trim(), "blue");
    assert_eq!(nats("kv ls CONFIG").await?.trim(), "color");
    assert_eq!(sites.west.nats(&["kv", "get", "CONFIG", "color", "--raw"]).await?.success()?.trim(), "blue");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pulls_acks_and_direct_gets_reach_the_other_site() -> Result<()> {
    let sites = Sites::linked(1, 3).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    // East has a consumer of the same name, which must not get the acks.
    for (client, replicas) in [(&east, 1), (&west, 3)] {
        let config =
            json!({ "name": "S", "subjects": ["s"], "num_replicas": replicas, "allow_direct": true });
        api_ok(client, "STREAM.CREATE.S", &config).await?;
        publish(client, "s", 200).await?;
    }
    let config = pull::Config { durable_name: Some("C".into()), ..pull::Config::default() };
    let local = jetstream::new(east.clone()).create_consumer_on_stream(config.clone(), "S").await?;
    assert_eq!(take_within(&local, 5, PATIENCE).await?.len(), 5);
    let remote: PullConsumer =
        jetstream::with_domain(east.clone(), "west").create_consumer_on_stream(config, "S").await?;

    let taken = take_within(&remote, 200, PATIENCE).await?;
    for (message, seq) in taken.iter().zip(1..) {
        let info = message.info().map_err(anyhow::Error::from_boxed)?;
        assert_eq!((info.domain, info.stream, info.stream_sequence), (Some("west"), "S", seq));
        let acked = if seq < 200 { message.ack().await } else { message.double_ack().await };
        acked.map_err(anyhow::Error::from_boxed)?;
    }
    consumer_shows(&west, "S.C", "/ack_floor/stream_seq", 200).await?;
    consumer_shows(&east, "S.C", "/num_ack_pending", 5).await?;

    // A waiting pull gets heartbeats and then the message, and one that expires gets its status.
    let next = "$JS.west.API.CONSUMER.MSG.NEXT.S.C";
    let mut waiting =
        ask(&east, next, &json!({ "expires": 60_000_000_000_u64, "idle_heartbeat": 100_000_000 })).await?;
    assert_eq!(status(&receive(&mut waiting).await?), 100);
    publish(&west, "s", 1).await?;
    while status(&receive(&mut waiting).await?) == 100 {}
    consumer_shows(&west, "S.C", "/delivered/stream_seq", 201).await?;
    assert_eq!(status(&receive(&mut ask(&east, next, &json!({ "expires": 50_000_000 })).await?).await?), 408);

    // The consumer forgets a pull whose client unsubscribed.
    let mut abandoned = ask(&east, next, &json!({ "batch": 1 })).await?;
    consumer_shows(&west, "S.C", "/num_waiting", 1).await?;
    abandoned.unsubscribe().await?;
    consumer_shows(&west, "S.C", "/num_waiting", 0).await?;

    let mut batch = ask(&east, "$JS.west.API.DIRECT.GET.S", &json!({ "seq": 7, "batch": 3 })).await?;
    for seq in 7..10 {
        assert_eq!(receive(&mut batch).await?.payload, format!("message {seq}"));
    }
    assert_eq!(status(&receive(&mut batch).await?), 204);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_and_objects_of_another_site_are_written_in_order_watched_and_downloaded() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let remote = jetstream::with_domain(east.clone(), "west");
    let bucket =
        remote.create_key_value(kv::Config { bucket: "B".into(), history: 64, ..Default::default() }).await?;
    let mut watch = bucket.watch("color").await?;

    let inbox = east.new_inbox();
    let mut acks = east.subscribe(format!("{inbox}.*")).await?;
    for seq in 1..=2000 {
        east.publish_with_reply(
            "$JS.west.API.$KV.B.counter",
            format!("{inbox}.{seq}"),
            seq.to_string().into(),
        )
        .await?;
    }
    for _ in 1..=2000 {
        let ack = receive(&mut acks).await?;
        let seq = &serde_json::from_slice::<Value>(&ack.payload)?["seq"];
        assert_eq!(ack.subject.as_str(), format!("{inbox}.{seq}"));
    }
    bucket.put("color", "blue".into()).await?;
    assert_eq!(bucket.get("counter").await?.context("no value")?, "2000");
    assert_eq!(timeout(PATIENCE, watch.next()).await?.context("the watch ended")??.value, "blue");

    // Larger than the first flow control windows, so the download ends only if the responses to them cross too.
    let config = object_store::Config { bucket: "O".into(), ..Default::default() };
    let object: Vec<u8> = (0..12_000_000_u32).map(|index| (index % 251) as u8).collect();
    jetstream::new(west).create_object_store(config).await?.put("big", &mut &object[..]).await?;
    let (mut download, mut received) = (remote.get_object_store("O").await?.get("big").await?, Vec::new());
    timeout(PATIENCE, tokio::io::AsyncReadExt::read_to_end(&mut download, &mut received)).await??;
    assert!(received == object);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deliver_subject_carries_only_deliveries_and_only_for_the_client_that_asked() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    api_ok(&west, "STREAM.CREATE.S", &json!({ "name": "S", "subjects": ["s"] })).await?;
    let config = json!({ "durable_name": "C", "deliver_subject": "work", "ack_policy": "explicit" });
    api_ok(&west, "CONSUMER.CREATE.S.C", &json!({ "stream_name": "S", "config": config })).await?;
    let mut subscription = east.subscribe("work").await?;
    east.flush().await?;

    let observer = sites.east.client().await?;
    for _ in 0..2 {
        let info = request(&observer, "$JS.west.API.CONSUMER.INFO.S.C").await?;
        assert_eq!((&info["name"], &info["push_bound"]), (&json!("C"), &Value::Null));
    }

    request(&east, "$JS.west.API.CONSUMER.INFO.S.C").await?;
    consumer_shows(&west, "S.C", "/push_bound", true).await?;
    west.publish("work", "a core message".into()).await?;
    publish(&west, "s", 1).await?;
    assert_eq!(receive(&mut subscription).await?.payload, "message 1");

    subscription.unsubscribe().await?;
    consumer_shows(&west, "S.C", "/push_bound", Value::Null).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_may_not_cross_are_refused_with_the_site_and_the_cause() -> Result<()> {
    let mut plan = Plan::new(1, 1).with_site("north", 1).with_accounts(&["SHOP", "OURS", "THEIRS"]);
    plan.site("east").remote("west").accounts = vec!["SHOP", "OURS"];
    plan.site("west").remote("east").accounts = vec!["SHOP", "THEIRS"];
    plan.site("east").remotes.retain(|remote| remote.site != "north");
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    sites.west.linked_to("north").await?;
    let east = sites.east.client().await?;
    let check = async |client: &Client, request_to_west: &str, words: &[&str]| {
        let response = request(client, &format!("$JS.west.API.{request_to_west}")).await?;
        let description = response["error"]["description"].as_str().unwrap_or_default();
        assert!(["west"].iter().chain(words).all(|word| description.contains(word)), "{response}");
        anyhow::Ok(())
    };

    for account in ["OURS", "THEIRS", "SYS"] {
        check(&sites.east.client_of(account).await?, "STREAM.NAMES", &["account", account]).await?;
    }
    check(&east, "META.LEADER.STEPDOWN", &["system account"]).await?;
    check(&east, "ACCOUNT.PURGE.SHOP", &["system account"]).await?;
    check(&east, "STREAM.SNAPSHOT.S", &["backups"]).await?;
    for subject in ["$JS.north.API.INFO", "$JS.west.API.$JS.north.API.INFO", "$JS.west.API.NO.SUCH.ENDPOINT"]
    {
        let error = east.request(subject, "".into()).await.err().context(subject)?;
        assert_eq!(error.kind(), RequestErrorKind::NoResponders, "{subject}");
    }

    // A pull that is waiting when the site dies is answered too.
    let west = sites.west.client().await?;
    api_ok(&west, "STREAM.CREATE.S", &json!({ "name": "S" })).await?;
    api_ok(&west, "CONSUMER.CREATE.S.C", &json!({ "stream_name": "S", "config": { "durable_name": "C" } }))
        .await?;
    let mut waiting = ask(&east, "$JS.west.API.CONSUMER.MSG.NEXT.S.C", &json!({ "batch": 1 })).await?;
    consumer_shows(&west, "S.C", "/num_waiting", 1).await?;
    sites.west.kill()?;
    let ended = receive(&mut waiting).await?;
    assert!(ended.description.as_ref().is_some_and(|text| text.contains("west")), "{ended:?}");
    tokio::try_join!(check(&east, "STREAM.NAMES", &["failed"]), check(&east, "$KV.B.key", &["failed"]))?;

    sites.west.restart().await?;
    sites.east.linked_to("west").await
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_apply_at_the_server_of_the_client() -> Result<()> {
    let mut plan = Plan::new(1, 1);
    plan.site("east").extra = r#"
        authorization { users: [
          { user: reader, password: reader, permissions: { publish: ["$JS.west.API.INFO"] } }
          { user: anonymous, password: anonymous }
        ] }
        no_auth_user: anonymous"#
        .to_owned();
    let sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let mut reader = connect_as(&sites.east, "reader").await?;

    reader.publish("$JS.west.API.STREAM.CREATE.S", "", "", r#"{"name":"S"}"#).await?;

    let frames = reader.until_pong().await?;
    let is_refusal =
        |frame: &Frame| matches!(frame, Frame::Err(text) if text.contains("Permissions Violation"));
    assert!(frames.iter().any(is_refusal), "{frames:?}");
    let info = reader.request_json("$JS.west.API.INFO", "").await?;
    assert_eq!((&info["domain"], &info["streams"]), (&json!("west"), &json!(0)));
    Ok(())
}

async fn connect_as(site: &Site, user: &str) -> Result<Raw> {
    let mut raw = Raw::connect(site.cluster.node(0).address()).await?;
    raw.hello(&json!({ "user": user, "pass": user })).await?;
    Ok(raw)
}

/// Publishes `message 1` to `message <count>` and waits for the acks.
async fn publish(client: &Client, subject: &'static str, count: u64) -> Result<()> {
    let (jetstream, mut acks) = (jetstream::new(client.clone()), Vec::new());
    for number in 1..=count {
        acks.push(jetstream.publish(subject, format!("message {number}").into()).await?);
    }
    for ack in acks {
        ack.await?;
    }
    Ok(())
}

async fn request(client: &Client, subject: &str) -> Result<Value> {
    let response = client.request(subject.to_owned(), "".into()).await.context(subject.to_owned())?;
    Ok(serde_json::from_slice(&response.payload)?)
}

/// Sends a request that may get several responses.
async fn ask(client: &Client, subject: &'static str, body: &Value) -> Result<Subscriber> {
    let inbox = client.new_inbox();
    let responses = client.subscribe(inbox.clone()).await?;
    client.publish_with_reply(subject, inbox, body.to_string().into()).await?;
    Ok(responses)
}

async fn receive(subscription: &mut Subscriber) -> Result<async_nats::Message> {
    timeout(PATIENCE, subscription.next()).await.context("no message")?.context("the subscription ended")
}

/// 0 for a message without a status.
fn status(message: &async_nats::Message) -> u16 {
    message.status.map_or(0, u16::from)
}

/// Waits until a field of a consumer's info, given as a JSON pointer, has a value. `consumer` is `<stream>.<name>`.
async fn consumer_shows(client: &Client, consumer: &str, field: &str, value: impl Into<Value>) -> Result<()> {
    let value = value.into();
    wait_until(&format!("{field} of {consumer} is {value}"), PATIENCE, async || {
        let info = api_ok(client, &format!("CONSUMER.INFO.{consumer}"), &Value::Null).await?;
        anyhow::ensure!(*info.pointer(field).unwrap_or(&Value::Null) == value, "{info}");
        Ok(Some(()))
    })
    .await
}
