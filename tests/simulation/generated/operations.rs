//! The operator, who runs each command until it succeeds, and the mishaps around those commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_failover::switchover::Failure;
use levee_protocol::api::call;
use levee_protocol::api::site::SYNC_SITE_KEY;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::checks::{Snapshot, check_standbys, check_switchover};
use super::clients::{Application, BURST_MS, Load};
use super::commands::{self, Until};
use super::topology::{Input, Node, Operation, Topology};
use super::{backup, leaf};
use crate::connection::Client;
use crate::host::{Host, Site};
use crate::inspection::has_formed;
use crate::network::Partition;
use crate::rng::Rng;
use crate::streams::Stream;
use crate::world::{Loss, PATIENCE, World, eventually};
use crate::{clock, consumers, maintenance};

const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The longest wait for a lagging standby to get its next update.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Operator<'a> {
    world: &'a Arc<World>,
    topology: &'a Topology,
    application: Arc<Application>,
    rng: Rng,
    /// Whether the other site may have streams that do not follow the active one's.
    needs_rejoin: bool,
    /// Whether those are all standbys, and not former origins.
    has_standbys: bool,
    /// The link over which the active site reads the leaf.
    uplink: JoinSet<()>,
}

/// Why the standbys fall behind, besides the limit of the link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outage {
    None,
    LinkCut,
    /// Their feeds begin anew, and so skip what was overwritten meanwhile.
    Restart,
    /// A standby is deleted, and protected again.
    LostStandby,
}

impl<'a> Operator<'a> {
    /// Starts the servers, creates the streams and their standbys, and starts the workers.
    pub(super) async fn start(world: &'a Arc<World>) -> Result<Self, String> {
        let (topology, application) = (world.plan.topology(), Application::new(world));
        let rng = Rng::new(world.seed, "operator");
        let mut this = Self {
            world,
            topology,
            application,
            rng,
            needs_rejoin: true,
            has_standbys: false,
            uplink: JoinSet::new(),
        };
        world.hosts.iter().for_each(|host| world.start(host));
        this.wait_for_servers().await?;
        if topology.servers(Site::Leaf) > 0 {
            tokio::spawn(leaf::carry(Arc::clone(world), Site::Leaf, topology.hub));
        }
        this.point_leaf();
        for node in &topology.nodes {
            let site = this.application.site_of(node);
            Client::of(world, site)
                .require(&call::stream_create(&topology.config(&world.plan, node, site)))
                .await?;
        }
        for (index, node) in topology.nodes.iter().enumerate() {
            let client = Client::of(world, this.application.site_of(node));
            if node.has_worker {
                client.require(&consumers::creation(&node.name, &topology.worker(index))).await?;
                tokio::spawn(Arc::clone(&this.application).work(index));
            }
        }
        eventually(|| this.have_readers_registered()).await?;
        this.burst(Load::Light).await;
        this.rejoin(Until::CaughtUp).await?;
        Ok(this)
    }

    /// A queue keeps nothing for a reader that it does not know yet.
    fn have_readers_registered(&self) -> Result<(), String> {
        for (index, node) in self.topology.nodes.iter().enumerate().filter(|(_, node)| node.is_queue()) {
            let expected = self.topology.readers(index).count() + usize::from(node.has_worker);
            for name in node.parts() {
                let leader = self.world.leader(self.application.site_of(node), &name);
                if leader.map(|leader| leader.replica.read(|machine, _| machine.consumers().count()))
                    != Some(expected)
                {
                    return Err(format!("{name} lacks some of its {expected} consumers"));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn perform(&mut self, operation: Operation) -> Result<(), String> {
        match operation {
            Operation::Switchover => self.switchover().await?,
            Operation::Promotion => self.promotion().await?,
            Operation::Recovery => self.recovery().await?,
            Operation::Restore => self.restore().await?,
        }
        self.application.repeat_latest();
        self.burst(Load::Light).await;
        self.snapshot().await?.check_safety(&self.application)?;
        self.change_leaders().await?;
        if self.needs_rejoin && self.rng.percent(40) {
            self.rejoin(Until::Following).await?;
        }
        Ok(())
    }

    async fn switchover(&mut self) -> Result<(), String> {
        let (world, to) = (self.world, self.active().other());
        // An operator may try it without a rejoin. It must then fail, or lose nothing.
        if self.needs_rejoin && self.rng.percent(50) {
            if commands::switchover(world, to).await.is_ok() {
                return self.finish_switchover().await;
            }
            world.trace.count("refused switchovers");
        }
        self.fall_behind().await?;
        self.disturb();
        self.repeat("the switchover", async || commands::switchover(world, to).await).await?;
        self.finish_switchover().await
    }

    async fn finish_switchover(&mut self) -> Result<(), String> {
        check_switchover(self.world)?;
        self.world.trace.count("switchovers");
        (self.needs_rejoin, self.has_standbys) = (false, true);
        self.move_clients().await;
        Ok(())
    }

    async fn promotion(&mut self) -> Result<(), String> {
        let (world, from) = (self.world, self.active());
        // After a recovery or a restore, an operator may prefer the history that the standbys have.
        if self.needs_rejoin && self.has_standbys && self.rng.percent(70) {
            world.trace.count("promotions of an earlier history");
        } else {
            self.fall_behind().await?;
        }
        let before = self.snapshot().await?;
        let partition = world.isolate(|host| host.site == from);
        if self.rng.percent(50) {
            self.hosts(from).for_each(|host| world.crash(host, Loss::AllBut(0)));
        }
        self.disturb();
        let mut claims = BTreeMap::new();
        self.repeat("the promotion", async || commands::promote(world, from.other(), &mut claims).await)
            .await?;
        world.trace.count("promotions");
        self.has_standbys = false;
        self.move_clients().await;
        self.snapshot().await?.check_claims(&self.application, &before, &claims)?;
        self.may_have_undone_writes();
        drop(partition);
        self.hosts(from).for_each(|host| world.start(host));
        Ok(())
    }

    /// One server falls behind the other two, which are then lost for good.
    async fn recovery(&mut self) -> Result<(), String> {
        let (world, site) = (self.world, self.active());
        self.rejoin_if_needed().await?;
        self.wait_for_servers().await?;
        eventually(|| self.has_all_replicas(site)).await?;
        let mut lost: Vec<&Arc<Host>> = self.hosts(site).collect();
        let survivor = lost.remove(self.rng.pick(&[0, 1, 2]));
        let (before, outage) =
            (self.standby_seq(), self.rng.pick(&[Outage::None, Outage::Restart, Outage::Restart]));
        let cut = self.begin_outage(outage);
        self.burst(Load::Heavy).await;
        // A deposed leader's log is a case of its own, which sources do not notice (broker/design/mirrors.md).
        while let Some(leader) =
            self.leaders(site).into_iter().find(|leader| leader.process.host.ip == survivor.ip)
        {
            transfer(leader, lost[0]).await;
            tokio::time::sleep(RETRY_PAUSE / 4).await;
        }
        let partition = world.isolate(|host| host.ip == survivor.ip);
        let load = self.rng.pick(&[Load::Light, Load::Heavy]);
        self.burst(load).await;
        self.end_outage(cut);
        self.wait_for_update(before).await;
        lost.iter().for_each(|host| world.crash(host, Loss::AllBut(0)));
        drop(partition);
        maintenance::recover_survivors(&Client::system_of(world, site)).await?;
        self.may_have_undone_writes();
        for host in lost {
            host.replace_disk();
            world.start(host);
        }
        Ok(())
    }

    fn has_all_replicas(&self, site: Site) -> Result<(), String> {
        let mut names = self.topology.protected().flat_map(Node::parts);
        names.try_for_each(|name| {
            let replicas = self.world.replicas(site, &name);
            let nodes: BTreeSet<_> = replicas.iter().map(|stream| stream.process.host.node()).collect();
            let is_whole = replicas.len() == 3
                && replicas.iter().all(|stream| stream.replica.group().consists_of(&nodes));
            if is_whole { Ok(()) } else { Err(format!("{name} lacks replicas")) }
        })
    }

    /// Takes some streams back to a backup, while clients write and the other streams read them.
    async fn restore(&mut self) -> Result<(), String> {
        let (world, site) = (self.world, self.active());
        let load = self.rng.pick(&[Load::Light, Load::Heavy]);
        self.burst(load).await;
        let before = self.snapshot().await?;
        self.disturb();
        backup::create(world, site).await?;
        self.burst(Load::Light).await;
        let mut chosen: Vec<&Node> = Vec::new();
        let share = self.rng.pick(&[50, 100]);
        for node in self.topology.protected() {
            // A queue releases its messages when its reader is deleted.
            let mut origins = node.readings().into_iter().map(|reading| &self.topology.nodes[reading.origin]);
            let is_fit = origins
                .all(|origin| !origin.is_queue() || chosen.iter().any(|other| other.name == origin.name));
            if is_fit && (chosen.is_empty() || self.rng.percent(share)) {
                chosen.push(node);
            }
        }
        if chosen.is_empty() {
            return Ok(());
        }
        self.disturb();
        backup::restore(world, site, chosen.iter().map(|node| node.name.clone()).collect()).await?;
        world.trace.count("restores");
        self.may_have_undone_writes();
        let names: Vec<String> = chosen.into_iter().flat_map(Node::parts).collect();
        self.snapshot().await?.check_restored(&before, &names)
    }

    /// Makes the other site follow, and turns zero-loss mode on again if the run has it.
    async fn rejoin(&mut self, until: Until) -> Result<(), String> {
        let (world, site) = (self.world, self.active());
        self.repeat("the rejoin", async || commands::rejoin(world, site.other(), until).await).await?;
        world.trace.count("rejoins");
        (self.needs_rejoin, self.has_standbys) = (false, true);
        let client = Client::of(world, site);
        for node in self
            .topology
            .protected()
            .filter(|node| self.topology.is_zero_loss && !matches!(node.input, Input::Mirror(_)))
        {
            let mut config = self.topology.config(&world.plan, node, site);
            config.metadata.insert(SYNC_SITE_KEY.to_owned(), site.other().name().to_owned());
            client.poll(&call::stream_update(&config), |_| true).await;
        }
        Ok(())
    }

    async fn rejoin_if_needed(&mut self) -> Result<(), String> {
        if self.needs_rejoin { self.rejoin(Until::Following).await } else { Ok(()) }
    }

    /// Leaves the standbys in the middle of catching up.
    async fn fall_behind(&mut self) -> Result<(), String> {
        self.rejoin_if_needed().await?;
        let outage = self.rng.pick(&[
            Outage::None,
            Outage::LinkCut,
            Outage::Restart,
            Outage::Restart,
            Outage::LostStandby,
        ]);
        self.world.trace.note(format_args!("outage: {outage:?}"));
        let (before, cut) = (self.standby_seq(), self.begin_outage(outage));
        self.burst(Load::Heavy).await;
        self.end_outage(cut);
        if outage == Outage::LostStandby && self.lagging().input != Input::Partitions {
            self.wait_for_writes().await?;
            let client = Client::of(self.world, self.active().other());
            let _ = client.insist(&call::stream_delete(&self.lagging().name)).await;
            return self.rejoin(Until::Following).await;
        }
        if matches!(outage, Outage::LinkCut | Outage::Restart) {
            self.wait_for_update(before).await;
        }
        Ok(())
    }

    fn begin_outage(&self, outage: Outage) -> Option<Partition> {
        let site = self.active().other();
        if outage == Outage::Restart {
            self.hosts(site).for_each(|host| self.world.crash(host, Loss::Nothing));
        }
        (outage == Outage::LinkCut).then(|| self.world.isolate(|host| host.site == site))
    }

    fn end_outage(&self, cut: Option<Partition>) {
        drop(cut);
        self.hosts(self.active().other()).for_each(|host| self.world.start(host));
    }

    /// The stream whose standby is likely to lag most.
    fn lagging(&self) -> &'a Node {
        let topology = self.topology;
        topology
            .protected()
            .find(|node| node.is_bulky)
            .or_else(|| topology.protected().last())
            .expect("the sites have a stream")
    }

    /// The last sequence of that standby.
    fn standby_seq(&self) -> Option<u64> {
        let leader = self.world.leader(self.active().other(), &self.lagging().parts()[0]);
        leader.map(|leader| leader.replica.read(|machine, _| machine.last_seq().0))
    }

    async fn wait_for_update(&self, before: Option<u64>) {
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        while self.standby_seq() <= before && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Some commands run while clients write, and while a leader changes.
    fn disturb(&mut self) {
        if self.rng.percent(50) {
            self.application.burst(&mut self.rng, Load::Light, false);
        }
        let site = self.rng.pick(&[Site::East, Site::West]);
        let (world, mut rng) = (Arc::clone(self.world), Rng::new(self.rng.draw(), "disturbance"));
        tokio::spawn(async move {
            tokio::time::sleep(rng.millis(0, 300)).await;
            let to = rng.choose(world.processes(site)).map(|process| Arc::clone(&process.host));
            let name = rng.choose(world.plan.topology().protected().flat_map(Node::parts).collect());
            if let Some((leader, to)) = name.and_then(|name| world.leader(site, &name)).zip(to) {
                transfer(leader, &to).await;
            }
        });
    }

    /// Moves the leaders of the clusters, and restarts some servers.
    async fn change_leaders(&mut self) -> Result<(), String> {
        for site in [Site::East, Site::West, Site::Leaf] {
            let Some(host) = self.rng.choose(self.hosts(site).collect()) else { continue };
            if self.topology.servers(site) > 1 && self.rng.percent(70) {
                join_all(self.leaders(site).into_iter().map(|leader| transfer(leader, host))).await;
            } else if self.rng.percent(50) {
                eventually(|| has_formed(self.world, site)).await?;
                if self.rng.percent(50) {
                    self.world.stop(host).await;
                }
                self.world.crash(host, Loss::AllBut(0));
                tokio::time::sleep(self.rng.millis(5, 100)).await;
                self.world.start(host);
            }
        }
        Ok(())
    }

    /// Lets everything settle, and checks that all readers have caught up and all queues are empty.
    pub(super) async fn settle(&mut self) -> Result<(), String> {
        self.rejoin(Until::CaughtUp).await?;
        self.application.burst(&mut self.rng, Load::Light, true);
        self.wait_for_writes().await?;
        let deadline = Instant::now() + PATIENCE;
        loop {
            let stopped = self.stopped_mirrors().await;
            let snapshot = self.snapshot().await?;
            snapshot.check_safety(&self.application)?;
            let rest = snapshot
                .check_rest(&self.application, &stopped)
                .and_then(|()| check_standbys(self.world, self.active()));
            match rest {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                rest => return rest.map_err(|why| format!("{why}, long after the last operation")),
            }
        }
    }

    /// The mirrors whose status says that their origin has lost messages which they had passed.
    async fn stopped_mirrors(&self) -> BTreeSet<String> {
        let (mut stopped, may_stop) = (BTreeSet::new(), self.application.seen.lock().undone_until.is_some());
        for node in
            self.topology.nodes.iter().filter(|node| may_stop && matches!(node.input, Input::Mirror(_)))
        {
            let info = Client::of(self.world, self.application.site_of(node))
                .call(&call::stream_info(&node.name))
                .await;
            if info
                .ok()
                .and_then(|info| info.mirror?.error)
                .is_some_and(|error| error.description.contains("create it again"))
            {
                stopped.insert(node.name.clone());
            }
        }
        stopped
    }

    async fn repeat(
        &self,
        what: &str,
        mut command: impl AsyncFnMut() -> Result<(), Failure>,
    ) -> Result<(), String> {
        let deadline = Instant::now() + PATIENCE;
        while let Err(Failure { reason, .. }) = command().await {
            self.world.trace.note(format_args!("{what} fails: {reason}"));
            if Instant::now() > deadline {
                return Err(format!("{what} keeps failing: {reason}"));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// The leaf follows the clients a little later, and stores messages meanwhile.
    async fn move_clients(&mut self) {
        let to = self.active().other();
        self.application.seen.lock().active = to;
        if self.topology.servers(Site::Leaf) > 0 {
            self.burst(Load::Light).await;
            self.point_leaf();
        }
    }

    fn point_leaf(&mut self) {
        self.uplink = JoinSet::new();
        if self.topology.servers(Site::Leaf) > 0 {
            self.uplink.spawn(leaf::carry(Arc::clone(self.world), self.active(), Site::Leaf));
        }
    }

    fn may_have_undone_writes(&mut self) {
        self.application.seen.lock().undone_until = Some(clock::wall());
        self.needs_rejoin = true;
    }

    async fn burst(&mut self, load: Load) {
        self.application.burst(&mut self.rng, load, false);
        tokio::time::sleep(self.rng.millis(BURST_MS, BURST_MS + 100)).await;
    }

    async fn wait_for_writes(&self) -> Result<(), String> {
        eventually(|| match self.application.seen.lock().unfinished {
            0 => Ok(()),
            count => Err(format!("{count} writes are not acknowledged")),
        })
        .await
    }

    async fn wait_for_servers(&self) -> Result<(), String> {
        eventually(|| {
            [Site::East, Site::West, Site::Leaf].into_iter().try_for_each(|site| has_formed(self.world, site))
        })
        .await
    }

    async fn snapshot(&self) -> Result<Snapshot, String> {
        eventually(|| Snapshot::take(&self.application)).await
    }

    fn active(&self) -> Site {
        self.application.seen.lock().active
    }

    fn hosts(&self, site: Site) -> impl Iterator<Item = &'a Arc<Host>> + use<'a> {
        let world = self.world;
        world.hosts.iter().filter(move |host| host.site == site)
    }

    fn leaders(&self, site: Site) -> Vec<Stream> {
        self.topology
            .protected()
            .flat_map(Node::parts)
            .filter_map(|name| self.world.leader(site, &name))
            .collect()
    }
}

async fn transfer(Stream { process, replica }: Stream, to: &Host) {
    let (group, to) = (replica.group().clone(), to.node());
    drop(replica);
    // Like the servers, it chooses only a voter.
    if to != process.host.node() && group.stable_voters().contains(&to) {
        process.run(async move { group.transfer(to).await.is_ok() }).await;
    }
}
