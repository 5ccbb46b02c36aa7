//! A cluster of three with one stream, and the messages that it has acknowledged.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api, api_ok, lead, read_all, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::{Value, json};

use super::files::FileKind;

pub(super) const STREAM: &str = "HURT";
/// A message of this size is written to the value log at once.
const LARGE_BYTES: usize = 512 << 10;

pub(super) struct Rig {
    pub(super) cluster: Cluster,
    /// The subject and payload of each message, from sequence 1 on.
    acknowledged: Vec<(String, String)>,
}

impl Rig {
    /// `None` if the server under test is not Levee.
    pub(super) async fn start(test: &str) -> Result<Option<Self>> {
        if !Program::subject()?.is_levee() {
            skip::not_claimed(test, "about Levee's own files");
            return Ok(None);
        }
        let extra = "levee { scrub { interval: \"1s\" } }\n".to_owned();
        let cluster = Cluster::with(Setup { nodes: 3, extra, ..Setup::default() }).await?;
        let config = json!({ "name": STREAM, "subjects": [format!("{STREAM}.>")], "num_replicas": 3 });
        api_ok(&cluster.client(0).await?, &format!("STREAM.CREATE.{STREAM}"), &config).await?;
        Ok(Some(Self { cluster, acknowledged: Vec::new() }))
    }

    pub(super) async fn client(&self, node: usize) -> Result<Client> {
        wait_until("the server accepts clients", PATIENCE, async || self.cluster.client(node).await.map(Some))
            .await
    }

    /// Publishes a message with a new marker, and returns the marker once these servers have it in a file of
    /// this kind.
    pub(super) async fn publish_into(&mut self, kind: FileKind, nodes: &[usize]) -> Result<String> {
        let marker = Alphanumeric.sample_string(&mut rand::rng(), 32);
        let (subject, payload) = match kind {
            FileKind::ValueLog => ("large", marker.repeat(LARGE_BYTES / marker.len())),
            // The payload goes to the value log, so only the stream's index has the marker in a table.
            FileKind::Table => (marker.as_str(), "x".repeat(LARGE_BYTES)),
            FileKind::WriteAheadLog | FileKind::Manifest => ("small", marker.clone()),
        };
        let client = self.client(0).await?;
        self.publish(&client, subject, payload).await?;
        // A later write shows that the marked one was synced, and is no torn end of a file.
        for _ in 0..2 {
            self.publish(&client, "small", "later".to_owned()).await?;
            replicas_current(&client, STREAM, 3).await?;
        }
        if kind == FileKind::Table {
            // A stop writes a checkpoint, and a start flushes it to table files.
            for node in nodes {
                self.cluster.stop(*node).await?;
                self.cluster.start(*node)?;
                self.healthy().await?;
            }
        }
        Ok(marker)
    }

    async fn publish(&mut self, client: &Client, subject: &str, payload: String) -> Result<()> {
        let (subject, seq) = (format!("{STREAM}.{subject}"), self.acknowledged.len() + 1);
        let mut headers = async_nats::HeaderMap::new();
        headers.insert(async_nats::header::NATS_MESSAGE_ID, seq.to_string());
        wait_until("the message is acknowledged", PATIENCE, async || {
            let ack =
                client.request_with_headers(subject.clone(), headers.clone(), payload.clone().into()).await?;
            let ack: Value = serde_json::from_slice(&ack.payload)?;
            ensure!(ack["seq"] == seq, "{ack}");
            Ok(Some(()))
        })
        .await?;
        self.acknowledged.push((subject, payload));
        Ok(())
    }

    /// Kills servers right after a write, so that they have recorded its position nowhere but in their logs.
    pub(super) async fn kill_while_busy(&mut self, nodes: &[usize]) -> Result<()> {
        let client = self.client(0).await?;
        self.publish(&client, "small", "last".to_owned()).await?;
        replicas_current(&client, STREAM, 3).await?;
        self.cluster.kill_together(nodes, || ())
    }

    /// Makes a server the leader of the stream and of the meta group.
    pub(super) async fn lead_everything(&self, node: usize) -> Result<()> {
        let (client, name) = (self.client(node).await?, self.cluster.node(node).name());
        lead(&client, STREAM, name).await?;
        wait_until("it leads the meta group", PATIENCE, async || {
            if self.cluster.node(node).monitoring("/jsz").await?["meta_cluster"]["leader"] == name {
                return Ok(Some(()));
            }
            api(&client, "META.LEADER.STEPDOWN", &json!({ "placement": { "preferred": name } })).await?;
            Ok(None)
        })
        .await
    }

    /// Whether a server's log matches `pattern` after its first `from` bytes.
    pub(super) fn has_logged(&self, node: usize, from: usize, pattern: &str) -> bool {
        let log = self.cluster.node(node).log();
        regex::Regex::new(pattern).expect("a valid pattern").is_match(log.get(from..).unwrap_or_default())
    }

    pub(super) async fn wait_for_log(&self, node: usize, from: usize, pattern: &str) -> Result<()> {
        let what = format!("{} logs {pattern:?}", self.cluster.node(node).name());
        wait_until(&what, PATIENCE, async || Ok(self.has_logged(node, from, pattern).then_some(()))).await
    }

    pub(super) async fn wait_for_health(&self, node: usize, text: &str) -> Result<()> {
        wait_until(&format!("the health check says {text}"), PATIENCE, async || {
            let health = self.cluster.node(node).monitoring("/healthz").await?;
            ensure!(health.to_string().contains(text), "{health}");
            Ok(Some(()))
        })
        .await
    }

    pub(super) async fn healthy(&self) -> Result<()> {
        for node in 0..3 {
            self.wait_for_health(node, r#""status":"ok""#).await?;
        }
        Ok(())
    }

    /// Makes each server the leader in turn, since only a leader serves reads, and reads everything from it.
    pub(super) async fn each_replica_serves(&self) -> Result<()> {
        self.healthy().await?;
        let client = self.client(0).await?;
        for node in self.cluster.nodes() {
            wait_until("one leader serves all reads", PATIENCE, async || {
                lead(&client, STREAM, node.name()).await?;
                let read = self.check_messages(&client).await;
                // A leader that cannot read steps down, and another replica serves the read.
                let leader = levee_tests::client::leader(&client, STREAM).await?;
                Ok((leader == node.name()).then_some(read))
            })
            .await?
            .with_context(|| format!("the replica on {}", node.name()))?;
        }
        Ok(())
    }

    /// Reads the stream and compares it with the acknowledged messages.
    pub(super) async fn check_messages(&self, client: &Client) -> Result<()> {
        let read = read_all(client, STREAM).await?;
        ensure!(
            read.len() == self.acknowledged.len(),
            "{} of {} messages",
            read.len(),
            self.acknowledged.len()
        );
        for (message, (subject, payload)) in read.iter().zip(&self.acknowledged) {
            ensure!(
                (&message.subject, &message.body) == (subject, payload),
                "message {} differs",
                message.seq
            );
        }
        Ok(())
    }
}
