//! A cluster with an object store, and streams whose messages can be checked from their sequence alone.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::{Client, HeaderMap, Message, Subscriber};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api_ok, leader, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// The messages of a filled stream: about 4 MB, in at least two objects and a local tail.
pub(crate) const COUNT: u64 = 1200;
/// The first object, which has several frames, ends shortly before this sequence.
const FIRST_PART: u64 = 900;
pub(crate) const LOCAL_BYTES: u64 = 64 << 10;
/// The subjects of a stream are `<name>.<seq % KEYS>`.
pub(crate) const KEYS: u64 = 7;

pub(crate) struct Tiered {
    pub(crate) cluster: Cluster,
    pub(crate) store: ObjectStore,
    pub(crate) client: Client,
}

impl Tiered {
    pub(crate) async fn start(store: ObjectStore, nodes: usize) -> Result<Self> {
        Self::with(Setup { nodes, extra: store.config(), ..Setup::default() }, store).await
    }

    pub(crate) async fn with(setup: Setup, store: ObjectStore) -> Result<Self> {
        let cluster = Cluster::with(setup).await?;
        let client = cluster.any_client().await?;
        Ok(Self { cluster, store, client })
    }

    /// Starts a server that is down, and connects to it.
    pub(crate) async fn restart(&mut self, node: usize) -> Result<()> {
        self.cluster.start(node)?;
        self.cluster.ready().await?;
        self.client = self.cluster.client(node).await?;
        Ok(())
    }

    /// Creates a stream on all nodes, and fills it.
    pub(crate) async fn filled<'a>(&'a self, name: &'a str) -> Result<Stream<'a>> {
        let stream = self.stream(name);
        stream.fill(self.cluster.nodes().len()).await?;
        Ok(stream)
    }

    pub(crate) fn stream<'a>(&'a self, name: &'a str) -> Stream<'a> {
        Stream { client: &self.client, name }
    }

    /// The sum over all running nodes of the samples whose line starts with `series`.
    pub(crate) async fn metric(&self, series: &str) -> Result<u64> {
        let mut sum = 0.0;
        for index in self.cluster.running() {
            let text = self.cluster.node(index).metrics().await?;
            for line in text.lines().filter(|line| line.starts_with(series)) {
                sum += line.rsplit(' ').next().context("no value")?.parse::<f64>()?;
            }
        }
        Ok(sum as u64)
    }

    /// Waits until the store has exactly as many objects as `stream` lists, and returns their names.
    pub(crate) async fn settled_objects(&self, stream: Stream<'_>) -> Result<Vec<String>> {
        wait_until("the store has only the stream's objects", PATIENCE, async || {
            let (tier, objects) = (stream.tier().await?, self.store.objects()?);
            let is_settled = tier["objects"] == objects.len() && tier["pending_rewrites"] == 0;
            ensure!(
                is_settled && tier["object_bytes"] == objects.values().sum::<u64>(),
                "{tier}, {objects:?}"
            );
            Ok(Some(objects.into_keys().collect()))
        })
        .await
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Stream<'a> {
    pub(crate) client: &'a Client,
    pub(crate) name: &'a str,
}

impl Stream<'_> {
    pub(crate) async fn create(self, replicas: usize) -> Result<()> {
        let Self { client, name } = self;
        let subjects = [format!("{name}.*")];
        let config =
            json!({ "name": name, "subjects": subjects, "num_replicas": replicas, "allow_direct": true });
        api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
        leader(client, name).await.map(drop)
    }

    /// Creates the stream with [`COUNT`] messages, and waits until they are uploaded.
    pub(crate) async fn fill(self, replicas: usize) -> Result<()> {
        self.create(replicas).await?;
        self.publish(1..=FIRST_PART).await?;
        self.turn_on_tiering().await?;
        self.publish(FIRST_PART + 1..=COUNT).await?;
        self.uploaded().await
    }

    /// Creates the stream with one replica and 50 messages, of which most are in one object.
    pub(crate) async fn fill_briefly(self) -> Result<()> {
        self.create(1).await?;
        self.publish(1..=50).await?;
        self.turn_on_tiering().await
    }

    /// Waits until the tier's error in stream info has this text.
    pub(crate) async fn reports(self, text: &str) -> Result<()> {
        wait_until(&format!("{} reports '{text}'", self.name), PATIENCE, async || {
            let tier = self.tier().await?;
            ensure!(tier["error"].as_str().is_some_and(|error| error.contains(text)), "{tier}");
            Ok(Some(()))
        })
        .await
    }

    pub(crate) async fn turn_on_tiering(self) -> Result<()> {
        self.update("metadata", json!({ "levee.local_retention": LOCAL_BYTES.to_string() })).await?;
        self.uploaded().await
    }

    pub(crate) async fn update(self, field: &str, value: Value) -> Result<()> {
        let mut config = self.api("INFO", Value::Null).await?["config"].take();
        config[field] = value;
        self.api("UPDATE", config).await.map(drop)
    }

    /// Publishes the messages that get these sequences.
    pub(crate) async fn publish(self, seqs: RangeInclusive<u64>) -> Result<()> {
        let js = async_nats::jetstream::ContextBuilder::new().timeout(PATIENCE).build(self.client.clone());
        let mut acks = Vec::new();
        for seq in seqs {
            let mut headers = HeaderMap::new();
            headers.insert("Marker", format!("known-header-{seq}"));
            acks.push((seq, js.publish_with_headers(self.subject(seq), headers, payload(seq).into()).await?));
        }
        for (seq, ack) in acks {
            ensure!(ack.await?.sequence == seq, "message {seq} got another sequence");
        }
        Ok(())
    }

    pub(crate) fn subject(self, seq: u64) -> String {
        format!("{}.{}", self.name, seq % KEYS)
    }

    /// Waits until no more than the local retention is local.
    pub(crate) async fn uploaded(self) -> Result<()> {
        wait_until(&format!("{} is uploaded", self.name), PATIENCE, async || {
            let tier = self.tier().await?;
            ensure!(tier["local_bytes"].as_u64().is_some_and(|bytes| bytes <= LOCAL_BYTES), "{tier}");
            Ok(Some(()))
        })
        .await
    }

    /// The tier's part of stream info.
    pub(crate) async fn tier(self) -> Result<Value> {
        Ok(self.api("INFO", Value::Null).await?["tier"].take())
    }

    /// `$JS.API.STREAM.<verb>.<name>`, which must succeed.
    pub(crate) async fn api(self, verb: &str, request: Value) -> Result<Value> {
        api_ok(self.client, &format!("STREAM.{verb}.{}", self.name), &request).await
    }

    /// Creates a durable consumer. `config` has its settings besides the name.
    pub(crate) async fn add_consumer(self, name: &str, mut config: Value) -> Result<()> {
        config["durable_name"] = json!(name);
        let request = json!({ "stream_name": self.name, "config": config });
        api_ok(self.client, &format!("CONSUMER.CREATE.{}.{name}", self.name), &request).await.map(drop)
    }

    pub(crate) async fn pull_consumer(self, name: &str, config: Value) -> Result<PullConsumer> {
        self.add_consumer(name, config).await?;
        Ok(async_nats::jetstream::new(self.client.clone()).get_consumer_from_stream(name, self.name).await?)
    }

    /// Checks that a new consumer gets exactly these messages.
    pub(crate) async fn check_replay(self, seqs: impl IntoIterator<Item = u64>) -> Result<()> {
        let name = self.client.new_inbox().replace('.', "_");
        check_pulled(&self.pull_consumer(&name, json!({ "ack_policy": "none" })).await?, seqs).await
    }

    /// Sends a direct get, and returns its responses.
    pub(crate) async fn direct_get(self, request: Value) -> Result<Subscriber> {
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(inbox.clone()).await?;
        let subject = format!("$JS.API.DIRECT.GET.{}", self.name);
        self.client.publish_with_reply(subject, inbox, request.to_string().into()).await?;
        Ok(responses)
    }
}

/// Small and large payloads take different paths to a consumer.
pub(crate) fn payload(seq: u64) -> String {
    format!("known-payload-{seq:08};").repeat(if seq.is_multiple_of(4) { 560 } else { 10 })
}

pub(crate) async fn next(subscriber: &mut Subscriber) -> Result<Message> {
    tokio::time::timeout(PATIENCE, subscriber.next()).await.context("no message")?.context("unsubscribed")
}

pub(crate) fn header<'a>(message: &'a Message, name: &str) -> &'a str {
    message.headers.as_ref().and_then(|headers| headers.get(name)).map_or("", |value| value.as_str())
}

/// Checks that a message is the one that was published with this sequence.
pub(crate) fn check(message: &Message, seq: u64) -> Result<()> {
    let marker = header(message, "Marker");
    ensure!(marker == format!("known-header-{seq}"), "not {seq}: '{marker}' {:?}", message.description);
    ensure!(message.payload == payload(seq), "message {seq} has a wrong payload");
    Ok(())
}

/// Checks that the consumer delivers these messages next.
pub(crate) async fn check_pulled(consumer: &PullConsumer, seqs: impl IntoIterator<Item = u64>) -> Result<()> {
    let seqs = Vec::from_iter(seqs);
    let taken = take_within(consumer, seqs.len(), PATIENCE).await?;
    ensure!(taken.len() == seqs.len(), "{} of {} messages arrived", taken.len(), seqs.len());
    taken.iter().zip(seqs).try_for_each(|(message, seq)| check(message, seq))
}

/// Checks that a stream of deliveries starts with these messages.
pub(crate) async fn check_delivered<E: std::error::Error + Send + Sync + 'static>(
    messages: impl futures::Stream<Item = Result<async_nats::jetstream::Message, E>>,
    seqs: RangeInclusive<u64>,
) -> Result<()> {
    let taken = messages.take(seqs.clone().count()).try_collect::<Vec<_>>();
    let taken = tokio::time::timeout(PATIENCE, taken).await.context("not all messages arrived")??;
    taken.iter().zip(seqs).try_for_each(|(message, seq)| check(message, seq))
}
