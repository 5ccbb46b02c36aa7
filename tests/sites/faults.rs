//! Replication while servers die and the link fails, and zero-loss mode.
//!
//! The random test prints its seed. `LEVEE_SITES_SEED=17` repeats a schedule of faults, `LEVEE_SITES_SECONDS=600` runs a longer
//! one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::checker::{Stored, check};
use levee_tests::sites::{Faults, Message, Plan, Sites};
use levee_tests::wait::{PATIENCE, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::stream::{Stream, says};

/// How long a request may take before it is sent again.
const RETRY: Duration = Duration::from_secs(1);

/// The pause between a publisher's messages, which leaves CPU time for six servers.
const PAUSE: Duration = Duration::from_millis(10);

#[tokio::test]
async fn two_sites_end_equal_after_random_kills_cuts_and_loss() -> Result<()> {
    let (seed, seconds) =
        (variable("LEVEE_SITES_SEED", rand::random())?, variable("LEVEE_SITES_SECONDS", 20)?);
    println!("LEVEE_SITES_SEED={seed} LEVEE_SITES_SECONDS={seconds}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut sites = Sites::with(Plan::new(3, 3).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    // ORDERS only grows, and flows west. STATE has overwrites, deletes and purges, and flows east.
    let config = json!({ "num_replicas": 3, "duplicate_window": 600_000_000_000_u64 });
    let orders = Stream::origin(&east, "ORDERS", config).await?;
    let orders_standby = Stream::standby(&west, "east", "ORDERS", 3).await?;
    let state =
        Stream::origin(&west, "STATE", json!({ "num_replicas": 3, "max_msgs_per_subject": 4 })).await?;
    let state_standby = Stream::standby(&east, "west", "STATE", 3).await?;
    let publishers = Publishers::start(&orders, 3);
    let churning = tokio::spawn(churn(state.clone(), random.random(), Arc::clone(&publishers.stop)));

    let mut elapsed = Duration::ZERO;
    while elapsed.as_secs() < seconds {
        println!("{elapsed:?}: {}", inject(&mut sites, &mut random)?);
        let pause = Duration::from_millis(random.random_range(200..1500));
        sleep(pause).await;
        elapsed += pause;
    }
    sites.proxy().heal();
    sites.proxy().set(Faults::default());
    sites.east.start()?;
    sites.west.start()?;
    let acknowledged = publishers.finish().await?.concat();
    churning.await?;

    for (origin, standby) in [(&orders, &orders_standby), (&state, &state_standby)] {
        origin.publish("end", "end").await?;
        wait_until(&format!("both copies of {} have the same state", origin.name), PATIENCE, async || {
            let (here, there) = (origin.info().await?, standby.info().await?);
            let same = |field: &&str| here["state"][*field] == there["state"][*field];
            ensure!(["first_seq", "last_seq", "messages"].iter().all(same), "{here}\n{there}");
            Ok(Some(()))
        })
        .await?;
    }
    state_standby.equals(&state).await?;
    // Reading a soak's messages can take longer than a wait allows.
    let (mut here, there) = tokio::try_join!(orders.contents(), orders_standby.contents())?;
    assert_eq!(here.iter().zip(&there).find(|(here, there)| here != there), None);
    assert_eq!(here.len(), there.len());
    here.retain(|message| message.subject != "ORDERS.end");
    println!("{} messages were acknowledged", acknowledged.len());
    assert!(!acknowledged.is_empty());
    check(&acknowledged, &stored(&here))
}

/// Makes one random change to the servers or the network, and describes it.
fn inject(sites: &mut Sites, random: &mut StdRng) -> Result<String> {
    let site = if random.random() { &mut sites.east } else { &mut sites.west };
    let (name, node, running) = (site.name(), random.random_range(0..3), site.cluster.running().count());
    Ok(match random.random_range(0..12) {
        0..=5 if running < 3 => {
            site.start()?;
            format!("restart {name}")
        }
        0..=4 => {
            site.cluster.kill(node)?;
            format!("kill server {node} of {name}")
        }
        5 => {
            site.kill()?;
            format!("kill all of {name}")
        }
        6 => {
            sites.proxy().cut();
            "cut the link".to_owned()
        }
        _ => {
            let faults = Faults {
                delay: Duration::from_millis(random.random_range(0..40)),
                loss: random.random_range(0.0..0.15),
                duplication: random.random_range(0.0..0.1),
                reordering: random.random_range(0.0..0.2),
            };
            sites.proxy().heal();
            sites.proxy().set(faults);
            format!("link up with {faults:.2?}")
        }
    })
}

/// Overwrites, deletes and purges at random. Any request may fail: only the outcome on both sites is compared.
async fn churn(stream: Stream, seed: u64, stop: Arc<AtomicBool>) {
    let (mut random, mut last_seq) = (StdRng::seed_from_u64(seed), 0_u64);
    for id in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let key = random.random_range(0..20).to_string();
        let recent = last_seq.saturating_sub(random.random_range(0..40));
        let (id, choice) = (id.to_string(), random.random_range(0..20));
        let request = async {
            match choice {
                0 => stream.api("STREAM.PURGE", json!({ "filter": format!("{}.{key}", stream.name) })).await,
                1..=3 => stream.api("STREAM.MSG.DELETE", json!({ "seq": recent })).await,
                _ => stream.try_publish(&key, &id).await,
            }
        };
        if let Ok(Ok(response)) = timeout(RETRY, request).await {
            last_seq = last_seq.max(response["seq"].as_u64().unwrap_or(0));
        }
        sleep(PAUSE).await;
    }
}

#[tokio::test]
async fn zero_loss_mode_loses_no_acknowledged_message_when_the_origin_site_dies() -> Result<()> {
    let mut sites = Sites::with(Plan::new(3, 3).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({ "num_replicas": 3 })).await?;
    let standby = Stream::standby(&west, "east", "O", 3).await?;
    origin.update(|config| config["metadata"]["levee.sync_site"] = json!("west")).await?;
    // With this delay, an origin that did not wait would always have acknowledged messages in flight.
    sites.proxy().set(Faults { delay: Duration::from_millis(25), loss: 0.01, ..Faults::default() });
    let publishers = Publishers::start(&origin, 16);
    standby.info_until("it has 200 messages", |info| info["state"]["messages"].as_u64() >= Some(200)).await?;

    sites.proxy().cut();
    sites.east.kill()?;
    let by_publisher = publishers.finish().await?;
    assert_eq!(standby.promote("east").await?["left_zero_loss_mode"], true);

    let mut acknowledged = by_publisher.concat();
    check(&acknowledged, &stored(&standby.contents().await?))?;
    for (publisher, messages) in by_publisher.iter().enumerate() {
        if let Some(last) = messages.last() {
            let ack = standby.publish(&publisher.to_string(), &last.id).await?;
            assert!(ack["duplicate"] == true && ack["seq"] == last.seq, "{last:?}: {ack}");
        }
        // This message was in flight. The standby may or may not have it.
        let count = messages.len() + 1;
        let ack = standby.publish(&publisher.to_string(), &message_id(publisher, count)).await?;
        acknowledged.push(expected(&standby, publisher, count, ack["seq"].as_u64().context("a sequence")?));
    }
    let messages = standby.contents().await?;
    assert_eq!(messages.len(), acknowledged.len());
    check(&acknowledged, &stored(&messages))
}

#[tokio::test]
async fn zero_loss_mode_refuses_publishes_while_the_link_is_cut_until_the_key_is_removed() -> Result<()> {
    let sites = Sites::with(Plan::new(1, 1).proxied()).await?;
    let (east, west) = (sites.east.client().await?, sites.west.client().await?);
    let origin = Stream::origin(&east, "O", json!({ "metadata": { "levee.sync_site": "west" } })).await?;
    assert_refused(&origin, "1").await?;
    let standby = Stream::standby(&west, "east", "O", 1).await?;
    origin.publish("a", "1").await?;
    assert_eq!(standby.contents().await?.len(), 1, "the standby commits before the PubAck");

    sites.proxy().cut();
    // The origin may have stored the first attempt, and must not acknowledge the retry as a duplicate.
    for id in ["2", "2", "3"] {
        assert_refused(&origin, id).await?;
    }
    origin.update(|config| config["metadata"]["levee.sync_site"] = json!("")).await?;
    origin.fill("a", 2..=4).await?;
    assert_eq!(standby.contents().await?.len(), 1);
    sites.proxy().heal();

    assert_eq!(standby.equals(&origin).await?, [1, 2, 3, 4]);
    Ok(())
}

async fn assert_refused(origin: &Stream, id: &str) -> Result<()> {
    let ack =
        wait_until("the origin responds", PATIENCE, async || origin.try_publish("a", id).await.map(Some))
            .await?;
    assert!(ack["error"]["code"] == 503 && says(&ack["error"], "west"), "{id}: {ack}");
    Ok(())
}

/// Publishers that each send one message at a time, and retry it with the same id until it is acknowledged.
struct Publishers {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Vec<Stored>>>,
}

impl Publishers {
    fn start(stream: &Stream, count: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks =
            (0..count).map(|publisher| tokio::spawn(publish(stream.clone(), publisher, Arc::clone(&stop))));
        Self { tasks: tasks.collect(), stop }
    }

    /// The acknowledged messages of each publisher. Its next message may have been sent without an acknowledgement.
    async fn finish(self) -> Result<Vec<Vec<Stored>>> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(futures::future::try_join_all(self.tasks).await?)
    }
}

async fn publish(stream: Stream, publisher: usize, stop: Arc<AtomicBool>) -> Vec<Stored> {
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let count = acknowledged.len() + 1;
        let ack =
            timeout(RETRY, stream.try_publish(&publisher.to_string(), &message_id(publisher, count))).await;
        if let Ok(Ok(ack)) = ack
            && ack.get("error").is_none()
        {
            acknowledged.push(expected(&stream, publisher, count, ack["seq"].as_u64().unwrap_or(0)));
        }
        sleep(PAUSE).await;
    }
    acknowledged
}

/// A number, because the id is also the payload, in which the checker expects each publisher to count upwards.
fn message_id(publisher: usize, count: usize) -> String {
    (count * 100 + publisher).to_string()
}

fn expected(stream: &Stream, publisher: usize, count: usize, seq: u64) -> Stored {
    let id = message_id(publisher, count);
    Stored { seq, subject: format!("{}.{publisher}", stream.name), body: id.clone(), id }
}

fn stored(messages: &[Message]) -> Vec<Stored> {
    let convert = |message: &Message| Stored {
        seq: message.seq,
        subject: message.subject.clone(),
        id: message.header("Nats-Msg-Id").unwrap_or_default().to_owned(),
        body: String::from_utf8_lossy(&message.payload).into_owned(),
    };
    messages.iter().map(convert).collect()
}

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name}={text}")))
}
