//! The operator runs the rounds. In each, the clients work through one fault or operation, both sites recover, the writers
//! stop, and the checker judges.

mod disasters;
mod faults;
mod impairments;
mod maintenance;

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::lead;
use levee_tests::network;
use levee_tests::power::Impairment;
use levee_tests::sites::Side;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::time::sleep;

use self::disasters::SharedObjects;
use crate::application::{Application, deploy_visits};
use crate::checker::Checker;
use crate::deployment::{Deployment, SIDES};
use crate::history::{Contents, Name};
use crate::load::Load;
use crate::route::{Route, STALL_MAX, Session};
use crate::schedule::Kind;
use crate::{POLL_INTERVAL, audit};

pub(crate) struct Operator {
    pub(crate) sites: Deployment,
    application: Application,
    route: Route,
    load: Arc<Load>,
    checker: Checker,
    /// No draw depends on timing, so that a seed repeats its choices.
    random: StdRng,
    is_zero_loss: bool,
    /// By site, whether a flipped bit may still be unnoticed.
    has_rot: [bool; 2],
    shared_objects: [Option<SharedObjects>; 2],
    /// The acknowledged writes that were lost as the manual allows.
    lost: usize,
}

impl Operator {
    pub(crate) fn new(
        sites: Deployment,
        application: Application,
        route: Route,
        load: Arc<Load>,
        random: StdRng,
    ) -> Self {
        let (checker, has_rot, shared_objects) = Default::default();
        Self {
            sites,
            application,
            route,
            load,
            checker,
            random,
            is_zero_loss: false,
            has_rot,
            shared_objects,
            lost: 0,
        }
    }

    pub(crate) async fn round(&mut self, kind: Kind) -> Result<()> {
        // East must keep its steady server, so only a cut link can take that site away.
        let needs_west = match kind {
            Kind::Promotion | Kind::ZeroLossPromotion => {
                self.random.random_bool(0.3) || !network::is_within()
            }
            Kind::PowerCut | Kind::FullDisk => self.random.random(),
            other => other == Kind::Restore || other.impairs_disk(),
        };
        if needs_west && self.route.active() == Side::East {
            Box::pin(self.round(Kind::Switchover)).await?;
        }
        let is_zero_loss = match kind {
            Kind::Promotion => false,
            Kind::ZeroLossPromotion => true,
            _ => self.is_zero_loss != self.random.random_bool(0.3),
        };
        self.set_zero_loss(is_zero_loss).await?;
        let mode = if is_zero_loss { "zero-loss" } else { "asynchronous" };
        self.say(format_args!("{kind} ({} is active, {mode})", self.route.active().name()));
        self.load.begin_round();
        self.wait(1000..3000).await;
        self.disturb(kind).await.context(kind)?;
        deploy_visits(&self.route).await?;
        self.end_round().await.with_context(|| format!("after {kind}"))
    }

    async fn disturb(&mut self, kind: Kind) -> Result<()> {
        let active = self.route.active();
        let side = if self.random.random_bool(0.7) { active } else { active.other() };
        match kind {
            Kind::Kill => self.kill(side).await,
            Kind::Restart => self.restart(side).await,
            Kind::Pause => self.pause(side).await,
            Kind::StepDown => self.step_down(side).await,
            Kind::Partition => self.partition(side).await,
            Kind::BrokenRoute => self.break_route(active).await,
            Kind::CatchUp => self.catch_up(active).await,
            Kind::LinkCut => self.cut_link(side).await,
            Kind::PowerCut => self.cut_power().await,
            Kind::BitRot => self.flip_bit(side).await,
            Kind::FullDisk => self.fill_disks().await,
            Kind::SlowDisk => self.slow_disk().await,
            Kind::ThrottledDisk => self.throttle_disk().await,
            Kind::HungDisk => self.impair_disk(Impairment::Hung).await,
            Kind::TierOutage => self.fail_tier(side).await,
            Kind::Certificates => self.renew_certificates(side).await,
            Kind::Replace => self.replace_server(side).await,
            Kind::EmptyStore => self.empty_store(side).await,
            Kind::Switchover => self.switch_over().await,
            Kind::Promotion | Kind::ZeroLossPromotion => self.promote().await,
            Kind::Backup => self.back_up().await,
            Kind::Restore => self.restore().await,
            Kind::Recover => self.recover(side).await,
        }
    }

    async fn end_round(&mut self) -> Result<()> {
        for side in SIDES {
            self.sites[side].wait_until_healthy().await?;
        }
        self.load.end_round().await?;
        self.check().await?;
        self.compare(self.route.active().other()).await.context("in the standbys")?;
        for side in SIDES {
            self.wait_for_replicas(side).await?;
            self.adopt_objects(side).await?;
            self.sites[side].check_logs()?;
        }
        Ok(())
    }

    /// Runs the checker until no work is outstanding. A violation fails at once.
    async fn check(&mut self) -> Result<()> {
        let (began, mut session, mut contents) = (Instant::now(), Session::new(&self.route), Contents::new());
        let mut settled = None;
        loop {
            audit::refresh(&mut session, &self.application.rules, &mut contents).await?;
            // The streams are read one by one, so only two equal readings show that none is still feeding another.
            let state: Vec<_> = contents.values().map(|one| (one.last_seq, one.messages.len())).collect();
            {
                let history = self.load.history();
                let findings = self.checker.check(&self.application.rules, &history, &contents);
                if findings.is_empty() && settled.as_ref() == Some(&state) {
                    self.lost += findings.lost;
                    self.checker.advance(contents, self.route.now());
                    return Ok(());
                }
                ensure!(findings.violations.is_empty() && began.elapsed() < STALL_MAX, "{findings}");
                settled = findings.is_empty().then_some(state);
            }
            if settled.is_none() {
                sleep(POLL_INTERVAL + began.elapsed() / 4).await;
            }
        }
    }

    /// Waits until the leaders of a site have what the checker has accepted.
    async fn compare(&self, side: Side) -> Result<()> {
        let (began, mut session, mut contents) = (Instant::now(), self.session(side), Contents::new());
        loop {
            audit::refresh(&mut session, &self.application.rules, &mut contents).await?;
            let findings = self.checker.compare(&contents);
            if findings.is_empty() {
                return Ok(());
            }
            ensure!(began.elapsed() < STALL_MAX, "{findings}");
            sleep(POLL_INTERVAL + began.elapsed() / 4).await;
        }
    }

    /// Reads every replica of the active site, and has both sites verify their stores and tiers.
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.say("checking every replica");
        let active = self.route.active();
        for side in SIDES {
            self.scrub(side).await?;
        }
        for &machine in &self.sites[active].members {
            let server = self.sites[active].cluster.node(machine).name();
            for Name { account, stream } in self.application.streams() {
                lead(&self.route.connect(active, account).await?, stream, server).await?;
            }
            self.compare(active).await.with_context(|| format!("on {server}"))?;
        }
        for stream in ["LEDGER", "ARCHIVE"] {
            let is_tiered = |info: &Value| info["tier"]["objects"].as_u64() > Some(0);
            self.session(active)
                .wait_for(self.application.name(stream), is_tiered)
                .await
                .context("nothing is tiered")?;
        }
        let has_batch =
            self.load.history().writes.values().any(|one| !one.batch.is_empty() && !one.acks.is_empty());
        ensure!(has_batch && !self.load.history().reads.is_empty(), "all batches or all gets have failed");
        SIDES.into_iter().try_for_each(|side| self.sites[side].check_logs())
    }

    pub(crate) fn progress(&self) -> String {
        let history = self.load.history();
        let acknowledged = history.writes.values().filter(|write| !write.acks.is_empty()).count();
        let (deliveries, lost) = (history.deliveries.len(), self.lost);
        format!(
            "{acknowledged} writes acknowledged, {deliveries} deliveries, {lost} writes lost as the manual allows"
        )
    }

    /// Returns a time before which all writes have reached all three replicas.
    async fn wait_for_replicas(&self, side: Side) -> Result<Duration> {
        let (began, mut session) = (self.route.now(), self.session(side));
        let is_current = |one: &Value| one["current"] == true && one["lag"].as_u64().unwrap_or(0) == 0;
        let are_current = |info: &Value| {
            info["cluster"]["replicas"]
                .as_array()
                .is_some_and(|all| all.len() == 2 && all.iter().all(is_current))
        };
        for name in self.application.streams() {
            session.wait_for(name, are_current).await.context("its replicas are not current")?;
        }
        Ok(began)
    }

    fn session(&self, side: Side) -> Session {
        Session::new(&self.route.to(side))
    }

    /// Starts a rush, and returns in the middle of it.
    async fn rush(&mut self) {
        self.load.rush(Duration::from_millis(800));
        self.wait(100..600).await;
    }

    async fn wait(&mut self, millis: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(millis))).await;
    }

    pub(crate) fn say(&self, what: impl Display) {
        println!("{:7.1} {what}", self.route.now().as_secs_f64());
    }
}
