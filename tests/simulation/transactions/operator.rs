//! Moves all streams between the sites, while transactions are open.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::site::{PromoteRequest, RejoinRequest, Role, standby_config};
use levee_protocol::api::{StreamConfig, call};
use levee_protocol::topic::GROUPS_STREAM;
use tokio::time::{Instant, sleep};

use super::Pipeline;
use super::checks::Loss;
use crate::clock;
use crate::connection::Client;
use crate::failover::{Clients, fence, synchronize};
use crate::faults::FaultKind;
use crate::host::Site;
use crate::plan::Feature;
use crate::rng::Rng;

impl Pipeline {
    pub(super) async fn protect(&self) -> Result<(), String> {
        let (east, west) = (Client::new(&self.world), Client::of(&self.world, Site::West));
        let replicas = i32::try_from(self.world.plan.servers(Site::West)).expect("a few");
        for config in self.streams() {
            let origin = east.require(&call::stream_info(&config.name)).await?.config;
            west.require(&call::stream_create(&standby_config(&origin, Site::East.name(), replicas))).await?;
        }
        self.synchronize(Site::East).await;
        Ok(())
    }

    pub(super) async fn operate(self: Arc<Self>) {
        let (mut rng, mut synchronized) = (self.rng(), Instant::now());
        loop {
            // Each failover meets a pipeline that has worked since the last one.
            let wanted = self.history.lock().commits + rng.between(1, 6);
            while self.history.lock().commits < wanted && !self.world.is_closing() {
                sleep(rng.millis(10, 500)).await;
            }
            if self.world.is_closing() {
                return;
            }
            match self.fail_over(&mut rng, synchronized).await {
                Ok(rejoined) => synchronized = rejoined,
                Err(why) => return self.world.oracle.violated(why),
            }
        }
    }

    /// The standbys have what was acknowledged before `synchronized`. Returns that time for the next failover.
    async fn fail_over(&self, rng: &mut Rng, synchronized: Instant) -> Result<Instant, String> {
        let (plan, clients, streams) = (&self.world.plan, Clients::new(&self.world), self.streams());
        let (from, is_planned) = (self.active(), !plan.has(Feature::Promotions) || rng.percent(25));
        let is_lossless = is_planned || plan.has(Feature::ZeroLoss);
        let partition = (!is_planned).then(|| self.world.isolate(|host| host.site == from));
        if is_planned {
            fence(&clients, &streams, from).await;
        } else {
            // During a long cut, writes in zero-loss mode time out, and the coordinator loads them again.
            let longest = rng.pick(&[1000, 1000, 6000]);
            sleep(rng.millis(0, longest)).await;
        }

        let request = PromoteRequest { from: from.name().to_owned(), planned: is_planned };
        let mut earliest_commit = i64::MAX;
        for StreamConfig { name, .. } in &streams {
            let promote = call::site_promote(name, &request);
            let promoted = clients
                .at(from.other())
                .poll(&promote, |promoted| promoted.replication.role == Role::Origin)
                .await
                .replication;
            let fork = promoted.lineage.as_ref().and_then(|lineage| lineage.promotions.last());
            if is_lossless && !fork.is_some_and(|fork| fork.is_lossless) {
                return Err(format!(
                    "a failover that loses nothing has aborted the open transactions of {name}"
                ));
            }
            if name != GROUPS_STREAM {
                earliest_commit =
                    earliest_commit.min(promoted.aborted_transactions.map_or(0, |all| all.committed_at));
            }
        }
        self.history.lock().active = from.other();
        let promoted = Instant::now();
        // `levee site promote` says that no transaction from before the earliest of the topics' last commits is torn.
        let age =
            Duration::from_nanos(clock::wall().0.saturating_sub(earliest_commit).max(0).cast_unsigned());
        let reported = promoted.checked_sub(age).filter(|_| !plan.injects(FaultKind::Clock));
        let safe_until = reported.map_or(synchronized, |reported| reported.max(synchronized));
        sleep(rng.millis(0, 1500)).await;
        drop(partition);

        let request = RejoinRequest { from: from.other().name().to_owned(), dry_run: false };
        for config in &streams {
            clients.at(from).poll(&call::site_rejoin(&config.name, &request), |_| true).await;
        }
        let rejoined = Instant::now();
        if !is_lossless {
            let next_item = self.world.next_id();
            self.history.lock().losses.push(Loss { site: from, safe_until, promoted, rejoined, next_item });
        }
        self.synchronize(from.other()).await;
        self.world.trace.count(match (is_planned, is_lossless) {
            (true, _) => "switchovers",
            (false, true) => "zero-loss promotions",
            (false, false) => "lossy promotions",
        });
        Ok(rejoined)
    }

    async fn synchronize(&self, origin: Site) {
        let is_zero_loss = self.world.plan.has(Feature::ZeroLoss);
        synchronize(&Clients::new(&self.world), &self.streams(), origin, is_zero_loss).await;
    }
}
