//! Planned operations, as the manual describes them. None may lose anything.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use levee_tests::sites::{Output, Side};
use rand::RngExt as _;
use serde_json::Value;

use super::Operator;
use crate::application::{ACCOUNTS, LOCAL};
use crate::deployment::{MACHINES, SIDES, insist, insist_until};

const SYNC_SITE: &str = "levee.sync_site";

impl Operator {
    pub(crate) async fn protect(&self) -> Result<()> {
        for account in ACCOUNTS {
            insist(
                self.sites.levee(Side::West, account, "site protect --from east --all --keep-clients"),
                &[0],
            )
            .await?;
        }
        Ok(())
    }

    /// The first round of a run that begins with the servers of a release.
    pub(crate) async fn upgrade(&mut self) -> Result<()> {
        self.say("upgrade");
        self.load.begin_round();
        self.wait(5000..8000).await;
        for side in [Side::West, Side::East] {
            for machine in self.sites[side].members.clone() {
                self.rush().await;
                self.announce("upgrading", side, machine);
                self.sites[side].stop(machine).await?;
                self.sites[side].start()?;
                self.sites[side].wait_until_healthy().await?;
                self.sites.run(side, "upgrade status --wait 60s").await?;
            }
        }
        for side in [Side::West, Side::East] {
            self.rush().await;
            let printed = self.sites.run(side, "upgrade finalize --yes").await?;
            self.say(format_args!("  {}", printed.trim()));
        }
        self.end_round().await.context("after the upgrade")
    }

    pub(crate) async fn extend_application(&mut self) -> Result<()> {
        self.application.extend(&self.route).await?;
        self.application.add_visits(&self.route).await?;
        self.protect().await?;
        self.route.balancer().has_fallback = true;
        self.route.balancer().has_kafka = true;
        self.sites.run(Side::West, "site drill --from east --all-accounts").await.map(drop)
    }

    pub(super) async fn set_zero_loss(&mut self, is_on: bool) -> Result<()> {
        if std::mem::replace(&mut self.is_zero_loss, is_on) == is_on {
            return Ok(());
        }
        let active = self.route.active();
        let change = |config: &mut Value| {
            config["metadata"][SYNC_SITE] = if is_on { active.other().name() } else { "" }.into();
        };
        let mut session = self.session(active);
        for name in self.application.streams() {
            session.update(name, change).await?;
        }
        Ok(())
    }

    pub(super) async fn switch_over(&mut self) -> Result<()> {
        self.application.grow_visits(&self.route).await?;
        let (from, route, load) = (self.route.active(), self.route.clone(), self.load.clone());
        let command = self.sites.run(
            from.other(),
            &format!("site switchover --from {} --all-accounts --keep-clients --yes", from.name()),
        );
        let switch = async {
            load.rush(Duration::from_secs(2));
            command.await?;
            route.balancer().active = from.other();
            Ok(())
        };
        let interfere = async {
            self.wait(0..1500).await;
            let side = SIDES[self.random.random_range(0..2)];
            self.interfere(side).await
        };
        tokio::try_join!(switch, interfere).map(drop)
    }

    /// A server that restarts connects with the new certificate to peers that may still have the old one.
    pub(super) async fn renew_certificates(&mut self, side: Side) -> Result<()> {
        self.sites.issue_certificates(side).await?;
        self.wait(0..11_000).await;
        self.restart(side).await
    }

    /// Adds a server on the spare machine, and removes one that is running or dead.
    pub(super) async fn replace_server(&mut self, side: Side) -> Result<()> {
        self.repair_rot(side).await?;
        let (old, mut members) = (self.mortal_server(side), self.sites[side].members.clone());
        members.push((0..MACHINES).find(|one| !members.contains(one)).context("no spare machine")?);
        self.sites.set_members(side, members.clone());
        self.sites[side].start()?;
        self.sites[side].wait_until_healthy().await?;
        members.retain(|one| *one != old);
        self.sites.set_members(side, members);
        self.rush().await;
        let is_dead = self.random.random();
        if is_dead {
            self.sites[side].cluster.kill(old)?;
        }
        self.announce(if is_dead { "removing the dead" } else { "removing" }, side, old);
        self.sites
            .run(side, &format!("server remove {} --yes", self.sites[side].cluster.node(old).name()))
            .await?;
        if !is_dead {
            let status = self.sites[side].cluster.ended(old).await?;
            ensure!(status.success(), "the removed server ended with {status}");
        }
        self.sites[side].destroy(&[old])
    }

    pub(super) async fn empty_store(&mut self, side: Side) -> Result<()> {
        self.repair_rot(side).await?;
        let machine = self.mortal_server(side);
        self.rush().await;
        self.announce("emptying", side, machine);
        self.sites[side].destroy(&[machine])?;
        self.sites[side].start()
    }

    pub(super) async fn back_up(&mut self) -> Result<()> {
        let side = self.route.active();
        tokio::try_join!(
            self.sites.run(side, &format!("backup create --exclude {LOCAL}/")),
            self.interfere(side)
        )?;
        self.sites.run(side, "backup prune --keep-last 2").await?;
        self.sites.run(side, "backup verify").await.map(drop)
    }

    /// Call it before a site loses another copy of its data.
    pub(super) async fn repair_rot(&mut self, side: Side) -> Result<()> {
        if self.has_rot[side as usize] { self.scrub(side).await } else { Ok(()) }
    }

    /// A flipped bit fails a checksum, so it does not explain replicas that differ.
    pub(super) async fn scrub(&mut self, side: Side) -> Result<()> {
        let _no_temporary_stream = self.load.churn.lock().await;
        let is_intact =
            |output: &Output| output.code == Some(0) || output.stdout.contains("and none remains");
        let report = insist_until(self.sites.levee(side, "SYS", "scrub --tier"), is_intact).await?;
        self.has_rot[side as usize] = false;
        ensure!(!report.contains("replicas differ"), "{report}");
        self.sites[side].wait_until_healthy().await
    }
}
