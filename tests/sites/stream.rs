//! A stream in one site, as the replication tests address it.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap};
use levee_tests::client::{api, api_ok};
use levee_tests::sites::{Message, contents, equal_contents};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const NOT_AVAILABLE: u64 = 10008;

/// A client of a site and the name of a stream there.
#[derive(Clone)]
pub(crate) struct Stream {
    pub(crate) client: Client,
    pub(crate) name: String,
}

/// An entry for `mirror` or `sources`: the stream `name` in `site`, with more fields.
pub(crate) fn remote(site: &str, name: &str, fields: Value) -> Value {
    merged(json!({ "name": name, "external": { "api": format!("$JS.{site}.API") } }), fields)
}

fn merged(mut object: Value, fields: Value) -> Value {
    if let (Some(object), Value::Object(fields)) = (object.as_object_mut(), fields) {
        object.extend(fields);
    }
    object
}

impl Stream {
    pub(crate) fn named(client: &Client, name: &str) -> Self {
        Self { client: client.clone(), name: name.to_owned() }
    }

    /// Creates a stream with these fields, and one replica unless they name a count.
    pub(crate) async fn create(client: &Client, name: &str, fields: Value) -> Result<Self> {
        let stream = Self::named(client, name);
        stream.configure("STREAM.CREATE", merged(json!({ "name": name, "num_replicas": 1 }), fields)).await?;
        Ok(stream)
    }

    /// Creates a stream on the subjects `<name>.>`.
    pub(crate) async fn origin(client: &Client, name: &str, fields: Value) -> Result<Self> {
        Self::create(client, name, merged(json!({ "subjects": [format!("{name}.>")] }), fields)).await
    }

    /// Creates a plain mirror of the stream with the same name in `site`.
    pub(crate) async fn mirror(client: &Client, site: &str, name: &str, fields: Value) -> Result<Self> {
        Self::create(client, name, merged(json!({ "mirror": remote(site, name, json!({})) }), fields)).await
    }

    /// Creates a standby of the stream with the same name in `site`, and waits until it has reached its origin.
    pub(crate) async fn standby(client: &Client, site: &str, name: &str, replicas: usize) -> Result<Self> {
        let fields = json!({ "num_replicas": replicas, "metadata": { "levee.standby": "true" } });
        let standby = Self::mirror(client, site, name, fields).await?;
        standby.replication_until("it has reached its origin", |state| state["lineage"].is_object()).await?;
        Ok(standby)
    }

    /// Sends a request to `<endpoint>.<name>`, which must succeed.
    pub(crate) async fn api(&self, endpoint: &str, request: Value) -> Result<Value> {
        api_ok(&self.client, &format!("{endpoint}.{}", self.name), &request).await
    }

    pub(crate) async fn info(&self) -> Result<Value> {
        self.info_until("it has a leader", |_| true).await
    }

    /// Waits until stream info satisfies `holds`, and returns it.
    pub(crate) async fn info_until(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        self.until("STREAM.INFO", what, holds).await
    }

    /// Waits until the stream's replication state satisfies `holds`, and returns it.
    pub(crate) async fn replication_until(
        &self,
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        self.until("LEVEE.SITE.INFO", what, holds).await
    }

    async fn until(&self, endpoint: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        wait_until(&format!("{}: {what}", self.name), PATIENCE, async || {
            let response = self.api(endpoint, json!({})).await?;
            ensure!(holds(&response), "{response}");
            Ok(Some(response))
        })
        .await
    }

    /// Waits until the stream holds `count` messages, and returns them.
    pub(crate) async fn holds(&self, count: u64) -> Result<Vec<Message>> {
        self.info_until(&format!("it has {count} messages"), |info| info["state"]["messages"] == count)
            .await?;
        self.contents().await
    }

    pub(crate) async fn contents(&self) -> Result<Vec<Message>> {
        let read = async || contents(&self.client, &self.name).await.map(Some);
        wait_until(&format!("{} can be read", self.name), PATIENCE, read).await
    }

    /// Waits until both streams hold the same messages, and returns their sequences.
    pub(crate) async fn equals(&self, other: &Self) -> Result<Vec<u64>> {
        let messages = equal_contents((&self.client, &self.name), (&other.client, &other.name)).await?;
        Ok(sequences(&messages))
    }

    /// Reads the configuration, changes it and sends it back, as a client does.
    pub(crate) async fn update(&self, change: impl FnOnce(&mut Value)) -> Result<Value> {
        let mut config = self.info().await?["config"].take();
        change(&mut config);
        self.configure("STREAM.UPDATE", config).await
    }

    /// Repeats the request while it is unanswered, or the stream is between leaders, as on a busy machine.
    async fn configure(&self, endpoint: &str, config: Value) -> Result<Value> {
        let endpoint = format!("{endpoint}.{}", self.name);
        let response = wait_until(&endpoint, PATIENCE, async || {
            let response = api(&self.client, &endpoint, &config).await?;
            ensure!(response["error"]["err_code"] != NOT_AVAILABLE, "{response}");
            Ok(Some(response))
        })
        .await?;
        ensure!(response.get("error").is_none(), "{endpoint}: {response}");
        Ok(response)
    }

    /// Promotes a standby of `site`, as `levee site promote` does.
    pub(crate) async fn promote(&self, site: &str) -> Result<Value> {
        self.api("LEVEE.SITE.PROMOTE", json!({ "from": site })).await
    }

    /// Publishes once to `<name>.<token>` with `id` as message id and payload. Returns the PubAck, which may be an error.
    pub(crate) async fn try_publish(&self, token: &str, id: &str) -> Result<Value> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", id);
        let subject = format!("{}.{token}", self.name);
        let response = self.client.request_with_headers(subject, headers, id.to_owned().into()).await?;
        serde_json::from_slice(&response.payload).context("a PubAck")
    }

    /// Like [`Self::try_publish`], and retries until the message is acknowledged.
    pub(crate) async fn publish(&self, token: &str, id: &str) -> Result<Value> {
        wait_until(&format!("{} acknowledges {id}", self.name), PATIENCE, async || {
            let ack = self.try_publish(token, id).await?;
            ensure!(ack.get("error").is_none(), "{ack}");
            Ok(Some(ack))
        })
        .await
    }

    /// Publishes one message for each number, which becomes its id and payload.
    pub(crate) async fn fill(&self, token: &str, numbers: impl IntoIterator<Item = u64>) -> Result<()> {
        for number in numbers {
            self.publish(token, &number.to_string()).await?;
        }
        Ok(())
    }

    /// Creates or updates a durable pull consumer with explicit acks.
    pub(crate) async fn put_consumer(&self, name: &str, fields: Value) -> Result<()> {
        let config = merged(json!({ "durable_name": name, "ack_policy": "explicit" }), fields);
        let request = json!({ "stream_name": self.name, "config": config });
        api_ok(&self.client, &format!("CONSUMER.CREATE.{}.{name}", self.name), &request).await.map(drop)
    }

    /// Consumer info, which may be an error.
    pub(crate) async fn consumer(&self, name: &str) -> Result<Value> {
        api(&self.client, &format!("CONSUMER.INFO.{}.{name}", self.name), &Value::Null).await
    }

    /// Pulls `count` messages, acknowledges each, and returns their sequences.
    pub(crate) async fn consume(&self, consumer: &str, count: usize) -> Result<Vec<u64>> {
        let js = async_nats::jetstream::new(self.client.clone());
        let consumer = js.get_consumer_from_stream(consumer, &self.name).await?;
        let mut sequences = Vec::new();
        for message in levee_tests::client::take_within(&consumer, count, PATIENCE).await? {
            sequences.push(message.info().map_err(anyhow::Error::from_boxed)?.stream_sequence);
            message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        Ok(sequences)
    }
}

pub(crate) fn sequences(messages: &[Message]) -> Vec<u64> {
    messages.iter().map(|message| message.seq).collect()
}

/// Whether the description of an API error contains `text`.
pub(crate) fn says(error: &Value, text: &str) -> bool {
    error["description"].as_str().is_some_and(|description| description.contains(text))
}
