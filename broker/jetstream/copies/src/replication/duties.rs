//! The tasks that a stream's leader runs because of the stream's role between sites.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_meta::server::Server;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{IMPORT_SITE, Lag, Role, refreshed_config};
use levee_protocol::api::{StreamInfo, StreamSource};
use levee_replica::stream::duty::Duty;
use levee_replica::stream::{Leader, Replica, StreamHost};
use levee_runtime::tasks::Scope;
use parking_lot::Mutex;
use serde::de::IgnoredAny;

use crate::replication::follower::Follower;
use crate::replication::{Finding, Replicator, fencing, late};

const REFRESH_RETRY: Duration = Duration::from_secs(2);

/// They end when this server stops leading the stream.
pub struct RoleTasks {
    replicator: Weak<Replicator>,
    running: Mutex<Running>,
    late_failure: Arc<Mutex<String>>,
    /// By site.
    findings: Mutex<BTreeMap<String, Finding>>,
}

#[derive(Default)]
struct Running {
    follower: Option<(Arc<Follower>, Scope)>,
    refresher: Option<Scope>,
    fence_reporter: Option<Scope>,
    announcer: Option<Scope>,
    late_mover: Option<Scope>,
    is_stopped: bool,
}

/// Makes every leader run the tasks of its stream's role.
pub fn register_duty(replicator: &Arc<Replicator>) {
    let weak = Arc::downgrade(replicator);
    replicator.host.duties().register(move || RoleTasks {
        replicator: weak.clone(),
        running: Mutex::default(),
        late_failure: Arc::default(),
        findings: Mutex::default(),
    });
}

impl RoleTasks {
    /// A standby's origin is led by this server of its site from now on.
    pub fn on_origin_leader(&self, server: &str) {
        self.follower().iter().for_each(|follower| follower.on_origin_leader(server));
    }

    /// What the last comparison with each linked site has left for the operator.
    pub fn findings(&self, server: &Server) -> BTreeMap<String, Finding> {
        let mut findings = self.findings.lock().clone();
        findings.retain(|site, _| server.links().is_remote(site));
        findings
    }

    /// Returns the previous one.
    pub(super) fn set_finding(&self, site: &str, finding: Finding) -> Finding {
        let mut findings = self.findings.lock();
        let before = if finding == Finding::default() {
            findings.remove(site)
        } else {
            findings.insert(site.to_owned(), finding)
        };
        before.unwrap_or_default()
    }

    /// How far a standby is behind its origin.
    pub(super) fn lag(&self, server: &Server) -> Option<Lag> {
        Some(self.follower()?.lag(server))
    }

    /// Why the late arrivals could not be moved, or empty.
    pub(super) fn late_failure(&self) -> String {
        self.late_failure.lock().clone()
    }

    fn follower(&self) -> Option<Arc<Follower>> {
        self.running.lock().follower.as_ref().map(|(follower, _)| Arc::clone(follower))
    }
}

impl Duty for RoleTasks {
    /// Tells the stream's standbys that this server leads it.
    fn start(&self, replica: &Arc<Replica>, leader: &Leader) {
        let Some(replicator) = self.replicator.upgrade() else { return };
        let standbys = replica.read(|machine, _| machine.site().standbys().clone());
        if !standbys.is_empty() {
            let announce = fencing::announce(&replicator, replica, &leader.ingest, standbys);
            self.running.lock().announcer = Some(spawned("announce a leader to its standbys", announce));
        }
    }

    /// Starts and stops tasks after the stream's configuration or role has changed.
    fn configure(&self, _: &Arc<StreamHost>, replica: &Arc<Replica>, leader: &Leader) {
        let Some(replicator) = &self.replicator.upgrade() else { return };
        leader.ingest.standbys.restart_grace();
        // Zero-loss mode may have ended.
        leader.ingest.on_confirmed();
        // Held while the stream is read, so that of two concurrent calls the later one sees the later state.
        let mut running = self.running.lock();
        if running.is_stopped {
            return;
        }
        let source = replica.read(|machine, _| {
            machine.config().filter(|_| machine.site().role() == Role::Standby)?.mirror.clone()
        });
        let refresh = || spawned("refresh a standby", refresh(Arc::clone(replicator), Arc::clone(replica)));
        running.refresher = source.is_some().then(refresh);
        let is_fenced_partition = replica.read(|machine, _| {
            machine.site().role() == Role::Fenced
                && machine.config().is_some_and(|config| config.partition().is_some())
        });
        let report =
            || spawned("report a fence", fencing::report(Arc::clone(replicator), Arc::clone(replica)));
        running.fence_reporter = is_fenced_partition.then(report);
        running.late_mover = replica.read(|machine, _| machine.site().late_arrivals().is_some()).then(|| {
            let failure = Arc::clone(&self.late_failure);
            spawned("move late arrivals", late::run(Arc::clone(replicator), Arc::clone(replica), failure))
        });
        running.follow(replicator, replica, source.as_ref());
        if replicator.host.server.links().has_remotes() {
            replicator.shared.due.add(replica.group_id());
        }
    }

    /// The stream is deleted.
    fn on_stream_deleted(&self) {
        if let Some((follower, _)) = self.running.lock().follower.take() {
            follower.leave();
        }
    }

    /// This server no longer leads the stream.
    fn stop(&self) {
        *self.running.lock() = Running { is_stopped: true, ..Running::default() };
    }

    /// Describes a standby's origin in its stream info.
    fn describe(&self, server: &Server, info: &mut StreamInfo) {
        if let Some(follower) = self.follower().filter(|_| info.mirror.is_some()) {
            info.mirror = Some(follower.describe(server));
        }
    }
}

impl Running {
    fn follow(
        &mut self,
        replicator: &Arc<Replicator>,
        replica: &Arc<Replica>,
        source: Option<&StreamSource>,
    ) {
        let source = source.filter(|source| source.site() != Some(IMPORT_SITE));
        if self.follower.as_ref().map(|(follower, _)| follower.source()) == source {
            return;
        }
        if let Some((former, _)) = self.follower.take() {
            former.leave();
        }
        self.follower = source.and_then(|source| {
            let follower = Arc::new(Follower::new(replicator, replica, source.site()?, source));
            let run = Arc::clone(&follower).run(Arc::clone(&replicator.host), Arc::clone(replica));
            let record = follower.origin_loss.record(Arc::clone(replicator), Arc::clone(replica));
            let tasks = spawned("follow an origin", run);
            tasks.spawn("record the loss of an origin", record);
            Some((follower, tasks))
        });
    }
}

fn spawned(name: &'static str, task: impl Future<Output = ()> + Send + 'static) -> Scope {
    let scope = Scope::default();
    scope.spawn(name, task);
    scope
}

/// Has meta align a standby's configuration with its origin's, and release its seed once that is copied.
async fn refresh(replicator: Arc<Replicator>, replica: Arc<Replica>) {
    let mut reported = None;
    loop {
        let assignment = replica.assignment();
        let config = &assignment.config;
        let Some(site) = config.standby_of() else { return };
        let is_due = || {
            replica.read(|machine, _| {
                let wanted =
                    machine.site().origin_config().map(|origin| refreshed_config(config, origin, site));
                wanted.is_some_and(|wanted| wanted != *config)
                    || assignment.seed.is_some_and(|seed| machine.last_seq().0 >= seed.through)
            })
        };
        let is_reassigned = || !Arc::ptr_eq(&replica.assignment(), &assignment);
        if is_due() {
            let refreshed = replicator.api.send::<IgnoredAny>(
                &assignment.account,
                Endpoint::SiteRefresh,
                config.name.as_str(),
                &(),
            );
            match refreshed.await {
                Ok(_) if assignment.seed.is_none() => return,
                Ok(_) => drop(tokio::time::timeout(REFRESH_RETRY, replica.wait_until(is_reassigned)).await),
                Err(error) => {
                    if reported.replace(error.clone()).as_ref() != Some(&error) {
                        tracing::warn!(
                            "standby '{}' can't take its origin's configuration: {error}",
                            config.name
                        );
                    }
                    tokio::time::sleep(REFRESH_RETRY).await;
                }
            }
        } else if assignment.seed.is_none() {
            return;
        } else {
            replica.wait_until(|| is_reassigned() || is_due()).await;
        }
    }
}
