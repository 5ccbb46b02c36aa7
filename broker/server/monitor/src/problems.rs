//! The server's list of problems (broker/design/operations.md). It is built anew from the components' state for each
//! request, so a problem ends with its cause. A background task adds the problems that need a history, and logs each
//! start and end.

mod log;
mod readings;
mod trends;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use levee_auth::keyring;
use levee_frontend::Frontend;
use levee_jetstream::health;
use levee_protocol::api::site::clients::HomeState;
use levee_protocol::time::Timestamp;
use levee_reports::problemz::{self, Affected, Problem, Problemz, kinds};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::log::ProblemLog;
use self::readings::Readings;
use self::trends::Trends;
use super::Monitor;
use crate::configuration::explain_isolation;

/// The server also looks for problems by itself, so that their start is known without a reader. Between two looks it waits
/// for a multiple of the time that the first took, within bounds.
const LOOK_INTERVAL_MIN: Duration = Duration::from_secs(3);
const LOOK_INTERVAL_FACTOR: u32 = 500;
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(8);
/// Finding the lag of consumers reads messages, so it is done less often.
const SURVEY_INTERVAL: Duration = Duration::from_secs(300);
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(14 * 86_400);

/// What the list keeps between requests.
#[derive(Default)]
pub struct Tracker {
    /// When each current problem was first noticed, by its kind and what it affects.
    since: Mutex<BTreeMap<(String, Affected), Timestamp>>,
    /// The latest result of [`Trends`].
    of_trends: Mutex<Vec<Problem>>,
    frontends: OnceLock<Weak<[Box<dyn Frontend>]>>,
}

/// The state of the background task.
struct Watch {
    trends: Trends,
    log: ProblemLog,
    surveyed: Vec<Problem>,
    surveyed_at: Instant,
}

impl Watch {
    fn new(server: &str, now: Instant) -> Self {
        Self {
            trends: Trends::new(server, now),
            log: ProblemLog::default(),
            surveyed: Vec::new(),
            surveyed_at: now,
        }
    }

    /// May block on the disk.
    fn check(&mut self, monitor: &Monitor, now: Instant) {
        if now - self.surveyed_at >= SURVEY_INTERVAL {
            (self.surveyed, self.surveyed_at) = (monitor.scraper.survey(monitor), now);
        }
        let of_trends = self.trends.update(&Readings::take(monitor), &self.surveyed, now);
        *monitor.problem_tracker.of_trends.lock() = of_trends;
        self.log.write(&monitor.problemz().problems, now);
    }
}

impl Monitor {
    /// The problems that this server knows of. May block on the disk.
    #[must_use]
    pub fn problemz(&self) -> Problemz {
        // Held while looking, so that an older result cannot replace a newer one.
        let mut since = self.problem_tracker.since.lock();
        let now = self.clock.now();
        let mut problems = self.find_problems(now);
        problemz::normalize(&mut problems);
        let before = std::mem::take(&mut *since);
        for problem in &mut problems {
            let key = (problem.kind.clone(), problem.affected.clone());
            let noticed = before.get(&key).copied().unwrap_or(now);
            problem.since = Some(noticed);
            since.insert(key, noticed);
        }
        let meta_leader = self
            .jetstream
            .as_ref()
            .and_then(|jetstream| Some(jetstream.nodes.name(jetstream.nodes.meta().group()?.leader_seen()?)));
        Problemz { server_name: self.name.clone(), now, meta_leader, problems }
    }

    /// Includes the problems of the frontends from now on, and looks for problems until it is dropped.
    pub fn watch_problems(self: Arc<Self>, frontends: Weak<[Box<dyn Frontend>]>) -> impl Future<Output = ()> {
        self.problem_tracker.frontends.get_or_init(|| frontends);
        async move {
            let watch = Arc::new(Mutex::new(Watch::new(&self.name, clock::monotonic())));
            let mut interval = LOOK_INTERVAL_MIN;
            loop {
                tokio::time::sleep(interval).await;
                let (monitor, watch, began) = (Arc::clone(&self), Arc::clone(&watch), clock::monotonic());
                if let Err(error) = tasks::offload(move || watch.lock().check(&monitor, began)).await {
                    tracing::debug!("the search for problems did not finish: {error}");
                }
                interval =
                    (began.elapsed() * LOOK_INTERVAL_FACTOR).clamp(LOOK_INTERVAL_MIN, LOOK_INTERVAL_MAX);
            }
        }
    }

    /// `None` while the server starts or stops.
    pub(super) fn frontends(&self) -> Option<Arc<[Box<dyn Frontend>]>> {
        self.problem_tracker.frontends.get()?.upgrade()
    }

    fn find_problems(&self, now: Timestamp) -> Vec<Problem> {
        let (active, server) = (self.active_config.load_full(), || Affected::server(&self.name));
        let mut found = Vec::new();
        if !self.accept_gate.is_open() {
            found.push(
                kinds::SERVER_UNHEALTHY.of(server(), "it is starting or stopping, and accepts no clients"),
            );
        }
        if let Some(jetstream) = &self.jetstream {
            let mut of_jetstream = health::list(jetstream, &active.config.levee);
            if active.config.cluster.is_none() {
                explain_isolation(jetstream, &mut of_jetstream);
            }
            // A starting server is still fetching its accounts.
            if active.config.operator.is_some() && self.frontends().is_none() {
                of_jetstream.retain(|problem| !problem.is(kinds::ACCOUNT_MISSING));
            }
            found.append(&mut of_jetstream);
        }
        found.append(&mut self.configuration.list(&self.name));
        for ((account, stream), count) in self.sessions.router().count_misdirected() {
            let clients = if count == 1 { "client still writes" } else { "clients still write" };
            let cause = format!("is fenced or a standby, but {count} {clients} to it through this server");
            found.push(
                kinds::CLIENTS_MISDIRECTED
                    .of(Affected::stream(account.as_str(), &stream).on(&self.name), cause),
            );
        }
        for (account, home) in self.sessions.router().homes().all() {
            if home.state == HomeState::Moving {
                let cause = format!(
                    "no site admits clients until the failover to site {} is finished; run `levee site switchover` there",
                    home.site
                );
                let affected = Affected { account: Some(account.to_string()), ..Affected::default() };
                found.push(kinds::CLIENTS_MISDIRECTED.of(affected, cause));
            }
        }
        found.extend(self.peers.lasting_refusal().map(|cause| kinds::PEER_REFUSED.of(server(), cause)));
        if let Some(fault) = self.peers.clock_fault() {
            found.push(kinds::CLOCK_WRONG.of(server(), format!("its clock {fault}")));
        }
        for (file, not_after) in keyring::expiries() {
            let (kind, verb) = match not_after.since(now).to_std() {
                left if left.is_zero() => (kinds::CERTIFICATE_EXPIRED, "expired"),
                left if left < CERTIFICATE_NOTICE => (kinds::CERTIFICATE_EXPIRING, "expires"),
                _ => continue,
            };
            let cause = format!("the certificate {file} {verb} at {not_after}");
            found.push(kind.of(Affected { file: Some(file), ..server() }, cause));
        }
        if let Some(frontends) = self.frontends() {
            // A frontend does not know the server's name.
            let of_frontends = frontends.iter().flat_map(|frontend| frontend.problems());
            found.extend(of_frontends.map(|mut problem| {
                problem.affected.server = Some(self.name.clone());
                problem
            }));
        }
        found.extend_from_slice(&self.problem_tracker.of_trends.lock());
        found
    }
}
