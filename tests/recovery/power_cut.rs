//! All nodes lose power at once. Acknowledged data must survive, and recovery must need no operator.
//!
//! Each node has its own disk that can lose power ([`levee_tests::power`]): any part of its unflushed writes
//! may be lost. Cuts happen at random times, during startup and under a load that covers the whole store. The
//! load writes to the write-ahead log, the value log and both, with single and pipelined publishes,
//! overwritten keys, work queues, purges and deletes, so that checkpoints, log purges and cleaning also run.
//!
//! `LEVEE_POWER_CUTS` sets the number of cuts, and `LEVEE_POWER_SEED` seeds their randomness.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream::stream::{Config, StorageType};
use levee_tests::catch_up::CatchUp;
use levee_tests::client::{api_ok, leader, read_all, read_left, read_replica, replicas_current};
use levee_tests::cluster::Setup;
use levee_tests::disk::files;
use levee_tests::power::{Disk, Loss};
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::tools;
use levee_tests::wait::{PATIENCE, wait_until};
use rand::RngExt as _;
use serde_json::Value;

use crate::encryption::readable;
use crate::facts::{Keeps, check};
use crate::load::{Story, Work, body, patient};
use crate::site::{LARGE, MIDDLE, SMALL, Site, config};

/// A disk must be larger than the space that a node reserves.
const DISK_MEBIBYTES: u64 = 3072;

impl Site {
    /// Cuts the power of all nodes, restores it once the clients of `work` have read the replies already
    /// sent, and restarts the processes. Returns the time of the cut.
    async fn cut(&mut self, loss: Loss, work: Option<Work>) -> Result<Instant> {
        if self.chance.random_bool(0.7) {
            let first = self.chance.random_range(0..self.disks.len());
            self.disks[first].wait_for_unflushed(Duration::from_millis(200));
        }
        let all: Vec<usize> = (0..self.nodes()).collect();
        self.cut_some(&all, loss, work).await
    }

    /// Like `cut`, for the given nodes only.
    async fn cut_some(&mut self, nodes: &[usize], loss: Loss, work: Option<Work>) -> Result<Instant> {
        let now = Instant::now();
        for disk in nodes.iter().map(|node| &self.disks[*node]) {
            let cut = disk.cut(loss, &mut self.chance)?;
            println!("power cut, {loss:?}: {cut:?}, after {} flushes", disk.flushes());
        }
        let disks = &self.disks;
        self.cluster.kill_together(nodes, || disks.iter().for_each(Disk::release))?;
        if work.is_some() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        drop(work);
        for node in nodes {
            self.disks[*node].restore()?;
        }
        for node in nodes {
            self.start(*node)?;
        }
        Ok(now)
    }

    /// One round: load, a cut at a random time, possibly more cuts during startup, then the checks.
    async fn round(&mut self) -> Result<()> {
        let work = self.load().await?;
        tokio::time::sleep(Duration::from_millis(self.chance.random_range(150..2500))).await;
        let loss = Loss::any(&mut self.chance);
        self.cut(loss, Some(work)).await?;
        while self.chance.random_bool(0.3) {
            tokio::time::sleep(Duration::from_millis(self.chance.random_range(5..1200))).await;
            let loss = Loss::any(&mut self.chance);
            self.cut(loss, None).await?;
        }
        self.recover().await
    }

    async fn rounds(&mut self, default: usize) -> Result<()> {
        for round in 1..=cuts(default)? {
            println!("---- cut {round}");
            self.round().await.with_context(|| format!("cut {round}"))?;
        }
        Ok(())
    }

    /// Waits for the restarted nodes, and checks what they have.
    async fn recover(&mut self) -> Result<()> {
        let start = Instant::now();
        self.cluster.ready().await?;
        println!("ready after {:?}", start.elapsed());
        self.check().await?;
        self.repeat().await?;
        self.settle().await
    }
}

fn disks(count: usize) -> Result<Vec<Disk>> {
    (0..count).map(|_| Disk::mount(DISK_MEBIBYTES)).collect()
}

fn cuts(otherwise: usize) -> Result<usize> {
    std::env::var("LEVEE_POWER_CUTS").map_or(Ok(otherwise), |cuts| cuts.parse().context("LEVEE_POWER_CUTS"))
}

/// The disks of a test of Levee's durability; `None` if the test is skipped.
pub(crate) fn disks_for(name: &str, nodes: usize) -> Result<Option<Vec<Disk>>> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed(name, "nats-server acknowledges before it syncs, unless told otherwise");
        return Ok(None);
    }
    disks(nodes).map(Some).or_else(|error| skip::unprivileged(name, &format!("{error:#}")).map(|()| None))
}

async fn survives(name: &str, nodes: usize, rounds: usize) -> Result<()> {
    let Some(disks) = disks_for(name, nodes)? else { return Ok(()) };
    let mut site = Site::new(Setup { nodes, ..Setup::default() }, disks).await?;
    site.create().await?;
    site.rounds(rounds).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_that_loses_power_has_what_it_acknowledged() -> Result<()> {
    survives("one_node_that_loses_power_has_what_it_acknowledged", 1, 6).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_that_lose_power_at_once_have_what_they_acknowledged() -> Result<()> {
    survives("three_nodes_that_lose_power_at_once_have_what_they_acknowledged", 3, 4).await
}

/// Restarts the nodes with so many worker threads, and with slow syncs that finish in any order. While the returned file exists,
/// the next one fails.
async fn with_uneven_syncs(name: &str, nodes: usize, workers: usize) -> Result<Option<(Site, PathBuf)>> {
    let Some(disks) = disks_for(name, nodes)? else { return Ok(None) };
    let mut site = Site::new(Setup { nodes, ..Setup::default() }, disks).await?;
    site.create().await?;
    let flag = site.cluster.dir().join("fail");
    site.variables = vec![
        ("LD_PRELOAD", tools::faults_library(site.cluster.dir()).await?),
        ("UNEVEN_SYNC_MS", "30".to_owned()),
        ("TOKIO_WORKER_THREADS", workers.to_string()),
        ("FAILING_SYNC_FLAG", flag.display().to_string()),
    ];
    site.cut(Loss::Nothing, None).await?;
    site.recover().await?;
    Ok(Some((site, flag)))
}

impl Site {
    /// Starts the load, and waits until it has made syncs of the first node overlap.
    async fn load_until_syncs_overlap(&self) -> Result<Work> {
        let overlapped =
            async || self.cluster.node(0).metric("levee_storage_overlapped_syncs_total").await.unwrap_or(0.0);
        let (before, work) = (overlapped().await, self.load().await?);
        wait_until("syncs overlap", PATIENCE, async || Ok((overlapped().await > before).then_some(())))
            .await?;
        Ok(work)
    }
}

async fn survives_uneven_syncs(name: &str, nodes: usize, rounds: usize) -> Result<()> {
    let Some((mut site, _)) = with_uneven_syncs(name, nodes, 2).await? else { return Ok(()) };
    for round in 1..=cuts(rounds)? {
        let work = site.load_until_syncs_overlap().await?;
        tokio::time::sleep(Duration::from_millis(site.chance.random_range(0..1000))).await;
        let loss = if round == 1 { Loss::Everything } else { Loss::any(&mut site.chance) };
        site.cut(loss, Some(work)).await?;
        site.recover().await.with_context(|| format!("cut {round}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_whose_syncs_finish_out_of_order_has_what_it_acknowledged() -> Result<()> {
    survives_uneven_syncs("one_node_whose_syncs_finish_out_of_order_has_what_it_acknowledged", 1, 6).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_that_lose_power_while_their_syncs_overlap_have_what_they_acknowledged() -> Result<()> {
    const NAME: &str = "three_nodes_that_lose_power_while_their_syncs_overlap_have_what_they_acknowledged";
    survives_uneven_syncs(NAME, 3, 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_server_that_loses_power_with_parts_and_bulk_writes_in_flight_has_what_it_acknowledged()
-> Result<()> {
    const NAME: &str =
        "a_large_server_that_loses_power_with_parts_and_bulk_writes_in_flight_has_what_it_acknowledged";
    let Some((mut site, _)) = with_uneven_syncs(NAME, 1, 16).await? else { return Ok(()) };
    for round in 1..=cuts(3)? {
        let work = site.load_until_syncs_overlap().await?;
        for counter in ["levee_storage_bulk_bytes_total", "levee_storage_divided_writes_total"] {
            let has_begun = async || Ok((site.cluster.node(0).metric(counter).await? > 0.0).then_some(()));
            wait_until(counter, PATIENCE, has_begun).await?;
        }
        tokio::time::sleep(Duration::from_millis(site.chance.random_range(0..500))).await;
        let loss = Loss::any(&mut site.chance);
        site.cut(loss, Some(work)).await?;
        site.recover().await.with_context(|| format!("cut {round}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_failure_among_overlapping_syncs_stops_the_node() -> Result<()> {
    const NAME: &str = "a_single_failure_among_overlapping_syncs_stops_the_node";
    let Some((mut site, flag)) = with_uneven_syncs(NAME, 1, 2).await? else { return Ok(()) };
    let work = site.load_until_syncs_overlap().await?;

    File::create(flag)?;

    ensure!(!site.cluster.ended(0).await?.success());
    ensure!(site.cluster.node(0).log().contains("Input/output error"));
    site.cut(Loss::Everything, Some(work)).await?;
    site.recover().await
}

/// Every store is encrypted, and every stream tiered to a directory on the first node's disk, which loses power too.
async fn survives_encrypted_and_tiered(name: &str, nodes: usize, rounds: usize) -> Result<()> {
    let Some(disks) = disks_for(name, nodes)? else { return Ok(()) };
    let tier = disks[0].path().join("tier");
    std::fs::create_dir(&tier)?;
    let jetstream = "key: correct-horse-battery".to_owned();
    let extra = format!("levee {{ tiering {{ url: \"file://{}\" }} }}", tier.display());
    let mut site = Site::new(Setup { nodes, jetstream, extra, ..Setup::default() }, disks).await?;
    site.create_with(&[("levee.local_retention", "256KB")]).await?;
    // So that even the first cut finds tiered messages.
    let (work, client) = (site.load().await?, site.client(0).await?);
    wait_until("messages are tiered", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.LOGS", &Value::Null).await?;
        Ok((info["tier"]["remote_bytes"].as_u64() > Some(0)).then_some(()))
    })
    .await?;
    site.cut(Loss::Everything, Some(work)).await?;
    site.recover().await?;

    site.rounds(rounds).await?;

    site.cluster.kill_all(|| {})?;
    for disk in &site.disks {
        // The subjects are also in every payload and message id.
        assert_eq!(readable(&disk.path(), &["LOGS.3", "KEYS.1", "WORK.2", "Nats-Msg-Id"])?, BTreeSet::new());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_with_encryption_and_tiering_has_what_it_acknowledged() -> Result<()> {
    survives_encrypted_and_tiered("one_node_with_encryption_and_tiering_has_what_it_acknowledged", 1, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_with_encryption_and_tiering_have_what_they_acknowledged() -> Result<()> {
    survives_encrypted_and_tiered("three_nodes_with_encryption_and_tiering_have_what_they_acknowledged", 3, 1)
        .await
}

/// The follower is a former leader with blocks that were never committed. First the sender loses power, then the follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_follower_catches_up_by_difference_through_power_cuts() -> Result<()> {
    const NAME: &str = "a_diverged_follower_catches_up_by_difference_through_power_cuts";
    const FOLLOWER: usize = 2;
    let Some(disks) = disks_for(NAME, 3)? else { return Ok(()) };
    let jetstream = "key: correct-horse-battery".to_owned();
    let extra = "levee { failure_timeout: 2s, catch_up_log_age: 1s, balance_leaders: false }".to_owned();
    let mut site = Site::new(Setup { nodes: 3, jetstream, extra, ..Setup::default() }, disks).await?;
    let catch_up = CatchUp::prepare(&site.cluster, FOLLOWER, None).await?;
    let client = catch_up.connect_to_follower(&site.cluster).await?;
    catch_up.others().iter().try_for_each(|other| site.cluster.pause(*other))?;
    catch_up.diverge(&site.cluster, &client).await?;
    drop(client);
    site.cluster.kill_all(|| {})?;
    catch_up.others().iter().try_for_each(|other| site.cluster.start(*other))?;
    catch_up.leave_behind(&site.cluster).await?;
    site.cluster.start(FOLLOWER)?;

    let sender = catch_up.wait_for_percent(&site.cluster, 45).await?;
    let loss = Loss::any(&mut site.chance);
    site.cut_some(&[sender], loss, None).await?;
    // The next transfer syncs what the follower has received when it compares its first round.
    catch_up.wait_for_percent(&site.cluster, 45).await?;
    catch_up.unthrottle(&site.cluster)?;
    let loss = Loss::any(&mut site.chance);
    site.cut_some(&[FOLLOWER], loss, None).await?;

    catch_up.check(&site.cluster).await
}

/// Publishes to a memory stream until a power cut. Returns how many messages were acknowledged before it, and how
/// many of those were lost.
async fn count_lost_in_memory() -> Result<(usize, usize)> {
    let mut site = Site::new(Setup::default(), disks(1)?).await?;
    let js = patient(site.cluster.client(0).await?);
    js.create_stream(Config { storage: StorageType::Memory, ..config("LOST", 1) }).await?;
    // Let the writes from startup reach the disks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (story, mut work) = (Story::default(), Work::default());
    for number in 0..2 {
        let subject = move |_| format!("LOST.{number}");
        work.publisher(site.client(number).await?, &story, subject, &[SMALL, MIDDLE], 8, Duration::ZERO);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let cut = site.cut(Loss::Everything, Some(work)).await?;
    site.cluster.ready().await?;
    let client = site.cluster.any_client().await?;
    let what = "the stream is back";
    let read = wait_until(what, PATIENCE, async || Ok(Some(read_left(&client, "LOST").await?))).await;
    let there: BTreeSet<(u64, String)> = match read {
        Ok((read, _)) => read.into_iter().map(|stored| (stored.seq, stored.id)).collect(),
        Err(error) => {
            println!("the stream is not back: {error:#}");
            BTreeSet::new()
        }
    };
    let known = story.known();
    let told = known.sent.iter().filter_map(|(id, sent)| Some((sent.acknowledged?, id)));
    let told: Vec<_> =
        told.filter(|(told, _)| told.at < cut).map(|(told, id)| (told.seq, id.clone())).collect();
    Ok((told.len(), told.iter().filter(|told| !there.contains(told)).count()))
}

/// Validates the test disks: a memory stream, which does not sync, must lose messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_in_memory_shows_that_a_cut_loses_what_is_not_synced() -> Result<()> {
    const NAME: &str = "a_stream_in_memory_shows_that_a_cut_loses_what_is_not_synced";
    if let Err(error) = disks(1) {
        return skip::unprivileged(NAME, &format!("{error:#}"));
    }
    let (told, lost) = count_lost_in_memory().await?;
    println!("{lost} of {told} acknowledged messages in memory are lost");
    ensure!(told > 100 && lost > 0, "{lost} of {told} are lost");
    Ok(())
}

/// Files that hold only removed messages are deleted whole. If that happened before the removal was durable,
/// a node that lost power would reference messages that no longer exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_purged_messages_go_after_the_purge_is_on_the_disk() -> Result<()> {
    const NAME: &str = "files_of_purged_messages_go_after_the_purge_is_on_the_disk";
    const KEPT_FROM: u64 = 3100;
    if !Program::subject()?.is_levee() {
        skip::not_claimed(NAME, "about Levee's own files");
        return Ok(());
    }
    let disks = match disks(1) {
        Ok(disks) => disks,
        Err(error) => return skip::unprivileged(NAME, &format!("{error:#}")),
    };
    let mut site = Site::new(Setup::default(), disks).await?;
    let js = patient(site.cluster.client(0).await?);
    js.create_stream(config("BULK", 1)).await?;
    let mut last = 0;
    // These are small writes, which are moved to the value log. Its first segment ends far enough before the
    // entries that the Raft log retains.
    while last < KEPT_FROM + 100 {
        let subject = if last < KEPT_FROM { "BULK.purged" } else { "BULK.kept" };
        last = js.publish(subject, "x".repeat(15 << 10).into()).await?.await?.sequence;
    }
    // Wait for the log to be purged as far as possible, which is not observable from outside.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let segments = site.disks[0].path().join("store/jetstream/values");
    let bytes = || -> Result<u64> { Ok(files(&segments)?.into_iter().map(|(_, bytes)| bytes).sum()) };
    let before = bytes()?;
    // A filtered purge visits each message. It is durable in the log and is reapplied after the cut.
    js.get_stream_no_info("BULK").await?.purge().filter("BULK.purged").await?;
    wait_until("the space of purged messages returns", PATIENCE, async || {
        let now = bytes()?;
        ensure!(now + (5 << 20) < before, "{now} bytes of {before}");
        Ok(Some(()))
    })
    .await?;

    site.cut(Loss::Everything, None).await?;
    site.cluster.ready().await?;

    let js = patient(site.cluster.client(0).await?);
    let info = wait_until("the stream is back", PATIENCE, async || {
        Ok(Some(js.get_stream_no_info("BULK").await?.get_info().await?))
    })
    .await?;
    assert_eq!((info.state.messages, info.state.last_sequence), (last - KEPT_FROM, last));
    assert_eq!(js.publish("BULK.kept", "next".into()).await?.await?.sequence, last + 1);
    Ok(())
}

/// Waits until a file of the directory appears under a second name.
async fn wait_for_reuse(segments: &Path) -> Result<()> {
    // The files stay open, so that no new one gets the same inode.
    let mut first_names = HashMap::new();
    wait_until("a segment's file is reused", PATIENCE, async || {
        for (path, _) in files(segments)? {
            let file = File::open(&path)?;
            if first_names.entry(file.metadata()?.ino()).or_insert_with(|| (path.clone(), file)).0 != path {
                return Ok(Some(()));
            }
        }
        Ok(None)
    })
    .await
}

/// A stream at its limit overwrites the files of dead segments, whose old blocks are as long as the new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_while_a_segment_is_reused_loses_nothing_and_revives_nothing() -> Result<()> {
    const NAME: &str = "a_cut_while_a_segment_is_reused_loses_nothing_and_revives_nothing";
    const KEPT: usize = 40;
    let Some(disks) = disks_for(NAME, 1)? else { return Ok(()) };
    let mut site = Site::new(Setup::default(), disks).await?;
    let js = patient(site.cluster.client(0).await?);
    js.create_stream(Config { max_messages: KEPT as i64, ..config("RING", 1) }).await?;
    let story = Story::default();
    for round in 1..=cuts(1)? {
        let (mut work, pause) = (Work::default(), Duration::from_millis(40));
        work.publisher(site.client(0).await?, &story, |_| "RING.a".into(), &[256 << 10], 4, pause);
        wait_for_reuse(&site.disks[0].path().join("store/jetstream/values")).await?;

        let loss = Loss::any(&mut site.chance);
        site.cut(loss, Some(work)).await?;
        site.cluster.ready().await?;

        let client = site.cluster.any_client().await?;
        let read = async || Ok(Some(read_all(&client, "RING").await?));
        let read = wait_until("the stream is back", PATIENCE, read).await?;
        check(&story.known(), Keeps::Newest(KEPT), &read).with_context(|| format!("cut {round}"))?;
    }
    Ok(())
}

/// A cluster of `nodes` nodes with a memory stream; `None` if the test is skipped.
async fn in_memory(name: &str, nodes: usize) -> Result<Option<Site>> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed(name, "nats-server empties its streams in memory");
        return Ok(None);
    }
    let disks = match disks(nodes) {
        Ok(disks) => disks,
        Err(error) => return skip::unprivileged(name, &format!("{error:#}")).map(|()| None),
    };
    let site = Site::new(Setup { nodes, ..Setup::default() }, disks).await?;
    let js = patient(site.cluster.client(0).await?);
    js.create_stream(Config { storage: StorageType::Memory, ..config("MEMORY", nodes) }).await?;
    Ok(Some(site))
}

/// Starts publishers on the memory stream. Each round uses different subjects, and so different ids.
async fn written_in_memory(site: &Site, round: usize) -> Result<(Story, Work)> {
    let (story, mut work) = (Story::default(), Work::default());
    for number in 0..2 {
        let subject = move |_| format!("MEMORY.{round}.{number}");
        let pause = Duration::from_millis(1);
        work.publisher(site.client(number).await?, &story, subject, &[SMALL, MIDDLE], 4, pause);
    }
    let (subject, pause) = (move |_| format!("MEMORY.{round}.large"), Duration::from_millis(10));
    work.publisher(site.client(2).await?, &story, subject, &[LARGE, MIDDLE], 12, pause);
    Ok((story, work))
}

/// Large messages of a memory stream are stored in files that only checkpoints sync, but references to them
/// become durable as soon as another stream syncs. After a cut, everything covered by a checkpoint and a
/// prefix of the later messages must be present and intact.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_in_memory_on_one_node_goes_on_behind_its_last_checkpoint() -> Result<()> {
    const NAME: &str = "a_stream_in_memory_on_one_node_goes_on_behind_its_last_checkpoint";
    let Some(mut site) = in_memory(NAME, 1).await? else { return Ok(()) };
    patient(site.cluster.client(0).await?).create_stream(config("SYNCED", 1)).await?;
    for round in 1..=cuts(4)? {
        let js = patient(site.cluster.client(0).await?);
        let covered: Vec<String> = (0..400).map(|number| body(&format!("{round} {number}"), LARGE)).collect();
        let mut acks = Vec::new();
        for text in &covered {
            acks.push(js.publish(format!("MEMORY.covered.{round}"), text.clone().into()).await?);
        }
        for ack in acks {
            ack.await?;
        }
        // A checkpoint is due a second after the first change, and its completion is not observable from
        // outside.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (story, work) = written_in_memory(&site, round).await?;
        tokio::time::sleep(Duration::from_millis(site.chance.random_range(50..1500))).await;
        js.publish("SYNCED.all", "before it".into()).await?.await?;
        let loss = if round == 1 { Loss::Everything } else { Loss::any(&mut site.chance) };
        site.cut(loss, Some(work)).await?;
        site.cluster.ready().await?;

        let client = site.cluster.client(0).await?;
        let mut read =
            wait_until("the stream is back", PATIENCE, async || Ok(Some(read_all(&client, "MEMORY").await?)))
                .await?;
        ensure!(read.iter().zip(1..).all(|(stored, seq)| stored.seq == seq), "there is a gap");
        let there = read.iter().filter(|stored| stored.subject == format!("MEMORY.covered.{round}"));
        let there: Vec<&String> = there.map(|stored| &stored.body).collect();
        ensure!(there.iter().copied().eq(&covered), "{} of {} are there", there.len(), covered.len());
        read.retain(|stored| stored.subject.starts_with(&format!("MEMORY.{round}.")));
        let known = story.known();
        println!("behind it {} are there, {} were acknowledged", read.len(), known.given.len());
        for stored in &read {
            let sent = known.sent.get(&stored.id);
            ensure!(
                sent.is_some_and(|sent| body(&stored.id, sent.bytes) == stored.body),
                "message {} is not what was sent as {}",
                stored.seq,
                stored.id
            );
        }
    }
    Ok(())
}

/// A memory stream may lose its newest messages, and each of three replicas may lose different ones. They
/// must converge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_in_memory_that_lost_their_ends_are_alike_again() -> Result<()> {
    const NAME: &str = "replicas_in_memory_that_lost_their_ends_are_alike_again";
    let Some(mut site) = in_memory(NAME, 3).await? else { return Ok(()) };
    for round in 1..=cuts(3)? {
        let (_, work) = written_in_memory(&site, round).await?;
        tokio::time::sleep(Duration::from_millis(site.chance.random_range(300..1500))).await;
        site.cut(Loss::Sectors(0.5), Some(work)).await?;
        site.cluster.ready().await?;

        let js = patient(site.cluster.client(0).await?);
        for number in 0..20 {
            js.publish("MEMORY.after", format!("{round} {number}").into()).await?.await?;
        }
        let client = site.cluster.any_client().await?;
        replicas_current(&client, "MEMORY", 3).await?;
        let mut replicas = Vec::new();
        for node in site.cluster.nodes() {
            replicas.push(read_replica(&client, "MEMORY", node.name()).await?);
        }
        println!("{} messages after cut {round}", replicas[0].len());
        ensure!(replicas[0] == replicas[1], "n1 and n2 differ");
        ensure!(replicas[0] == replicas[2], "n1 and n3 differ");
    }
    Ok(())
}

/// Two of three nodes lose power and continue without the newest messages. The third had applied them: it
/// must discard them on its own and rejoin as a normal replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_in_memory_that_has_what_the_others_lost_gives_it_up_and_takes_part() -> Result<()> {
    const NAME: &str = "a_replica_in_memory_that_has_what_the_others_lost_gives_it_up_and_takes_part";
    let Some(mut site) = in_memory(NAME, 3).await? else { return Ok(()) };
    // Let the writes from startup reach the disks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (story, work) = written_in_memory(&site, 1).await?;
    tokio::time::sleep(Duration::from_millis(1500)).await;

    // The third node's log would win the election, so pause it until there is another leader.
    site.cluster.pause(2)?;
    site.cut_some(&[0, 1], Loss::Everything, Some(work)).await?;
    let mut kept = BTreeSet::new();
    let client = site.cluster.client(0).await?;
    publish_after(&client, "without the third", &mut kept).await?;
    site.cluster.resume(2)?;
    site.cluster
        .node(2)
        .logs("its replica starts over", PATIENCE, "diverged from the leader and was reset")
        .await?;
    publish_after(&client, "with it", &mut kept).await?;

    replicas_current(&client, "MEMORY", 3).await?;
    let mut replicas = Vec::new();
    for node in site.cluster.nodes() {
        replicas.push(read_replica(&client, "MEMORY", node.name()).await?);
    }
    println!("{} of {} acknowledged are left", replicas[0].len() - kept.len(), story.known().given.len());
    ensure!(replicas[0] == replicas[1] && replicas[0] == replicas[2], "the replicas differ");
    // Kill one of the other two, the leader if possible, so that the quorum needs the third node.
    let leader = site.cluster.index_of(&leader(&client, "MEMORY").await?)?;
    site.cluster.kill(if leader == 2 { 0 } else { leader })?;
    let client = site.cluster.client(2).await?;
    publish_after(&client, "without one of the two", &mut kept).await?;
    let there: BTreeSet<String> =
        read_all(&client, "MEMORY").await?.into_iter().map(|stored| stored.body).collect();
    ensure!(kept.is_subset(&there), "lost: {:?}", kept.difference(&there));
    Ok(())
}

/// A single-replica memory stream is scaled to three, and its first node loses power during or right after
/// the change. If that node lost the change, it would elect itself alone and wipe the other two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_in_memory_that_was_scaled_up_survives_a_power_cut_of_its_first_node() -> Result<()> {
    const NAME: &str = "a_stream_in_memory_that_was_scaled_up_survives_a_power_cut_of_its_first_node";
    let Some(mut site) = in_memory(NAME, 3).await? else { return Ok(()) };
    for round in 1..=cuts(2)? {
        let client = site.cluster.any_client().await?;
        let js = patient(client.clone());
        js.delete_stream("MEMORY").await?;
        let replicas = |count| Config { storage: StorageType::Memory, ..config("MEMORY", count) };
        js.create_stream(replicas(1)).await?;
        js.publish("MEMORY.before", body("before", LARGE).into()).await?.await?;
        let first = site.cluster.index_of(&leader(&client, "MEMORY").await?)?;
        let client = site.cluster.client(site.cluster.other_than(first)?).await?;
        let mut kept = BTreeSet::new();

        patient(client.clone()).update_stream(replicas(3)).await?;
        let is_complete = round % 2 == 1;
        if is_complete {
            replicas_current(&client, "MEMORY", 3).await?;
        } else {
            tokio::time::sleep(Duration::from_millis(site.chance.random_range(0..30))).await;
        }
        site.disks[first].cut(Loss::Everything, &mut site.chance)?;
        site.cluster.kill_together(&[first], || site.disks[first].release())?;
        if is_complete {
            publish_after(&client, "without the first", &mut kept).await?;
        }
        site.disks[first].restore()?;
        site.cluster.start(first)?;
        site.cluster.ready().await?;

        replicas_current(&client, "MEMORY", 3).await?;
        publish_after(&client, "with it", &mut kept).await?;
        for node in site.cluster.nodes() {
            let read = read_replica(&client, "MEMORY", node.name()).await?;
            let there: BTreeSet<String> = read.into_iter().map(|stored| stored.body).collect();
            ensure!(
                kept.is_subset(&there),
                "round {round}: {} lost {:?}",
                node.name(),
                kept.difference(&there)
            );
        }
    }
    Ok(())
}

/// Publishes some messages and adds them to the set that must survive.
async fn publish_after(client: &Client, what: &str, kept: &mut BTreeSet<String>) -> Result<()> {
    let js = patient(client.clone());
    for number in 0..20 {
        let text = format!("{what}, {number}");
        wait_until("a message is acknowledged", PATIENCE, async || {
            let publish = async { anyhow::Ok(js.publish("MEMORY.after", text.clone().into()).await?.await?) };
            // A publish sent to a dead leader gets no reply.
            tokio::time::timeout(Duration::from_secs(2), publish).await.context("no answer")??;
            Ok(Some(()))
        })
        .await?;
        kept.insert(text);
    }
    Ok(())
}
