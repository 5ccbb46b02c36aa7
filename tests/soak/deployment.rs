//! Two linked sites, each with three servers, a spare machine and an object store.

use std::net::IpAddr;
use std::ops::{Index, IndexMut};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Host, Setup};
use levee_tests::network::{self, Network};
use levee_tests::place::Dir;
use levee_tests::ports::Port;
use levee_tests::power::Disk;
use levee_tests::program::Program;
use levee_tests::sites::{Output, Side, accounts_block};
use levee_tests::tier::ObjectStore;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::POLL_INTERVAL;
use crate::application::{ACCOUNTS, LOCAL};
use crate::route::{ATTEMPT, GATEWAY_PORT, KAFKA_PORT, MQTT_PORT, Route, STALL_MAX};

pub(crate) const SIDES: [Side; 2] = [Side::East, Side::West];
/// The machines of a site.
pub(crate) const MACHINES: usize = 4;
/// The server of east that is never restarted, so that a leak has the whole run to show.
pub(crate) const STEADY: usize = 0;
/// Longer than the survivor of a recovery lags, or the lost servers could delete objects that it still refers to.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(15);
const DISK_MIB: u64 = 2048;
const LINK_PORT: u16 = 7722;

pub(crate) struct Deployment {
    sites: [Site; 2],
    network: Option<Network>,
    /// The address of the test, for the servers.
    pub(crate) hub: String,
    route: Route,
    /// Certificates and backups.
    dir: Dir,
    /// Without a private network, its number makes the run's loopback addresses unique.
    _port: Port,
}

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) tier: ObjectStore,
    /// Disks that can fill up, hang and lose power. They are slow, so only west has them.
    pub(crate) disks: Vec<Disk>,
    /// The machines that have a server.
    pub(crate) members: Vec<usize>,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Deployment {
    /// Starts the servers of this build, or those of a release.
    pub(crate) async fn start(route: &Route, release: Option<&Program>, random: &mut StdRng) -> Result<Self> {
        let (dir, port) = (Dir::new("soak")?, Port::take()?);
        let network = network::is_within().then(|| Network::new(2 * MACHINES)).transpose()?;
        let [high, low] = port.number().to_be_bytes();
        let loopback = |machine| Host { address: format!("127.{high}.{low}.{machine}"), within: Vec::new() };
        let hosts =
            network.as_ref().map_or_else(|| (1..=2 * MACHINES).map(loopback).collect(), Network::hosts);
        let hub = network.as_ref().map_or_else(|| "127.0.0.1".to_owned(), Network::hub);
        let (east, west) = hosts.split_at(MACHINES);
        let sites = [
            Site::new(Side::East, [east, west], &hub, dir.path(), random).await?,
            Site::new(Side::West, [west, east], &hub, dir.path(), random).await?,
        ];
        let mut this = Self { sites, network, hub, route: route.clone(), dir, _port: port };
        for side in SIDES {
            this.issue_certificates(side).await?;
            if let Some(release) = release {
                (0..3).try_for_each(|machine| this[side].cluster.start_as(machine, release))?;
            }
            this.set_members(side, vec![0, 1, 2]);
            this[side].start()?;
        }
        for side in SIDES {
            this[side].wait_until_healthy().await?;
        }
        Ok(this)
    }

    /// Writes the certificates of a site's routes and links, over its previous ones.
    pub(crate) async fn issue_certificates(&self, side: Side) -> Result<()> {
        let mut command = Command::new(Program::subject()?.path());
        command.args(["certs", "--force", "--site", side.name(), "--dir"]).arg(self.dir.path());
        for (node, address) in self[side].cluster.nodes().iter().zip(&self[side].addresses) {
            command.arg("--server").arg(format!("{}={address}", node.name()));
        }
        Output::of(&mut command).await?.success().map(drop)
    }

    pub(crate) fn set_members(&mut self, side: Side, members: Vec<usize>) {
        self.route.balancer().servers[side as usize] =
            members.iter().map(|one| self[side].addresses[*one]).collect();
        self[side].members = members;
    }

    pub(crate) fn network(&mut self) -> Result<&mut Network> {
        self.network.as_mut().context("no private network")
    }

    pub(crate) fn isolate(&mut self, side: Side, machine: usize) -> Result<()> {
        self.network()?.isolate(side as usize * MACHINES + machine)
    }

    pub(crate) fn break_route(&mut self, side: Side, ends: [usize; 2]) -> Result<()> {
        let [one, other] = ends.map(|machine| side as usize * MACHINES + machine);
        self.network()?.cut(one, other)
    }

    /// A `levee` command for a site, as the user of an account.
    pub(crate) fn levee(&self, side: Side, account: &str, arguments: &str) -> Command {
        let Site { cluster, members, .. } = &self[side];
        let urls: Vec<String> = members.iter().map(|machine| cluster.node(*machine).url()).collect();
        let mut command = Command::new(cluster.program().path());
        command
            .args(arguments.split(' '))
            .envs([("NATS_URL", urls.join(",").as_str()), ("NATS_USER", account), ("NATS_PASSWORD", account)])
            .env("XDG_CONFIG_HOME", self.dir.path())
            .env("LEVEE_BACKUP_URL", self.dir.path().join(format!("backups-{}", side.name())))
            .env("LEVEE_BACKUP_KEY", "5f1c9a7e3b8d2046c1e7a9035d4b6f82");
        command
    }

    /// Runs a command as the system account until it succeeds. The deployment is free for faults meanwhile.
    pub(crate) fn run(&self, side: Side, arguments: &str) -> impl Future<Output = Result<String>> + use<> {
        insist(self.levee(side, "SYS", arguments), &[0])
    }
}

/// Repeats a command until it exits with one of `codes`, as the manual tells an operator to. Returns its output.
pub(crate) async fn insist(command: Command, codes: &[i32]) -> Result<String> {
    insist_until(command, |output| output.code.is_some_and(|code| codes.contains(&code))).await
}

/// Like [`insist`], for a command whose exit status does not say enough.
pub(crate) async fn insist_until(mut command: Command, is_done: impl Fn(&Output) -> bool) -> Result<String> {
    let began = Instant::now();
    loop {
        let output = Output::of(&mut command).await?;
        if is_done(&output) {
            return Ok(output.stdout);
        }
        if began.elapsed() > STALL_MAX {
            return output.success();
        }
        let failures = output.stdout.lines().filter(|line| line.contains("FAILED")).take(2);
        failures
            .chain(output.stderr.lines().last())
            .for_each(|line| println!("        repeating after: {line}"));
        sleep(Duration::from_secs(2)).await;
    }
}

impl Site {
    async fn new(
        side: Side,
        [hosts, remote]: [&[Host]; 2],
        hub: &str,
        dir: &Path,
        random: &mut StdRng,
    ) -> Result<Self> {
        let (name, other, tier) = (side.name(), side.other().name(), ObjectStore::directory()?);
        let disks = if side == Side::West && network::is_within() { MACHINES } else { 0 };
        let disks: Vec<Disk> = (0..disks).map(|_| Disk::mount(DISK_MIB)).collect::<Result<_>>()?;
        let urls: Vec<String> =
            remote.iter().map(|host| format!("quic://{}:{LINK_PORT}", host.address)).collect();
        let cluster = Cluster::with(Setup {
            nodes: MACHINES,
            started: 0,
            name,
            extra: accounts_block(&[LOCAL, ACCOUNTS[0], ACCOUNTS[1]])?,
            hosts: hosts.to_vec(),
            stores: disks.iter().map(|disk| disk.path().join("store")).collect(),
            ..Setup::default()
        })
        .await?;
        for (machine, Host { address, .. }) in hosts.iter().enumerate() {
            let (dir, server, tier) = (dir.display(), cluster.node(machine).name(), tier.location());
            let files = format!("{dir}/{name}/{server}");
            let tls = format!(
                r#"tls {{ cert_file: "{files}.pem", key_file: "{files}.key", ca_file: "{dir}/ca.pem" }}"#
            );
            let blocks = format!(
                r#"mqtt {{ listen: "{address}:{MQTT_PORT}", stream_replicas: 3 }}
levee {{
  event_gateway {{ listen: "{address}:{GATEWAY_PORT}", allow_sinks: ["{hub}/32"] }}
  cache_size: 16MB
  kafka {{ listen: "{address}:{KAFKA_PORT}", cluster_id: soak }}
  tiering {{ grace_period: "{GRACE_PERIOD:?}", {tier}, cache_size: 16MB }}
  links {{
    listen: "{address}:{LINK_PORT}"
    {tls}
    remotes: [{{ site: {other}, urls: {urls:?}, accounts: {ACCOUNTS:?} }}]
  }}
}}
cluster {{
  {tls}"#
            );
            let cipher = ["aes", "chachapoly"].get(random.random_range(0..3));
            let key = cipher.map(|cipher| format!("cipher: {cipher}, key: key-of-{server}-in-site-{name}"));
            let jetstream = format!("jetstream {{\n  domain: {name}\n  {}", key.unwrap_or_default());
            cluster.reword(machine, &[("cluster {", &blocks), ("jetstream {", &jetstream)])?;
        }
        let addresses = hosts.iter().map(|host| host.address.parse()).collect::<Result<_, _>>()?;
        Ok(Self { cluster, tier, disks, members: Vec::new(), addresses })
    }

    /// Starts the members that are not running.
    pub(crate) fn start(&mut self) -> Result<()> {
        let running: Vec<usize> = self.cluster.running().collect();
        self.members.iter().filter(|one| !running.contains(one)).try_for_each(|one| self.cluster.start(*one))
    }

    pub(crate) async fn stop(&mut self, machine: usize) -> Result<()> {
        let status = self.cluster.stop(machine).await?;
        ensure!(status.success(), "the server ended with {status}");
        Ok(())
    }

    /// Kills servers, and deletes their stores.
    pub(crate) fn destroy(&mut self, machines: &[usize]) -> Result<()> {
        self.cluster.kill_together(machines, || ())?;
        Ok(machines.iter().try_for_each(|one| std::fs::remove_dir_all(self.cluster.node(*one).store()))?)
    }

    pub(crate) async fn wait_until_healthy(&self) -> Result<()> {
        let began = Instant::now();
        for &machine in &self.members {
            let node = self.cluster.node(machine);
            let name = format!("{} of {}", node.name(), self.cluster.name());
            loop {
                ensure!(!self.cluster.is_over(machine), "{name} has exited");
                match timeout(ATTEMPT, node.monitoring("/healthz")).await {
                    Ok(Ok(health)) if health["status"] == "ok" => break,
                    other => ensure!(began.elapsed() < STALL_MAX, "{name} stays unhealthy: {other:?}"),
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    pub(crate) fn check_logs(&self) -> Result<()> {
        for node in self.cluster.nodes() {
            let log = node.log();
            let panic = log.lines().find(|line| line.contains("panicked"));
            ensure!(panic.is_none(), "{} of {} logged {panic:?}", node.name(), self.cluster.name());
        }
        Ok(())
    }
}

impl Index<Side> for Deployment {
    type Output = Site;

    fn index(&self, side: Side) -> &Site {
        &self.sites[side as usize]
    }
}

impl IndexMut<Side> for Deployment {
    fn index_mut(&mut self, side: Side) -> &mut Site {
        &mut self.sites[side as usize]
    }
}
