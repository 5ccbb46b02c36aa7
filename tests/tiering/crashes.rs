//! A server is killed at each step of upload, commit, local deletion and object deletion, while clients publish. Every
//! acknowledged message is read back, and no orphan stays.

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::checker::{Stored, check};
use levee_tests::client::{api, api_ok, lead, read_all, read_replica};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::Publisher;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::manifest::{STREAM, create, is_all_remote, publish, settled};

const SIGKILL: i32 = 9;
const UPLOAD_STEPS: [&str; 5] =
    ["tier-begun", "tier-uploaded", "tier-applied", "tier-checkpointed", "tier-freed"];
const DELETION_STEPS: [&str; 2] = ["tier-deleting", "tier-deleted"];
/// Keeps the number of messages to read back small.
const PUBLISH_PAUSE: Duration = Duration::from_millis(20);

struct Rig {
    cluster: Cluster,
    client: Client,
    publisher: Publisher,
    acknowledged: Vec<Stored>,
}

impl Rig {
    /// The first server is the one that crashes. The client uses the last.
    async fn start(store: &ObjectStore, nodes: usize) -> Result<Self> {
        let cluster = Cluster::with(Setup { nodes, extra: store.config(), ..Setup::default() }).await?;
        let client = cluster.client(nodes - 1).await?;
        create(&client, nodes, "200ms").await?;
        let publisher = Publisher::new(client.clone(), "s.a".to_owned());
        let mut rig = Self { cluster, client, publisher, acknowledged: Vec::new() };
        for _ in 0..10 {
            rig.publish_one().await?;
        }
        Ok(rig)
    }

    async fn publish_one(&mut self) -> Result<()> {
        let acknowledged = self.publisher.publish((Instant::now() + 2 * PATIENCE).into_std()).await?;
        self.acknowledged.push(acknowledged.message);
        Ok(())
    }

    /// Restarts the first server so that it dies at `step`, publishes until it does, and starts it again.
    async fn crash_at(&mut self, step: &str) -> Result<()> {
        let Self { cluster, client, publisher, acknowledged } = self;
        cluster.kill(0)?;
        cluster.start_with(0, &[("LEVEE_CRASH_AT", step)])?;
        let (is_over, name) = (std::cell::Cell::new(false), cluster.node(0).name().to_owned());
        let publishing = async {
            while !is_over.get() {
                acknowledged
                    .push(publisher.publish((Instant::now() + 2 * PATIENCE).into_std()).await?.message);
                tokio::time::sleep(PUBLISH_PAUSE).await;
            }
            Ok(())
        };
        let is_clustered = cluster.nodes().len() > 1;
        let provoking = async {
            loop {
                // These fail while the server starts, and once it has died.
                if is_clustered {
                    let _ = lead(client, STREAM, &name).await;
                }
                if DELETION_STEPS.contains(&step) {
                    let _ = erase_first(client).await;
                }
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        };
        let crashing = async {
            let status = tokio::select! {
                status = cluster.ended(0) => status?,
                never = provoking => never,
            };
            ensure!(status.signal() == Some(SIGKILL), "{status}");
            is_over.set(true);
            cluster.start(0)?;
            cluster.answers(0).await
        };
        tokio::try_join!(publishing, crashing).map(drop).with_context(|| format!("crash at {step}"))
    }

    /// Checks every replica, once all messages are in the tier.
    async fn check(&mut self, store: &ObjectStore, erased_max: usize) -> Result<()> {
        self.publish_one().await?;
        settled(&self.client, store, is_all_remote).await?;
        for node in self.cluster.nodes() {
            let read = match self.cluster.nodes().len() {
                1 => read_all(&self.client, STREAM).await?,
                _ => read_replica(&self.client, STREAM, node.name()).await?,
            };
            let erased = usize::try_from(read.first().context("no message")?.seq - 1)?;
            ensure!(erased <= erased_max, "the first {erased} messages are gone");
            check(&self.acknowledged[erased..], &read)?;
        }
        Ok(())
    }
}

/// The number of messages that `erase_first` may remove.
const ERASED_MAX: u64 = 8;

/// A secure delete of the oldest message, which makes the leader replace its object and delete the old one.
async fn erase_first(client: &Client) -> Result<()> {
    let first = api_ok(client, "STREAM.INFO.S", &Value::Null).await?["state"]["first_seq"].take();
    ensure!(first.as_u64().is_some_and(|first| first <= ERASED_MAX));
    api(client, "STREAM.MSG.DELETE.S", &json!({ "seq": first })).await.map(drop)
}

async fn crash_at_every_step(store: &ObjectStore, nodes: usize) -> Result<()> {
    let mut rig = Rig::start(store, nodes).await?;
    for step in UPLOAD_STEPS {
        rig.crash_at(step).await?;
    }
    rig.check(store, 0).await?;
    for step in DELETION_STEPS {
        rig.crash_at(step).await?;
    }
    rig.check(store, usize::try_from(ERASED_MAX)?).await
}

#[tokio::test]
async fn a_single_server_survives_a_crash_at_every_step_on_s3() -> Result<()> {
    let Some(store) = ObjectStore::s3("a_single_server_survives_a_crash_at_every_step_on_s3")? else {
        return Ok(());
    };
    crash_at_every_step(&store, 1).await
}

#[tokio::test]
async fn a_cluster_survives_a_crash_at_every_step_on_s3() -> Result<()> {
    let Some(store) = ObjectStore::s3("a_cluster_survives_a_crash_at_every_step_on_s3")? else {
        return Ok(());
    };
    crash_at_every_step(&store, 3).await
}

#[tokio::test]
async fn the_objects_of_a_deleted_stream_go_after_a_crash_and_its_successor_keeps_its_own() -> Result<()> {
    let store = ObjectStore::directory()?;
    let mut cluster = Cluster::with(Setup { extra: store.config(), ..Setup::default() }).await?;
    cluster.kill(0)?;
    cluster.start_with(0, &[("LEVEE_CRASH_AT", "tier-deleting")])?;
    cluster.answers(0).await?;
    let client = cluster.client(0).await?;
    let fill = async |payload: &str| {
        wait_until("the stream is created", PATIENCE, async || create(&client, 1, "100ms").await.map(Some))
            .await?;
        publish(&client, std::iter::once(("s.a".to_owned(), payload.to_owned()))).await?;
        settled(&client, &store, is_all_remote).await
    };
    fill("old").await?;

    // The server may die before it responds.
    client.publish_with_reply("$JS.API.STREAM.DELETE.S", client.new_inbox(), "".into()).await?;
    cluster.ended(0).await?;
    ensure!(store.objects()?.len() == 1);
    cluster.start(0)?;
    cluster.answers(0).await?;
    fill("new").await?;

    let read = read_all(&client, STREAM).await?;
    ensure!(read.len() == 1 && read[0].body == "new", "{read:?}");
    Ok(())
}
