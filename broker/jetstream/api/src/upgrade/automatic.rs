//! The meta leader finalizes an upgrade once every server and linked site has run the new version for `levee.auto_finalize`.
//!
//! The time is kept in the leader's memory, so a change of leader only makes it later. A cluster that never gets there is
//! raised by the next release's floor.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_config::Config;
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_meta::site_levels;
use levee_protocol::api::site::SiteStatus;
use levee_protocol::api::upgrade::{AutoFinalize, Rollout, SiteUpgrade};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::NodeId;
use levee_protocol::time::Nanos;
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{finalize, servers};
use crate::JetStream;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// This server's part in finalizing automatically.
#[derive(Default)]
pub struct Finalizer(Mutex<State>);

#[derive(Clone, Default, Deserialize, Serialize)]
struct State {
    /// `levee.auto_finalize`. `None` if it is off.
    delay: Option<Duration>,
    /// The result of the last check, while this server leads the meta group.
    plan: AutoFinalize,
}

impl Finalizer {
    /// Applies the configuration, at the start and at a reload.
    pub fn configure(&self, config: &Config) {
        self.0.lock().delay = config.levee.auto_finalize;
    }
}

/// Fetches a peer's setting and plan.
struct StateRpc;

impl Rpc for StateRpc {
    const CALL: Call = Call::AutoFinalize;
    type Request = ();
    type Response = Json<State>;
}

pub(super) fn register_rpcs(jetstream: &Arc<JetStream>) {
    let state = |jetstream: Arc<JetStream>, ()| async move { Json(jetstream.finalizer.0.lock().clone()) };
    jetstream.nodes.peers().serve(StateRpc, jetstream, state);
}

async fn state_of(nodes: &Nodes, node: NodeId) -> Option<State> {
    nodes.peers().call(node, StateRpc, (), CALL_TIMEOUT).await.ok().map(|Json(state)| state)
}

/// What the meta leader is going to do.
pub(super) async fn plan(nodes: &Nodes) -> AutoFinalize {
    let state = match nodes.meta().leader() {
        Some(leader) => state_of(nodes, leader).await,
        None => None,
    };
    let unknown =
        || AutoFinalize { finalizes_at: None, waits_for: vec!["no meta leader responds".to_owned()] };
    state.map_or_else(unknown, |state| state.plan)
}

/// What this site tells the linked ones. `None` once it is finalized.
pub(crate) fn site_upgrade(nodes: &Nodes) -> Option<SiteUpgrade> {
    let has_standbys = nodes.meta().read(|meta| {
        let is_pending = meta.level() < FeatureLevel::LATEST;
        is_pending.then(|| meta.all_streams().any(|stream| stream.config.standby_of().is_some()))
    })?;
    let rollout = servers(nodes).values().map(|server| server.rollout(FeatureLevel::LATEST)).min()?;
    Some(SiteUpgrade { rollout, has_standbys })
}

/// Runs until the cluster is at the newest level, and acts while this server leads the meta group.
pub async fn run(jetstream: Arc<JetStream>) {
    let (nodes, mut countdown) = (&jetstream.nodes, Countdown::default());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(own) = site_upgrade(nodes) else { return };
        let leads = nodes.meta().group().is_some_and(|group| group.leadership().borrow().leading);
        if !leads || nodes.meta().read(|meta| meta.is_level_pending()) {
            countdown = Countdown::default();
            jetstream.finalizer.0.lock().plan = AutoFinalize::default();
            continue;
        }
        let found = check(&jetstream.server, own).await;
        let left = countdown.left(&found, clock::monotonic());
        let span = |left: Duration| Nanos(i64::try_from(left.as_nanos()).unwrap_or(i64::MAX));
        let finalizes_at = left.map(|left| jetstream.server.clock().now().plus(span(left)));
        let is_due = left == Some(Duration::ZERO) && found.waits_for.is_empty();
        jetstream.finalizer.0.lock().plan = AutoFinalize { finalizes_at, waits_for: found.waits_for };
        if is_due && let Err(error) = finalize(nodes).await {
            tracing::warn!("can't finalize the upgrade automatically yet: {}", error.description);
        }
    }
}

/// The result of one check of the servers and sites.
struct Findings {
    /// The least advanced of them.
    rollout: Rollout,
    /// The longest `auto_finalize` of the servers. `None` if one has it off.
    delay: Option<Duration>,
    waits_for: Vec<String>,
}

impl Findings {
    fn add(&mut self, rollout: Rollout, reason: String) {
        self.rollout = self.rollout.min(rollout);
        self.waits_for.push(reason);
    }

    /// A standby must have every rule that its origin uses, so a site without standbys goes after those that have some. Sites
    /// with standbys do not wait for each other, because they could wait in a circle.
    fn add_site(&mut self, own: SiteUpgrade, site: &str, status: Option<&SiteStatus>) {
        let Some(status) = status else {
            return self.add(Rollout::Unknown, format!("site {site} does not respond"));
        };
        if status.feature_level >= Some(FeatureLevel::LATEST) {
            return;
        }
        match status.upgrade.map_or((Rollout::Outdated, false), |other| (other.rollout, other.has_standbys)) {
            (Rollout::Outdated, _) => {
                self.add(Rollout::Outdated, format!("site {site} still runs an older version"))
            }
            (Rollout::Unknown, _) => {
                self.add(Rollout::Unknown, format!("a server of site {site} is offline"))
            }
            (Rollout::Complete, true) if !own.has_standbys => {
                self.add(Rollout::Complete, format!("site {site} has standbys, and is finalized first"));
            }
            (Rollout::Complete, _) => {}
        }
    }
}

async fn check(server: &Server, own: SiteUpgrade) -> Findings {
    let nodes = &server.nodes;
    let waits_for = super::finalize_blockers(&servers(nodes));
    let mut found = Findings { rollout: own.rollout, delay: Some(Duration::ZERO), waits_for };
    if own.rollout == Rollout::Outdated {
        return found;
    }
    // Every server's setting counts, because the step cannot be undone.
    let ask = |node| async move { (nodes.name(node), state_of(nodes, node).await) };
    for (name, state) in join_all(nodes.alive().into_iter().map(ask)).await {
        match state.map(|state| state.delay) {
            None => found.add(Rollout::Unknown, format!("server {name} does not respond")),
            Some(None) => {
                found.delay = None;
                found.waits_for.push(format!("levee.auto_finalize is off on server {name}"));
            }
            Some(Some(delay)) => found.delay = found.delay.map(|longest| longest.max(delay)),
        }
    }
    for (site, status) in site_levels::statuses(server).await {
        found.add_site(own, &site, status.as_ref());
    }
    found
}

/// Since when everything runs the new version.
#[derive(Default)]
struct Countdown(Option<Instant>);

impl Countdown {
    /// The time left, if it runs. Only an older version starts it again, or a link that fails daily would postpone it for ever.
    fn left(&mut self, found: &Findings, now: Instant) -> Option<Duration> {
        self.0 = match found.rollout {
            Rollout::Outdated => None,
            Rollout::Unknown => self.0,
            Rollout::Complete => self.0.or(Some(now)),
        };
        Some(found.delay?.saturating_sub(now - self.0?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn found(rollout: Rollout) -> Findings {
        Findings { rollout, delay: Some(24 * HOUR), waits_for: Vec::new() }
    }

    #[test]
    fn a_rollback_starts_the_day_again_and_an_outage_does_not() {
        let (mut countdown, start) = (Countdown::default(), clock::monotonic());
        let mut left = |rollout, hours| countdown.left(&found(rollout), start + hours * HOUR);

        assert_eq!(left(Rollout::Unknown, 0), None);
        assert_eq!(left(Rollout::Complete, 1), Some(24 * HOUR));
        assert_eq!(left(Rollout::Unknown, 5), Some(20 * HOUR));
        assert_eq!(left(Rollout::Outdated, 6), None);
        assert_eq!(left(Rollout::Complete, 7), Some(24 * HOUR));
        assert_eq!(left(Rollout::Complete, 40), Some(Duration::ZERO));
    }

    #[test]
    fn only_a_site_without_standbys_waits_for_one_with_standbys() {
        let site = |has_standbys| SiteUpgrade { rollout: Rollout::Complete, has_standbys };
        let after = |own, feature_level, upgrade| {
            let (mut found, feature_level) = (found(Rollout::Complete), Some(feature_level));
            found.add_site(
                site(own),
                "west",
                Some(&SiteStatus { feature_level, upgrade, ..SiteStatus::default() }),
            );
            (found.rollout, found.waits_for.len())
        };

        for (own, other, waits) in [(false, true, 1), (true, false, 0), (true, true, 0), (false, false, 0)] {
            assert_eq!(after(own, FeatureLevel::FLOOR, Some(site(other))), (Rollout::Complete, waits));
        }
        assert_eq!(after(false, FeatureLevel::LATEST, None), (Rollout::Complete, 0));
        assert_eq!(after(true, FeatureLevel::FLOOR, None), (Rollout::Outdated, 1));
    }
}
