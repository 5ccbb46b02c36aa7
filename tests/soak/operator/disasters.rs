//! The loss of a site or of its quorum, and the operations that follow. Each records a rollback for the checker.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::api;
use levee_tests::network;
use levee_tests::sites::Side;
use rand::RngExt as _;
use serde_json::Value;

use super::Operator;
use crate::application::{ACCOUNTS, describe_visits};
use crate::audit;
use crate::deployment::{GRACE_PERIOD, MACHINES, STEADY};
use crate::history::{Cause, Name, Rollback};

/// The objects that a site's tier had after a recovery. The stores of the lost servers may refer to any of them.
pub(super) struct SharedObjects {
    names: BTreeSet<String>,
    since: Instant,
}

impl Operator {
    /// Loses the active site, promotes the other, and lets the first rejoin. A site that is only cut off keeps serving clients.
    pub(super) async fn promote(&mut self) -> Result<()> {
        let (lost, from) = (self.route.active(), self.wait_for_standbys().await?);
        let is_killed = lost == Side::West;
        let is_cut_off = network::is_within() && (!is_killed || self.random.random());
        self.rush().await;
        if is_cut_off {
            self.sites.network()?.separate(0..MACHINES)?;
            self.say("  the link is cut");
            self.wait(0..1500).await;
        }
        // The other site misses this if the link is cut, and may hear of it only in part otherwise.
        self.application.grow_visits(&self.route).await?;
        if is_killed {
            self.sites[lost].cluster.kill_all(|| ())?;
            self.say("  west is down");
        }
        self.sites
            .run(
                lost.other(),
                &format!("site promote --from {} --all-accounts --keep-clients --no-gap --yes", lost.name()),
            )
            .await?;
        self.route.balancer().active = lost.other();
        self.say("  promoted");
        self.wait(500..4000).await;
        if is_cut_off {
            self.sites.network()?.heal()?;
        }
        self.sites[lost].start()?;
        self.sites[lost].wait_until_healthy().await?;
        self.rejoin().await?;
        let cause =
            if std::mem::take(&mut self.is_zero_loss) { Cause::ZeroLossPromotion } else { Cause::Promotion };
        self.record_rollback(cause, lost, from);
        Ok(())
    }

    /// Backs up west under load, loses all its stores a little later, and restores them.
    pub(super) async fn restore(&mut self) -> Result<()> {
        let side = Side::West;
        self.rush().await;
        let from = self.route.now();
        self.back_up().await?;
        let backed_up = self.route.balancer().visit_partitions;
        self.application.grow_visits(&self.route).await?;
        self.rush().await;
        self.route.balancer().is_closed = true;
        let members = self.sites[side].members.clone();
        self.sites[side].destroy(&members)?;
        self.say("  west has lost its stores");
        self.sites[side].start()?;
        self.sites[side].wait_until_healthy().await?;
        self.record_rollback(Cause::Restore, side, from);
        self.sites.run(side, "backup restore --no-gap").await?;
        self.say("  restored");
        let (count, _) = describe_visits(&self.route).await?;
        ensure!(
            count == backed_up,
            "the growing stream has {count} partitions, and had {backed_up} at the backup"
        );
        self.is_zero_loss = false;
        self.route.balancer().is_closed = false;
        self.rejoin().await
    }

    /// Loses two servers for good, while the third lags.
    pub(super) async fn recover(&mut self, side: Side) -> Result<()> {
        self.repair_rot(side).await?;
        let load = self.load.clone();
        let _no_temporary_stream = load.churn.lock().await;
        let survivor = if side == Side::East { STEADY } else { self.any_server(side) };
        let lost: Vec<usize> =
            self.sites[side].members.iter().copied().filter(|one| *one != survivor).collect();
        let from = self.wait_for_replicas(side).await?;
        self.rush().await;
        if network::is_within() {
            self.sites.isolate(side, survivor)?;
            self.wait(0..1500).await;
        }
        self.sites[side].destroy(&lost)?;
        self.announce("the survivor is", side, survivor);
        if network::is_within() {
            self.sites.network()?.heal()?;
        }
        self.wait(1000..3000).await;
        self.record_rollback(Cause::Recovery, side, from);
        self.sites.run(side, "recover --no-gap --yes").await?;
        self.say("  recovered");
        self.shared_objects[side as usize] =
            Some(SharedObjects { names: self.objects(side)?, since: Instant::now() });
        self.sites[side].start()?;
        self.sites[side].wait_until_healthy().await?;
        self.rejoin().await
    }

    /// A recovered site must delete no object until it has adopted them. This gives it the time to, and then adopts.
    pub(super) async fn adopt_objects(&mut self, side: Side) -> Result<()> {
        let is_due = |shared: &mut SharedObjects| shared.since.elapsed() > 3 * GRACE_PERIOD;
        let Some(shared) = self.shared_objects[side as usize].take_if(is_due) else { return Ok(()) };
        let deleted = &shared.names - &self.objects(side)?;
        ensure!(deleted.is_empty(), "{} has deleted objects that it does not own: {deleted:?}", side.name());
        self.sites.run(side, "tier adopt --force --yes").await.map(drop)
    }

    /// Leaves out the temporary files of uploads.
    fn objects(&self, side: Side) -> Result<BTreeSet<String>> {
        Ok(self.sites[side].tier.objects()?.into_keys().filter(|name| !name.contains('#')).collect())
    }

    /// Makes the other site follow the active one again. Records the messages that it sets aside, and deletes them.
    pub(super) async fn rejoin(&self) -> Result<()> {
        let active = self.route.active();
        self.sites
            .run(active.other(), &format!("site rejoin --from {} --all-accounts --yes", active.name()))
            .await?;
        self.say("  rejoined");
        let mut session = self.session(active.other());
        for account in ACCOUNTS {
            let names = session.request(account, "STREAM.NAMES", &Value::Null).await?["streams"].take();
            for diverged in serde_json::from_value::<Vec<String>>(names)? {
                let Some((former, _)) = diverged.split_once("_DIVERGED_") else { continue };
                let former = Name { account, ..self.application.name(former) };
                // The server deletes one that has held only common messages.
                let read = async |client: &Client| {
                    let info = api(client, &format!("STREAM.INFO.{diverged}"), &Value::Null).await?;
                    if info["error"]["code"] == 404 {
                        return Ok(Vec::new());
                    }
                    Ok(audit::read(client, &diverged, None).await?.messages)
                };
                let (_, messages) = session.retry(account, &format!("reading {diverged}"), read).await?;
                self.load.history().diverged.extend(messages.into_iter().map(|one| (former, one.id)));
                session.delete(account, &format!("STREAM.DELETE.{diverged}")).await?;
            }
        }
        Ok(())
    }

    /// Returns a time before which all writes have reached the standbys.
    async fn wait_for_standbys(&self) -> Result<Duration> {
        let (began, active) = (self.route.now(), self.route.active());
        let (mut origin, mut standby) = (self.session(active), self.session(active.other()));
        let last_seq = |info: &Value| info["state"]["last_seq"].as_u64();
        for name in self.application.streams() {
            let stored = last_seq(&origin.wait_for(name, |_| true).await?);
            standby.wait_for(name, |info| last_seq(info) >= stored).await.context("the standby lags")?;
            let keeps_them = async |client: &Client| {
                let state = api(client, &format!("LEVEE.SITE.INFO.{}", name.stream), &Value::Null).await?;
                ensure!(state["promotion_seq"].as_u64().is_none_or(|seq| Some(seq) >= stored), "{state}");
                Ok(())
            };
            standby
                .retry(name.account, &format!("waiting for a complete state of {name}"), keeps_them)
                .await?;
        }
        Ok(began)
    }

    /// Clients must notice nothing of what happens to the standbys.
    pub(super) fn record_rollback(&self, cause: Cause, site: Side, from: Duration) {
        if site == self.route.active() || matches!(cause, Cause::Promotion | Cause::ZeroLossPromotion) {
            self.load.history().rollbacks.push(Rollback { cause, site, from, until: self.route.now() });
        }
    }
}
