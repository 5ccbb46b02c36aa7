//! Readers that stay connected to a site while their stream moves away and comes back.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, Message, Subscriber};
use futures::StreamExt as _;
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Plan, Sites};
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use super::{results, shows};
use crate::stream::{Stream, says};

const SECOND: u64 = 1_000_000_000;

/// Pulls as the libraries' continuous readers do.
struct Worker {
    client: Client,
    subject: String,
    inbox: String,
    request: Value,
    replies: Subscriber,
}

impl Worker {
    /// Returns once the consumer has the request.
    async fn start(stream: &Stream, consumer: &str) -> Result<Self> {
        let request = json!({ "batch": 1, "expires": 600 * SECOND, "idle_heartbeat": SECOND / 2 });
        let mut worker = Self::with(stream, consumer, request).await?;
        ensure!(status(&next(&mut worker.replies).await?) == "100 Idle Heartbeat");
        Ok(worker)
    }

    async fn with(stream: &Stream, consumer: &str, request: Value) -> Result<Self> {
        let (client, inbox) = (stream.client.clone(), stream.client.new_inbox());
        let replies = client.subscribe(inbox.clone()).await?;
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{consumer}", stream.name);
        let worker = Self { client, subject, inbox, request, replies };
        worker.pull().await?;
        Ok(worker)
    }

    async fn pull(&self) -> Result<()> {
        let body = self.request.to_string().into();
        Ok(self.client.publish_with_reply(self.subject.clone(), self.inbox.clone(), body).await?)
    }

    /// The next reply that is no heartbeat.
    async fn reply(&mut self) -> Result<Message> {
        let skipping = async {
            loop {
                let reply = next(&mut self.replies).await?;
                if status(&reply) != "100 Idle Heartbeat" {
                    return anyhow::Ok(reply);
                }
            }
        };
        tokio::time::timeout(PATIENCE, skipping).await?
    }

    /// Returns a message's payload, or pulls again after the two statuses that make every library do so.
    async fn step(&mut self) -> Result<Option<String>> {
        let reply = self.reply().await?;
        if reply.status.is_none() {
            return Ok(Some(String::from_utf8(reply.payload.to_vec())?));
        }
        let has_rest = reply.headers.as_ref().is_some_and(|all| all.get("Nats-Pending-Messages").is_some());
        ensure!(status(&reply) == "503" && has_rest, "{reply:?}");
        assert_eq!(status(&self.reply().await?), "409 Leadership Change");
        self.pull().await.map(|()| None)
    }

    /// The request that was sent before the consumer came back may have ended.
    async fn message(&mut self) -> Result<String> {
        match self.step().await? {
            Some(payload) => Ok(payload),
            None => self.step().await?.context("the consumer is still away"),
        }
    }
}

async fn next(subscriber: &mut Subscriber) -> Result<Message> {
    tokio::time::timeout(PATIENCE, subscriber.next()).await?.context("unsubscribed")
}

fn status(reply: &Message) -> String {
    let code = reply.status.map_or(0, |code| code.as_u16());
    format!("{code} {}", reply.description.as_deref().unwrap_or("")).trim().to_owned()
}

fn ordered(name: &str, deliver_subject: &str) -> Value {
    let config = json!({
        "name": name, "ack_policy": "none", "mem_storage": true, "num_replicas": 1, "inactive_threshold": 600 * SECOND,
        "deliver_policy": "by_start_sequence", "opt_start_seq": 100, "deliver_subject": deliver_subject,
    });
    json!({ "stream_name": "O", "config": config })
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_outlast_a_switchover_and_continue_after_the_switch_back() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let east = sites.east.client().await?;
    let plain = Stream::origin(&east, "O", json!({})).await?;
    let partitioned = Stream::origin(&east, "P", json!({ "metadata": { "levee.partitions": "2" } })).await?;
    let mut pushed = east.subscribe("pushed").await?;
    let mut deletions = east.subscribe("$JS.EVENT.ADVISORY.CONSUMER.DELETED.>").await?;
    plain.put_consumer("push", json!({ "deliver_subject": "pushed" })).await?;
    for (stream, name) in [(&plain, "C"), (&partitioned, "C"), (&partitioned, "late")] {
        stream.put_consumer(name, json!({})).await?;
    }
    let (mut worker, mut spanning) =
        (Worker::start(&plain, "C").await?, Worker::start(&partitioned, "C").await?);
    results(&sites.west, "protect --from east --all").await?;

    results(&sites.west, "switchover --from east --all --yes").await?;

    let request = json!({ "batch": 1, "expires": SECOND, "idle_heartbeat": SECOND / 2 });
    let mut late = Worker::with(&partitioned, "late", request).await?;
    late.request = worker.request.clone();
    assert_eq!([worker.step().await?, worker.step().await?, late.step().await?], [None, None, None]);
    let unknown = Worker::with(&plain, "unknown", json!({ "batch": 1 })).await?.reply().await?;
    assert_eq!(status(&unknown), "503");

    results(&sites.east, "switchover --from west --all --yes").await?;

    plain.fill("a", [1]).await?;
    partitioned.fill("a", [2]).await?;
    assert_eq!([worker.message().await?, spanning.message().await?, late.message().await?], ["1", "2", "2"]);
    assert_eq!(next(&mut pushed).await?.payload, "1");
    plain.put_consumer("gone", json!({ "deliver_policy": "new" })).await?;
    let mut last = Worker::start(&plain, "gone").await?;
    api_ok(&east, "CONSUMER.DELETE.O.gone", &Value::Null).await?;
    assert_eq!(status(&last.reply().await?), "409 Consumer Deleted");
    assert!(next(&mut deletions).await?.subject.ends_with(".O.gone"), "an earlier advisory");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_and_watchers_outlast_a_fence_and_a_rejoin_that_replaces_the_stream() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    sites.wait_for_link().await?;
    let east = sites.east.client().await?;
    let stream = Stream::origin(&east, "O", json!({})).await?;
    stream.put_consumer("C", json!({ "filter_subject": "O.work" })).await?;
    api_ok(&east, "CONSUMER.CREATE.O.ordered", &ordered("ordered", "")).await?;
    let mut patient = Worker::with(&stream, "C", json!({ "batch": 1 })).await?;
    let (mut worker, mut reader) =
        (Worker::start(&stream, "C").await?, Worker::start(&stream, "ordered").await?);
    results(&sites.west, "protect --from east --all").await?;
    shows(&sites.west, "O", "consumers", 1).await?;
    sites.proxy().cut();
    stream.fill("diverged", [1]).await?;
    results(&sites.west, "promote --from east --all --yes").await?;

    sites.proxy().heal();
    shows(&sites.east, "O", "role", "fenced").await?;

    assert_eq!([worker.step().await?, worker.step().await?], [None, None]);
    assert_eq!(status(&reader.reply().await?), "503");
    let refusal = api(&east, "CONSUMER.CREATE.O.watch", &ordered("watch", "watched")).await?["error"].take();
    assert!(refusal["err_code"] == 10008 && says(&refusal, "site west"), "{refusal}");

    results(&sites.east, "rejoin --from west --all --yes").await?;

    assert_eq!(status(&patient.reply().await?), "503");
    assert_eq!(worker.step().await?, None);
    api_ok(&east, "CONSUMER.CREATE.O.watch", &ordered("watch", "watched")).await?;
    results(&sites.east, "switchover --from west --all --yes").await?;
    stream.fill("work", [2]).await?;
    assert_eq!(worker.message().await?, "2");
    Ok(())
}
