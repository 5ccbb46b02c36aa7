//! What a stream keeps when its role changes: consumers, dead letters, schedules, and what other streams need of it.

mod republish;
mod sources;

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, http_json, take_within};
use levee_tests::sites::Sites;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::stream::{Stream, says};

const STREAM_FENCED: u64 = 60032;

/// A stream of east on the subjects `<name>.>`, and its standby in west.
struct Pair {
    east: Stream,
    west: Stream,
}

impl Pair {
    async fn new(sites: &Sites, name: &str, fields: Value) -> Result<Self> {
        Self::protect(sites, Stream::origin(&sites.east.client().await?, name, fields).await?).await
    }

    async fn protect(sites: &Sites, east: Stream) -> Result<Self> {
        let west = Stream::standby(&sites.west.client().await?, "east", &east.name, 1).await?;
        Ok(Self { east, west })
    }

    async fn begin_zero_loss(&self) -> Result<()> {
        self.east.update(|config| config["metadata"]["levee.sync_site"] = json!("west")).await.map(drop)
    }

    async fn fence(&self) -> Result<()> {
        self.send_fence(true).await
    }

    async fn send_fence(&self, planned: bool) -> Result<()> {
        let state = self.east.api("LEVEE.SITE.INFO", json!({})).await?;
        let (identity, epoch) =
            (&state["lineage"]["identity"], state["epoch"].as_u64().context("an epoch")? + 1);
        let request = json!({ "site": "west", "identity": identity, "epoch": epoch, "planned": planned });
        let fenced = self.east.api("LEVEE.SITE.FENCE", request).await?;
        ensure!(fenced["role"] == "fenced", "{fenced}");
        Ok(())
    }

    /// Promotes the standby of a fenced origin.
    async fn take_over(&self) -> Result<()> {
        self.west.replication_until("it is drained", |state| state["is_drained"] == true).await?;
        self.west.api("LEVEE.SITE.PROMOTE", json!({ "from": "east", "planned": true })).await.map(drop)
    }

    async fn rejoin(&self) -> Result<()> {
        self.east.api("LEVEE.SITE.REJOIN", json!({ "from": "west" })).await.map(drop)
    }
}

/// Pulls the next message of a consumer and terminates it.
async fn terminate(stream: &Stream, consumer: &str) -> Result<()> {
    let js = async_nats::jetstream::new(stream.client.clone());
    let consumer = js.get_consumer_from_stream(consumer, &stream.name).await?;
    let message = take_within(&consumer, 1, PATIENCE).await?.pop().context("a message")?;
    Ok(stream.client.publish(message.reply.clone().context("an ack subject")?, "+TERM".into()).await?)
}

#[tokio::test]
async fn consumers_that_could_not_be_created_again_survive_a_switchover() -> Result<()> {
    let sites = Sites::linked(3, 1).await?;
    let orders = Pair::new(&sites, "O", json!({ "retention": "interest", "num_replicas": 3 })).await?;
    orders.east.put_consumer("billing", json!({ "num_replicas": 3 })).await?;
    orders.east.put_consumer("shipping", json!({})).await?;
    orders.east.update(|config| config["max_consumers"] = json!(1)).await?;
    orders.east.fill("a", 1..=2).await?;
    let created = orders.east.consumer("billing").await?["created"].take();

    orders.fence().await?;
    orders.take_over().await?;
    orders.west.fill("a", [3]).await?;

    assert_eq!(orders.west.consumer("billing").await?["created"], created);
    assert_eq!(orders.west.consume("billing", 3).await?, [1, 2, 3]);
    assert_eq!(orders.west.consume("shipping", 3).await?, [1, 2, 3]);
    orders.west.holds(0).await.map(drop)
}

#[tokio::test]
async fn a_dead_letter_that_waits_at_a_switchover_is_stored_afterwards() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let jobs = Pair::new(&sites, "JOBS", json!({ "retention": "workqueue" })).await?;
    let dead = Pair::new(&sites, "DEAD", json!({})).await?;
    jobs.east.put_consumer("worker", json!({ "metadata": { "levee.dead_letter": "DEAD.jobs" } })).await?;
    jobs.east.fill("a", [1]).await?;
    dead.fence().await?;
    terminate(&jobs.east, "worker").await?;
    sites.east.logs("failed to store a dead letter").await?;

    jobs.fence().await?;
    dead.take_over().await?;
    jobs.take_over().await?;

    assert_eq!(dead.west.holds(1).await?[0].header("Levee-Dead-Reason"), Some("terminated"));
    jobs.west.holds(0).await.map(drop)
}

#[tokio::test]
async fn dead_letters_sources_and_copies_wait_for_the_standby_in_zero_loss_mode() -> Result<()> {
    let mut sites = Sites::linked(1, 1).await?;
    let (east, queue) = (sites.east.client().await?, json!({ "retention": "workqueue" }));
    let dead = Pair::new(&sites, "DEAD", json!({})).await?;
    let jobs = Stream::origin(&east, "JOBS", queue.clone()).await?;
    jobs.put_consumer("worker", json!({ "metadata": { "levee.dead_letter": "DEAD.jobs" } })).await?;
    let outbox = Stream::origin(&east, "OUTBOX", queue).await?;
    let orders =
        Stream::origin(&east, "O", json!({ "republish": { "src": "O.>", "dest": "COPY.>" } })).await?;
    let audit = Pair::new(&sites, "AUDIT", json!({ "sources": [{ "name": "OUTBOX" }] })).await?;
    let copies = Pair::new(&sites, "COPY", json!({})).await?;
    for pair in [&dead, &audit, &copies] {
        pair.begin_zero_loss().await?;
    }

    sites.west.kill()?;
    jobs.fill("a", [1]).await?;
    terminate(&jobs, "worker").await?;
    outbox.fill("a", [1]).await?;
    let refused = orders.try_publish("a", "1").await?;
    sites.east.logs("failed to store a dead letter.*zero-loss mode").await?;

    assert_eq!(refused["error"]["err_code"], republish::UNCONFIRMED, "{refused}");
    audit.east.holds(1).await?;
    assert_eq!((jobs.contents().await?.len(), outbox.contents().await?.len()), (1, 1));

    sites.west.restart().await?;
    assert_eq!(orders.publish("a", "1").await?["duplicate"], true);
    jobs.holds(0).await?;
    outbox.holds(0).await?;
    for pair in [&dead, &audit, &copies] {
        pair.west.holds(1).await?;
    }
    Ok(())
}

/// Publishes a daily schedule that is due in two or three seconds, and returns when that is.
async fn schedule_soon(client: &Client, name: &str) -> Result<u64> {
    let due = unix_seconds()? + 3;
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Schedule", format!("{} {} {} * * *", due % 60, due / 60 % 60, due / 3600 % 24));
    headers.insert("Nats-Schedule-Target", format!("S.out.{name}"));
    let ack = client.request_with_headers(format!("S.in.{name}"), headers, "run".into()).await?;
    ensure!(serde_json::from_slice::<Value>(&ack.payload)?.get("error").is_none(), "{ack:?}");
    Ok(due)
}

fn unix_seconds() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}

#[tokio::test]
async fn each_occurrence_of_a_schedule_fires_once_across_a_switchover() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let stream = Pair::new(&sites, "S", json!({ "allow_msg_schedules": true })).await?;
    schedule_soon(&stream.east.client, "fired").await?;
    stream.east.holds(2).await?;
    // Nothing in the stream shows that it has fired.
    stream.east.api("STREAM.PURGE", json!({ "filter": "S.out.>" })).await?;
    let due = schedule_soon(&stream.east.client, "missed").await?;

    stream.fence().await?;
    wait_until("the schedule is overdue", PATIENCE, async || Ok((unix_seconds()? > due).then_some(())))
        .await?;
    stream.take_over().await?;

    let subjects: Vec<String> =
        stream.west.holds(3).await?.into_iter().map(|message| message.subject).collect();
    assert_eq!(subjects, ["S.in.fired", "S.in.missed", "S.out.missed"]);
    Ok(())
}

#[tokio::test]
async fn a_fenced_stream_refuses_gets_and_a_standby_serves_them() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let stream = Pair::new(&sites, "S", json!({ "allow_direct": true })).await?;
    let east = &stream.east.client;
    stream.east.fill("a", [1]).await?;

    stream.fence().await?;

    let error = api(east, "STREAM.MSG.GET.S", &json!({ "seq": 1 })).await?["error"].take();
    assert!(error["err_code"] == STREAM_FENCED && says(&error, "site west"), "{error}");
    for request in [json!({ "last_by_subj": "S.a" }), json!({ "seq": 1, "batch": 10 })] {
        let response = east.request("$JS.API.DIRECT.GET.S", request.to_string().into()).await?;
        assert_eq!(response.status.map(|status| status.as_u16()), Some(409), "{response:?}");
        assert!(response.description.is_some_and(|text| text.contains("site west")));
    }
    stream.take_over().await?;
    stream.rejoin().await?;
    stream.east.holds(1).await.map(drop)
}

#[tokio::test]
async fn jsz_shows_when_a_standby_last_heard_of_its_origin() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    Pair::new(&sites, "S", json!({})).await?;

    let jsz = http_json(sites.west.cluster.node(0).monitoring_address(), "/jsz?streams=true").await?;

    let mirror = &jsz["account_details"][0]["stream_detail"][0]["mirror"];
    assert!(mirror["active"].as_i64().is_some_and(|active| active > 0), "{jsz}");
    Ok(())
}
