//! The calls that applications make every day, and servers on [emulated hardware](crate::hardware) to make them to.

mod calls;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

pub use self::calls::{Call, Caller};
use crate::client::{api, api_ok, lead, replicas_current};
use crate::cluster::{Cluster, Setup};
use crate::hardware::{Delay, Disk, Hardware};
use crate::network::Network;
use crate::wait::{PATIENCE, wait_until};

/// nats-server drops the requests that arrive while a leader moves, so they are repeated well before the client's timeout.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a call can wait for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Wait {
    /// Syncs, on any server.
    Syncs,
    /// Packets between servers. Two make a round trip.
    Hops,
}

impl Wait {
    /// Makes each of these take `length`, and the other kind no time. Levee adapts to the speed of its disk, so the servers
    /// should start afterwards.
    pub fn slow_down(self, hardware: &Hardware, length: Duration) {
        hardware.syncs.set(Duration::ZERO);
        hardware.packets.set(Duration::ZERO);
        self.delay(hardware).set(length);
    }

    fn delay(self, hardware: &Hardware) -> &Delay {
        match self {
            Self::Syncs => &hardware.syncs,
            Self::Hops => &hardware.packets,
        }
    }
}

/// Servers with the streams that the calls use. One server leads them all, and the meta group too.
pub struct Testbed {
    on_leader: Caller,
    on_follower: Caller,
    // The servers end before their disks.
    _cluster: Cluster,
    _disks: Vec<Disk>,
}

impl Testbed {
    /// Starts the servers. Without `hardware`, they use this machine's disk and loopback.
    ///
    /// # Errors
    /// When they do not become ready.
    pub fn start(setup: Setup, hardware: Option<&Hardware>) -> Result<Self> {
        let nodes = setup.nodes;
        let hosts = hardware.and_then(Hardware::network).map(Network::hosts).unwrap_or_default();
        let disks: Vec<Disk> =
            (0..nodes).filter_map(|_| hardware.map(Hardware::disk)).collect::<Result<_>>()?;
        let (cluster, leader) =
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                let mut cluster =
                    Cluster::with(Setup { started: 0, keeps_leaders: true, hosts, ..setup }).await?;
                for node in 0..nodes {
                    match disks.get(node) {
                        Some(disk) => cluster.start_from(node, disk.starter())?,
                        None => cluster.start(node)?,
                    }
                }
                // nats-server drops requests until it has a meta leader.
                meta_leader(&cluster).await?;
                cluster.ready().await?;
                let leader = meta_leader(&cluster).await?;
                create_streams(&cluster, leader).await?;
                anyhow::Ok((cluster, leader))
            })?;
        let connect = |node: usize| Caller::connect(cluster.node(node % nodes).address(), nodes);
        Ok(Self {
            on_leader: connect(leader)?,
            on_follower: connect(leader + 1)?,
            _cluster: cluster,
            _disks: disks,
        })
    }

    /// The client that makes this call.
    pub fn caller(&mut self, call: Call) -> &mut Caller {
        if call == Call::GetOnFollower { &mut self.on_follower } else { &mut self.on_leader }
    }

    /// Makes a call once, and returns how many syncs or hops happened in turn. That is never less than the call waits for, and
    /// the [slower](Wait::slow_down) they are, the more rarely it is more.
    ///
    /// # Errors
    /// When the call fails.
    pub fn count(&mut self, hardware: &Hardware, call: Call, wait: Wait) -> Result<u32> {
        // A publish queues behind the writes that earlier calls did not wait for.
        let publish_syncs = hardware.syncs.count(|| self.on_leader.call(Call::Publish))?;
        hardware.syncs.wait_until_idle()?;

        let (caller, counted) = (self.caller(call), wait.delay(hardware));
        if call.is_background() {
            // The first publish after a pause is synced.
            caller.call(call)?;
        }
        let meets_a_sync = wait == Wait::Syncs && publish_syncs > 0;
        counted.count(|| match call {
            Call::PacedPublish if meets_a_sync => {
                caller.send_publish()?;
                counted.wait_until_begun()?;
                caller.call(call)?;
                caller.receive_pub_ack()
            }
            Call::BatchPublish if meets_a_sync => caller.publish_batch(|| counted.wait_until_begun()),
            _ => caller.call(call),
        })
    }
}

async fn meta_leader(cluster: &Cluster) -> Result<usize> {
    if cluster.nodes().len() == 1 {
        return Ok(0);
    }
    wait_until("the meta group has a leader", PATIENCE, async || {
        let report = cluster.node(0).monitoring("/jsz").await?;
        cluster.index_of(report["meta_cluster"]["leader"].as_str().context("no leader")?).map(Some)
    })
    .await
}

async fn create_streams(cluster: &Cluster, leader: usize) -> Result<()> {
    let (client, replicas) = (cluster.client(leader).await?, cluster.nodes().len());
    let configs = calls::streams(replicas);
    let names = configs.iter().filter_map(|config| config["name"].as_str());
    for (name, config) in names.clone().zip(&configs) {
        let endpoint = format!("STREAM.CREATE.{name}");
        let refusal = api(&client, &endpoint, config).await?["error"].take();
        if !refusal.is_null() {
            // A baseline from before the option gets the stream without it.
            ensure!(refusal.to_string().contains("levee.fsync"), "{refusal}");
            let mut config = config.clone();
            config["metadata"] = json!({});
            api_ok(&client, &endpoint, &config).await?;
        }
    }
    let mut jetstream = async_nats::jetstream::new(client.clone());
    jetstream.set_timeout(PATIENCE);
    let publishes = calls::contents()
        .map(async |(subject, payload)| anyhow::Ok(jetstream.publish(subject, payload.into()).await?.await?));
    futures::future::try_join_all(publishes).await?;
    let moves = names.filter(|_| replicas > 1).map(async |name| {
        let moved = async || {
            tokio::time::timeout(MOVE_TIMEOUT, lead(&client, name, cluster.node(leader).name())).await??;
            Ok(Some(()))
        };
        replicas_current(&client, name, replicas).await?;
        wait_until("the leader moves", PATIENCE, moved).await?;
        replicas_current(&client, name, replicas).await
    });
    futures::future::try_join_all(moves).await?;
    let (endpoint, request) = calls::durable_consumer();
    api_ok(&client, endpoint, &request).await.map(drop)
}
