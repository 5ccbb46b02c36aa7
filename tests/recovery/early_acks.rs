//! Streams with `levee.fsync=background` on disks that lose power, while a watcher and a Kafka consumer keep running.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::kv::Store;
use futures::StreamExt as _;
use levee_tests::client::{api_ok, read_left, read_replica, replicas_current};
use levee_tests::cluster::Setup;
use levee_tests::ports::Port;
use levee_tests::power::Loss;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::JoinSet;

use crate::power_cut::disks_for;
use crate::site::Site;

const STREAM: &str = "KV_B";
const REPORT: &str = "may have lost acknowledged messages";
/// The bound on a loss that the manual states.
const SPAN_MAX: Duration = Duration::from_millis(100);
const PUT_TIMEOUT: Duration = Duration::from_secs(1);
/// A power cut that happens to follow a sync loses nothing.
const CUTS_MAX: usize = 8;

/// An acknowledged put. Its key is also its value.
#[derive(Clone)]
struct Put {
    key: String,
    revision: u64,
    sent: Instant,
    acked: Instant,
}

type Shared<T> = Arc<Mutex<T>>;

/// A bucket with one writer and two readers, none of which is ever restarted.
struct Application {
    tasks: JoinSet<()>,
    bucket: Store,
    puts: Shared<Vec<Put>>,
    /// The keys that the watcher and the Kafka consumer have seen.
    readers: [Shared<BTreeSet<String>>; 2],
    site: Site,
    _ports: Vec<Port>,
}

impl Application {
    /// `None` if the test is skipped.
    async fn start(name: &str, nodes: usize) -> Result<Option<Self>> {
        let Some(kcat) = tools::kcat() else {
            return skip::missing(name, "kcat is not installed").map(|()| None);
        };
        let Some(disks) = disks_for(name, nodes)? else { return Ok(None) };
        let ports = (0..nodes).map(|_| Port::take()).collect::<Result<Vec<_>>>()?;
        let brokers: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{}", port.number())).collect();
        let single =
            brokers.iter().map(|address| format!("levee {{ kafka {{ listen: '{address}' }} }}")).collect();
        let site = Site::new(Setup { nodes, single, ..Setup::default() }, disks).await?;
        let client = site.cluster.any_client().await?;
        let config = json!({
            "name": STREAM, "subjects": ["$KV.B.>"], "max_msgs_per_subject": 1, "allow_direct": true, "discard": "new",
            "num_replicas": nodes, "metadata": { "levee.fsync": "background" },
        });
        api_ok(&client, &format!("STREAM.CREATE.{STREAM}"), &config).await?;
        let bucket = async_nats::jetstream::new(client).get_key_value("B").await?;
        let (mut tasks, puts) = (JoinSet::new(), Shared::default());
        let readers: [Shared<BTreeSet<String>>; 2] = Default::default();

        let (mut watcher, seen) = (bucket.watch_all_from_revision(1).await?, Arc::clone(&readers[0]));
        tasks.spawn(async move {
            while let Some(entry) = watcher.next().await {
                lock(&seen).extend(entry.map(|entry| entry.key));
            }
        });
        let mut consumer = tokio::process::Command::new(kcat)
            .args(["-C", "-E", "-u", "-q", "-o", "beginning", "-X", "reconnect.backoff.max.ms=500"])
            .args(["-t", STREAM, "-b", &brokers.join(",")])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let mut values = BufReader::new(consumer.stdout.take().context("no output")?).lines();
        let seen = Arc::clone(&readers[1]);
        tasks.spawn(async move {
            while let Ok(Some(value)) = values.next_line().await {
                lock(&seen).insert(value);
            }
            drop(consumer);
        });
        tasks.spawn(put_keys(bucket.clone(), Arc::clone(&puts)));
        Ok(Some(Self { tasks, bucket, puts, readers, site, _ports: ports }))
    }

    /// Waits until the writer has had some more acks.
    async fn work(&self) -> Result<()> {
        let wanted = lock(&self.puts).len() + 60;
        wait_until("puts succeed", PATIENCE, async || Ok((lock(&self.puts).len() >= wanted).then_some(())))
            .await
    }

    /// Cuts the power of these servers, whose disks lose all that is not flushed, and starts them again.
    async fn cut(&mut self, nodes: &[usize]) -> Result<()> {
        let Site { cluster, chance, disks, .. } = &mut self.site;
        for node in nodes {
            disks[*node].cut(Loss::Everything, chance)?;
        }
        cluster.kill_together(nodes, || disks.iter().for_each(levee_tests::power::Disk::release))?;
        for node in nodes {
            disks[*node].restore()?;
            // A reboot would outdate it.
            let _ = std::fs::remove_file(cluster.node(*node).store().join("jetstream/boot"));
            cluster.start(*node)?;
        }
        Ok(())
    }

    /// The acknowledged puts that the bucket lacks.
    async fn lost(&self) -> Result<Vec<Put>> {
        let puts = lock(&self.puts).clone();
        let client = self.site.cluster.any_client().await?;
        let held = wait_until("the stream is read", PATIENCE, async || {
            Ok(Some(read_left(&client, STREAM).await?.0))
        });
        let held: BTreeMap<u64, String> =
            held.await?.into_iter().map(|stored| (stored.seq, stored.body)).collect();
        ensure!(puts.is_sorted_by(|one, next| one.revision < next.revision), "a revision was used twice");
        let is_replaced = |put: &Put| held.get(&put.revision).is_some_and(|key| *key != put.key);
        ensure!(!puts.iter().any(is_replaced), "a revision has another message");
        Ok(puts.into_iter().filter(|put| !held.contains_key(&put.revision)).collect())
    }

    fn has_reported_a_loss(&self) -> bool {
        self.site.cluster.nodes().iter().any(|node| node.log().contains(REPORT))
    }

    /// Checks that both readers get every put that is not lost, and that the replicas agree.
    async fn finish(mut self) -> Result<()> {
        self.work().await?;
        let puts = lock(&self.puts).clone();
        let lost: BTreeSet<String> = self.lost().await?.into_iter().map(|put| put.key).collect();
        for (reader, seen) in ["the watcher", "the Kafka consumer"].into_iter().zip(&self.readers) {
            let lacks = |put: &&Put| !lost.contains(&put.key) && !lock(seen).contains(&put.key);
            wait_until(&format!("{reader} has every key"), PATIENCE, async || {
                puts.iter()
                    .find(lacks)
                    .map_or(Ok(Some(())), |put| Err(anyhow::anyhow!("it lacks {}", put.key)))
            })
            .await?;
        }
        self.tasks.shutdown().await;
        let (client, nodes) = (self.site.cluster.any_client().await?, self.site.cluster.nodes());
        // One attempt reads every message of each replica.
        wait_until("the replicas agree", PATIENCE * nodes.len() as u32, async || {
            let mut contents = BTreeSet::new();
            for node in nodes {
                let stored = read_replica(&client, STREAM, node.name()).await?;
                contents.insert(stored.into_iter().map(|one| (one.seq, one.body)).collect::<Vec<_>>());
            }
            Ok((contents.len() == 1).then_some(()))
        })
        .await
    }

    async fn finish_without_a_loss(self) -> Result<()> {
        self.work().await?;
        ensure!(self.lost().await?.is_empty() && !self.has_reported_a_loss());
        self.finish().await
    }
}

fn lock<T>(shared: &Shared<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().expect("no task panics")
}

async fn put_keys(bucket: Store, puts: Shared<Vec<Put>>) {
    for number in 0..=u64::MAX {
        let (key, sent) = (format!("key{number}"), Instant::now());
        if let Ok(Ok(revision)) =
            tokio::time::timeout(PUT_TIMEOUT, bucket.put(&key, key.clone().into())).await
        {
            lock(&puts).push(Put { key, revision, sent, acked: Instant::now() });
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_all_processes_loses_nothing() -> Result<()> {
    let Some(mut application) = Application::start("killing_all_processes_loses_nothing", 3).await? else {
        return Ok(());
    };

    for _ in 0..2 {
        application.work().await?;
        application.site.cluster.kill_all(|| ())?;
        (0..3).try_for_each(|node| application.site.start(node))?;
    }

    application.finish_without_a_loss().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_of_one_server_after_another_lose_nothing() -> Result<()> {
    let Some(mut application) =
        Application::start("power_cuts_of_one_server_after_another_lose_nothing", 3).await?
    else {
        return Ok(());
    };
    let client = application.site.cluster.any_client().await?;

    for node in 0..3 {
        replicas_current(&client, STREAM, 3).await?;
        application.work().await?;
        let paused = (node + 1) % 3;
        application.site.cluster.pause(paused)?;
        application.cut(&[node]).await?;
        application.site.cluster.resume(paused)?;
        application.work().await?;
    }

    application.finish_without_a_loss().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_wait_for_the_sync_while_a_replica_is_down() -> Result<()> {
    let Some(mut application) =
        Application::start("acks_wait_for_the_sync_while_a_replica_is_down", 3).await?
    else {
        return Ok(());
    };
    application.work().await?;
    application.site.cluster.kill(2)?;
    application.work().await?;

    application.cut(&[0, 1]).await?;

    application.work().await?;
    ensure!(application.lost().await?.is_empty());
    application.site.start(2)?;
    application.finish().await
}

async fn loses_little_and_says_so(name: &str, nodes: usize) -> Result<()> {
    let Some(mut application) = Application::start(name, nodes).await? else { return Ok(()) };
    let (all, mut lost): (Vec<usize>, _) = ((0..nodes).collect(), Vec::new());

    for _ in 0..CUTS_MAX {
        application.work().await?;
        application.cut(&all).await?;
        application.work().await?;
        lost = application.lost().await?;
        if !lost.is_empty() {
            break;
        }
    }

    let (first, last) = lost.first().zip(lost.last()).context("no ack preceded its sync")?;
    ensure!(last.sent.saturating_duration_since(first.acked) <= SPAN_MAX, "{} puts are lost", lost.len());
    let report = format!("{REPORT} after sequence {},", first.revision - 1);
    ensure!(
        application.site.cluster.nodes().iter().any(|node| node.log().contains(&report)),
        "no log has: {report}"
    );
    let stale = application.bucket.update(&last.key, "stale".into(), last.revision).await;
    ensure!(stale.is_err(), "a compare-and-set on a lost revision succeeded");
    application.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_loses_little_and_says_so() -> Result<()> {
    loses_little_and_says_so("the_only_replica_loses_little_and_says_so", 1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_that_lose_power_at_once_lose_little_and_say_so() -> Result<()> {
    loses_little_and_says_so("three_replicas_that_lose_power_at_once_lose_little_and_say_so", 3).await
}
