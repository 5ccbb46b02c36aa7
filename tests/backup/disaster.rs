//! From a lost cluster to a working one.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{GAP_MIN, connect_to, http_request, leader, read_all};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::mqtt::{self, Connection, PUBACK, PUBLISH, Publish};
use levee_tests::ports::Port;
use levee_tests::tier::ObjectStore;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{
    ACCOUNTS, Backups, PROBLEMS, check, contents, create, fill, gateway, holds, login, messages, publish,
    stream, take,
};

const TEST: &str = "a_cluster_is_restored_from_backups_that_were_made_under_load";
const HOOK_SECRET: &str = "the-secret-of-the-hook";
/// The load overwrites this many keys in turn.
const KEYS: u64 = 10;

/// Three encrypted servers with an object store, an event gateway and MQTT.
struct Site {
    cluster: Cluster,
    /// Of the gateways, and then of MQTT.
    ports: Vec<Port>,
    /// In account `A`, on any server.
    client: Client,
    _tier: ObjectStore,
}

#[tokio::test]
async fn a_cluster_is_restored_from_backups_that_were_made_under_load() -> Result<()> {
    let Some(store) = ObjectStore::s3(TEST)? else { return Ok(()) };
    let mut old = Site::start("the first key, which is long enough").await?;
    let (client, mut backups) = (old.client.clone(), Backups::new(store, &old.cluster));
    set_up_application(&old).await?;
    let mut other_account = contents(&login(&old.cluster, "b").await?, "ORDERS").await?;

    let (written, is_done) = (Cell::new(0), Cell::new(false));
    let backing_up = async {
        let acked = back_up_with_kills(&mut old, &backups, &written).await;
        is_done.set(true);
        acked
    };
    let (acked, ()) = tokio::try_join!(backing_up, load(&client, &written, &is_done))?;
    let (orders, updates) = (messages(&client, "ORDERS").await?, written.get());
    for name in backups.store.objects()?.into_keys() {
        let object = backups.store.read(&name)?;
        let has =
            |text: &&str| memchr::memmem::find(&object, text.as_bytes()).is_some() || name.contains(text);
        ensure!(![HOOK_SECRET, "ORDERS", "order-1"].iter().any(has), "{name} is readable");
    }
    drop(old);

    let new = Site::start("the second key, which is another one").await?;
    backups.connect(&new.cluster, "sys");
    backups.fails("create", 1, "restore first").await?;
    assert_eq!(backups.ok("verify --all").await?.as_array().map(Vec::len), Some(3));
    backups.ok("restore").await?;

    let restored = messages(&new.client, "ORDERS").await?;
    ensure!(restored.len() as u64 >= acked && orders.starts_with(&restored), "{} of {acked}", restored.len());
    let b = login(&new.cluster, "b").await?;
    other_account["state"][3] = stream(&b, "INFO", "ORDERS", Value::Null).await?["state"]["last_seq"].take();
    check(&b, "ORDERS", &other_account).await?;
    let values = read_all(&new.client, "KV_state").await?.into_iter().map(|one| one.body.parse());
    let values = values.collect::<Result<Vec<u64>, _>>()?;
    let last = *values.last().context("no keys")?;
    ensure!(last <= updates && values.iter().copied().eq(last + 1 - KEYS..=last), "{values:?}");
    continue_application(&new, restored.len() as u64).await?;

    backups.create().await?;
    ensure!(new.cluster.node(0).metric("levee_backup_age_seconds").await? >= 0.0);
    backups.connect(&new.cluster, "a");
    backups.fails("restore", PROBLEMS, "only the system account may restore them").await.map(drop)
}

impl Site {
    async fn start(key: &str) -> Result<Self> {
        let tier = ObjectStore::s3(TEST)?.context("no S3")?;
        let ports = (0..6).map(|_| Port::take()).collect::<Result<Vec<_>>>()?;
        let single = (0..3).map(|node| {
            let (gateway, mqtt, tier) = (ports[node].number(), ports[3 + node].number(), tier.settings());
            format!(
                "levee {{ event_gateway {{ listen: \"127.0.0.1:{gateway}\" }}, tiering {{ {tier} }} }}\n\
                 mqtt {{ listen: \"127.0.0.1:{mqtt}\" }}"
            )
        });
        let (extra, jetstream) = (ACCOUNTS.to_owned(), format!("key: \"{key}\""));
        let cluster =
            Cluster::with(Setup { nodes: 3, single: single.collect(), extra, jetstream, ..Setup::default() })
                .await?;
        let client = connect_to(&cluster.nodes().iter().map(Node::url).collect::<Vec<_>>()).await?;
        Ok(Self { cluster, ports, client, _tier: tier })
    }

    fn address(&self, port: usize) -> SocketAddr {
        ([127, 0, 0, 1], self.ports[port].number()).into()
    }

    async fn mqtt(&self, client_id: &str) -> Result<Connection> {
        wait_until("MQTT", PATIENCE, async || Connection::open(self.address(3), client_id).await.map(Some))
            .await
    }

    /// Sends an event to the hook, which needs its secret.
    async fn post(&self, id: &str) -> Result<()> {
        let headers = format!(
            "X-Gitlab-Token: {HOOK_SECRET}\r\nIdempotency-Key: {id}\r\nContent-Type: application/json\r\n"
        );
        let event = json!({ "object_kind": "push", "text": id }).to_string();
        wait_until("the hook takes an event", PATIENCE, async || {
            let (status, body) =
                http_request(self.address(0), "POST /v1/hooks/git", &headers, &event).await?;
            ensure!(status < 300, "{status} {body}");
            Ok(Some(()))
        })
        .await
    }

    async fn has_tiered_orders(&self) -> Result<()> {
        wait_until("ORDERS is tiered", PATIENCE, async || {
            let tier = stream(&self.client, "INFO", "ORDERS", Value::Null).await?["tier"].take();
            ensure!(tier["remote_bytes"].as_u64() > Some(1 << 20), "{tier}");
            Ok(Some(()))
        })
        .await
    }
}

async fn set_up_application(site: &Site) -> Result<()> {
    let client = &site.client;
    let window = 3_600_000_000_000_u64;
    let tiered = json!({ "levee.local_retention": "65536" });
    create(client, "ORDERS", json!({ "num_replicas": 3, "duplicate_window": window, "metadata": tiered }))
        .await?;
    for id in ["first", "second"] {
        publish(client, "ORDERS.new", id, id).await?;
    }
    take(client, "ORDERS", true).await?;
    fill(client, "ORDERS.bulk", 3).await?;
    site.has_tiered_orders().await?;
    let bucket = json!({ "subjects": ["$KV.state.>"], "num_replicas": 3, "max_msgs_per_subject": 1, "allow_direct": true });
    create(client, "KV_state", bucket).await?;

    let other = login(&site.cluster, "b").await?;
    create(&other, "ORDERS", json!({ "storage": "memory", "num_replicas": 3 })).await?;
    publish(&other, "ORDERS.new", "b", "of another account").await?;

    // Without a duplicate window of any length, so that a second delivery would show.
    create(client, "MAILS", json!({ "num_replicas": 3, "duplicate_window": 100_000_000 })).await?;
    gateway(client, "PUT", "/v1/buses/shop", json!({})).await?;
    gateway(client, "PUT", "/v1/buses/shop/triggers/mail", json!({ "sink": "subject:MAILS.out" })).await?;
    gateway(
        client,
        "PUT",
        "/v1/hooks/git",
        json!({ "bus": "shop", "dialect": "gitlab", "secrets": [HOOK_SECRET] }),
    )
    .await?;
    site.post("before").await?;
    holds(client, "MAILS", 1).await?;
    wait_until("the delivery is acknowledged", PATIENCE, async || {
        let info =
            levee_tests::client::api_ok(client, "CONSUMER.INFO.BUS_shop.trigger:shop:mail", &Value::Null)
                .await?;
        Ok((info["ack_floor"]["stream_seq"] == 1).then_some(()))
    })
    .await?;

    site.mqtt("sensor").await?.subscribe("alarms").await?;
    let mut publisher = site.mqtt("panel").await?;
    publisher.send(PUBLISH | 2, &[&mqtt::text("alarms"), &[0, 1], b"fire"]).await?;
    publisher.expect(PUBACK).await.map(drop)
}

/// Appends orders and overwrites keys, one after the other.
async fn load(client: &Client, written: &Cell<u64>, is_done: &Cell<bool>) -> Result<()> {
    while !is_done.get() {
        let number = written.get() + 1;
        publish(client, "ORDERS.new", &format!("order-{number}"), format!("order-{number}")).await?;
        publish(client, &format!("$KV.state.{}", number % KEYS), &number.to_string(), number.to_string())
            .await?;
        written.set(number);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Makes a full and two incremental backups. Returns how many orders were acknowledged before the last.
async fn back_up_with_kills(site: &mut Site, backups: &Backups, written: &Cell<u64>) -> Result<u64> {
    let goes_on = async || {
        let before = written.get();
        wait_until("the load goes on", PATIENCE, async || Ok((written.get() > before + KEYS).then_some(())))
            .await
    };
    goes_on().await?;
    backups.begin_slowly().await?.kill().await?;
    let resumed = backups.create().await?;
    ensure!(resumed < 3 << 20, "the resumed backup uploaded {resumed} bytes of 3 MiB");

    // This one begins while its streams elect their leaders.
    let victim = site.cluster.index_of(&leader(&site.client, "ORDERS").await?)?;
    site.cluster.kill(victim)?;
    let second = backups.create().await?;
    site.cluster.start(victim)?;
    goes_on().await?;

    let info = wait_until("stream info", PATIENCE, async || {
        stream(&site.client, "INFO", "ORDERS", Value::Null).await.map(Some)
    });
    let acked = info.await?["state"]["messages"].as_u64().context("no count")?;
    let third = backups.create().await?;
    ensure!(second.max(third) < 1 << 19, "incremental backups uploaded {second} and {third} bytes");
    Ok(acked)
}

async fn continue_application(site: &Site, orders: u64) -> Result<()> {
    let client = &site.client;
    assert_eq!(publish(client, "ORDERS.new", "first", "again").await?["duplicate"], true);
    ensure!(publish(client, "ORDERS.new", "after", "after").await?["seq"].as_u64() > Some(orders + GAP_MIN));
    assert_eq!(take(client, "ORDERS", true).await?, b"second");
    site.has_tiered_orders().await?;

    site.post("after").await?;
    wait_until("the trigger delivers", PATIENCE, async || {
        Ok((messages(client, "MAILS").await?.len() > 1).then_some(()))
    })
    .await?;
    let mails = read_all(client, "MAILS").await?;
    ensure!(mails.len() == 2 && mails[1].body.contains("after"), "{mails:?}");

    let mut sensor = site.mqtt("sensor").await?;
    let (kind, body) = tokio::time::timeout(PATIENCE, sensor.read()).await??;
    ensure!(sensor.has_session() && Publish::parse(kind, body)?.payload == "fire");
    Ok(())
}
