//! Faults that the servers must overcome by themselves, without any loss.

use std::fs::File;

use anyhow::Result;
use async_nats::Client;
use levee_tests::catch_up::CatchUp;
use levee_tests::client::api;
use levee_tests::disk;
use levee_tests::power::{Disk, Loss};
use levee_tests::sites::Side;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::Operator;
use crate::application::LOCAL;
use crate::deployment::{MACHINES, STEADY, Site};
use crate::history::Cause;

/// How long a fault lasts, in milliseconds.
const LENGTH: std::ops::Range<u64> = 200..8000;

impl Operator {
    pub(super) async fn kill(&mut self, side: Side) -> Result<()> {
        let machine = self.mortal_server(side);
        self.rush().await;
        self.announce("killing", side, machine);
        self.sites[side].cluster.kill(machine)?;
        self.wait(LENGTH).await;
        self.sites[side].start()
    }

    pub(super) async fn restart(&mut self, side: Side) -> Result<()> {
        let machine = self.mortal_server(side);
        self.rush().await;
        self.announce("stopping", side, machine);
        self.sites[side].stop(machine).await?;
        self.wait(LENGTH).await;
        self.sites[side].start()
    }

    pub(super) async fn pause(&mut self, side: Side) -> Result<()> {
        let machine = self.any_server(side);
        self.rush().await;
        self.announce("pausing", side, machine);
        self.sites[side].cluster.pause(machine)?;
        self.wait(LENGTH).await;
        self.load.history().stale_leaders.push(self.route.moment(side));
        self.sites[side].cluster.resume(machine)
    }

    pub(super) async fn partition(&mut self, side: Side) -> Result<()> {
        let machine = self.any_server(side);
        self.rush().await;
        self.announce("isolating", side, machine);
        self.sites.isolate(side, machine)?;
        self.load.history().stale_leaders.push(self.route.moment(side));
        self.wait(LENGTH).await;
        self.sites.network()?.heal()
    }

    /// A leader is cut off, stays away until it needs snapshots, and is killed during one. A stream of its own makes sure
    /// of that. The application's streams need snapshots too if they are tiered or have secure deletes.
    pub(super) async fn catch_up(&mut self, side: Side) -> Result<()> {
        let machine = self.mortal_server(side);
        let catch_up = CatchUp::prepare(&self.sites[side].cluster, machine, Some(LOCAL)).await?;
        let leader = catch_up.connect_to_follower(&self.sites[side].cluster).await?;
        self.rush().await;
        self.announce("isolating and killing", side, machine);
        self.sites.isolate(side, machine)?;
        self.load.history().stale_leaders.push(self.route.moment(side));
        catch_up.diverge(&self.sites[side].cluster, &leader).await?;
        self.sites[side].cluster.kill(machine)?;
        self.sites.network()?.heal()?;
        catch_up.leave_behind(&self.sites[side].cluster).await?;
        self.sites[side].start()?;
        catch_up.wait_for_percent(&self.sites[side].cluster, 45).await?;
        self.announce("interrupting the snapshots of", side, machine);
        self.sites[side].cluster.kill(machine)?;
        catch_up.unthrottle(&self.sites[side].cluster)?;
        self.sites[side].start()?;
        catch_up.check(&self.sites[side].cluster).await
    }

    /// Moves the leaders of about half of the groups.
    pub(super) async fn step_down(&mut self, side: Side) -> Result<()> {
        self.rush().await;
        self.say(format_args!("  moving leaders in {}", side.name()));
        let mut session = self.session(side);
        let streams = self
            .application
            .streams()
            .map(|name| (name.account, format!("STREAM.LEADER.STEPDOWN.{}", name.stream)));
        for (account, endpoint) in streams.chain([("SYS", "META.LEADER.STEPDOWN".to_owned())]) {
            if self.random.random() {
                // A refusal or a lost response is no failure: an election may be under way.
                let _ = session
                    .attempt(side, account, async |client: &Client| {
                        api(client, &endpoint, &Value::Null).await
                    })
                    .await;
            }
        }
        Ok(())
    }

    /// Half of the time, injects a second fault into one that is under way, or into an operation.
    pub(super) async fn interfere(&mut self, side: Side) -> Result<()> {
        match self.random.random_range(0..6) {
            0 => self.kill(side).await,
            1 => self.pause(side).await,
            2 => self.step_down(side).await,
            _ => {
                self.rush().await;
                Ok(())
            }
        }
    }

    pub(super) async fn cut_link(&mut self, side: Side) -> Result<()> {
        self.rush().await;
        self.sites.network()?.separate(0..MACHINES)?;
        self.interfere(side).await?;
        self.wait(LENGTH).await;
        self.sites.network()?.heal()
    }

    pub(super) async fn fail_tier(&mut self, side: Side) -> Result<()> {
        self.sites[side].tier.stop()?;
        self.interfere(side).await?;
        self.wait(LENGTH).await;
        self.sites[side].tier.resume()
    }

    pub(super) async fn cut_power(&mut self) -> Result<()> {
        let (machines, from) = (self.some_servers(Side::West), self.route.now());
        let mut chance = StdRng::seed_from_u64(self.random.random());
        // Servers do not sync memory streams, so the cut could otherwise lose writes from before `from`, and of earlier rounds.
        for &machine in &machines {
            let disk = File::open(self.sites[Side::West].disks[machine].path())?;
            spawn_blocking(move || rustix::fs::syncfs(disk)).await??;
        }
        self.rush().await;
        machines.iter().for_each(|machine| self.announce("cutting the power of", Side::West, *machine));
        let Site { cluster, disks, .. } = &mut self.sites[Side::West];
        for &machine in &machines {
            disks[machine].cut(Loss::any(&mut chance), &mut chance)?;
        }
        cluster.kill_together(&machines, || disks.iter().for_each(Disk::release))?;
        machines.iter().try_for_each(|machine| disks[*machine].restore())?;
        self.record_rollback(Cause::PowerCut, Side::West, from);
        self.sites[Side::West].start()?;
        if self.route.active() == Side::West {
            // The standby of a memory stream stops if it has messages that its origin has lost.
            self.sites[Side::West].wait_until_healthy().await?;
            self.rejoin().await?;
        }
        Ok(())
    }

    /// Leaves less than the reserve for publishes, and in some cases less than that for acks.
    pub(super) async fn fill_disks(&mut self) -> Result<()> {
        let mut fillers = Vec::new();
        for machine in self.some_servers(Side::West) {
            let left: u64 = self.random.random_range(32..200);
            self.announce(&format!("leaving {left} MiB to"), Side::West, machine);
            fillers.push(disk::fill(&self.sites[Side::West].disks[machine].path(), left << 20)?);
        }
        self.rush().await;
        self.wait(4000..10_000).await;
        Ok(fillers.into_iter().try_for_each(std::fs::remove_file)?)
    }

    /// Flips a bit in a value segment or, one time in three, in a table file of a running server.
    pub(super) async fn flip_bit(&mut self, side: Side) -> Result<()> {
        self.repair_rot(side).await?;
        let (machine, choice) = (self.mortal_server(side), self.random.random::<u64>());
        let (dir, extension) = if choice.is_multiple_of(3) { ("db", "sst") } else { ("values", "values") };
        let store = self.sites[side].cluster.node(machine).store().join("jetstream");
        // The server removes files all the time, so a listing or a write may fail. The next fault has another try.
        let mut files = disk::files(&store.join(dir)).unwrap_or_default();
        files.retain(|(path, bytes)| *bytes > 0 && path.extension().is_some_and(|found| found == extension));
        let file = (choice >> 8).checked_rem(files.len() as u64).map(|at| &files[at as usize]);
        let what = match file.map(|(path, bytes)| (path, (choice >> 24) % bytes)) {
            Some((path, offset)) if disk::flip(path, offset, 0).is_ok() => {
                format!("damaged byte {offset} of {} on", path.strip_prefix(&store)?.display())
            }
            _ => format!("no .{extension} file to damage on"),
        };
        self.announce(&what, side, machine);
        self.has_rot[side as usize] = true;
        self.interfere(side).await
    }

    pub(super) fn any_server(&mut self, side: Side) -> usize {
        self.sites[side].members[self.random.random_range(0..3)]
    }

    /// Any but the steady server.
    pub(super) fn mortal_server(&mut self, side: Side) -> usize {
        loop {
            let machine = self.any_server(side);
            if (side, machine) != (Side::East, STEADY) {
                return machine;
            }
        }
    }

    /// One, two or all three.
    fn some_servers(&mut self, side: Side) -> Vec<usize> {
        let members = self.sites[side].members.iter().copied().cycle();
        members.skip(self.random.random_range(0..3)).take(self.random.random_range(1..=3)).collect()
    }

    pub(super) fn announce(&self, what: &str, side: Side, machine: usize) {
        self.say(format_args!(
            "  {what} {} of {}",
            self.sites[side].cluster.node(machine).name(),
            side.name()
        ));
    }
}
