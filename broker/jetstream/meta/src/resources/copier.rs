//! The event gateway's resources fail over with their streams (broker/design/failover.md). While a stream is a standby,
//! the meta leader copies its resources from the origin's site. The rules are in [`resource_copies`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use levee_broker_core::meta::{MetaReply, Resource};
use levee_broker_core::resource_copies::{self, LocalStream, Plan, SiteResources, Step};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::resources::{ResourceState, ResourceStatus};
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::api::{ApiError, StreamConfig};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::AccountName;
use levee_protocol::topic::is_or_partition_of;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::export::{Fetched, Version};
use crate::nodes::Nodes;
use crate::remote_request::{RemoteAccount, request_at};
use crate::resources::Resources;
use crate::server::Server;
use crate::unavailable;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Accounts that are copied at a time.
const CONCURRENCY: usize = 16;
/// How long an API request copies before it responds.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(3);

/// An account, and the site that its resources are copied from.
type Key = (AccountName, String);

/// What a meta leader keeps between the rounds of copying.
#[derive(Default)]
pub(super) struct Copiers(Mutex<BTreeMap<Key, Arc<tokio::sync::Mutex<Copier>>>>);

/// The result of one round of copying.
#[derive(Default)]
pub struct Report {
    /// The state of each resource.
    pub statuses: Vec<ResourceStatus>,
    /// Why the other site's resources are unknown.
    pub unfetched: Option<ApiError>,
}

#[derive(Default)]
struct Copier {
    fetched: Fetched,
    /// When the last complete round began.
    begun: Option<Instant>,
    report: Arc<Report>,
    /// What the last round compared, if it left nothing to retry.
    settled: Option<Inputs>,
    /// The problems that are in the log.
    logged: BTreeSet<(String, String)>,
}

#[derive(Eq, PartialEq)]
struct Inputs {
    local: Version,
    remote: Version,
    streams: BTreeMap<String, LocalStream>,
}

/// Runs for as long as the server does, and acts while it leads the meta group.
pub async fn run(resources: Weak<Resources>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(resources) = resources.upgrade() else { return };
        let followed = followed(&resources.server);
        let is_needed =
            |key: &Key, copier: &mut Arc<_>| followed.contains(key) || Arc::strong_count(copier) > 1;
        resources.copiers.0.lock().retain(is_needed);
        let resources = &resources;
        let copy = |(account, site): Key| async move { drop(copy(resources, &account, &site).await) };
        futures::stream::iter(followed).for_each_concurrent(CONCURRENCY, copy).await;
    }
}

/// The accounts that have standbys here, with the sites of the origins.
fn followed(server: &Server) -> BTreeSet<Key> {
    let leads = server.nodes.meta().group().is_some_and(|meta| meta.leadership().borrow().leading);
    if !leads || !server.links().has_remotes() {
        return BTreeSet::new();
    }
    let mut followed: BTreeSet<Key> = server.nodes.meta().read(|meta| {
        let standbys = meta.all_streams().filter_map(|one| Some((&one.account, one.config.standby_of()?)));
        let distinct: BTreeSet<_> = standbys.collect();
        distinct.into_iter().map(|(account, site)| (account.clone(), site.to_owned())).collect()
    });
    followed.retain(|(_, site)| server.links().is_remote(site));
    followed
}

/// Copies the changes that `site` acknowledged before the call. `None` if that takes too long for an API request; the next
/// call continues. Must run on the meta leader.
pub async fn copy_for_request(
    resources: &Arc<Resources>,
    account: &AccountName,
    site: &str,
) -> Option<Arc<Report>> {
    tokio::time::timeout(REQUEST_TIME_MAX, copy(resources, account, site)).await.ok()
}

/// Takes the last changes to the resources of a stream whose origin is fenced, so that a planned promotion loses none.
pub async fn copy_now(
    resources: &Arc<Resources>,
    account: &AccountName,
    site: &str,
    stream: &str,
) -> Result<(), ApiError> {
    let report = copy_for_request(resources, account, site).await;
    let is_behind =
        |one: &&ResourceStatus| is_or_partition_of(&one.stream, stream) && one.state == ResourceState::Behind;
    let why = match report.as_deref() {
        None => "the copying has not finished".to_owned(),
        Some(Report { unfetched: Some(error), .. }) => error.description.clone(),
        Some(Report { statuses, .. }) => match statuses.iter().find(is_behind) {
            Some(behind) => format!("{}: {}", behind.resource, behind.detail),
            None => return Ok(()),
        },
    };
    Err(ApiError::origin_unreachable(format_args!(
        "the gateway resources of the stream are not current: {why}"
    )))
}

/// The copies here, without a comparison.
pub fn unverified(nodes: &Nodes, account: &AccountName, site: &str) -> Vec<ResourceStatus> {
    resource_copies::unverified(&local_resources(nodes, account), &local_streams(nodes, account, site))
}

/// Cancel safe: each change is complete in itself.
async fn copy(resources: &Arc<Resources>, account: &AccountName, site: &str) -> Arc<Report> {
    let called = clock::monotonic();
    let key = (account.clone(), site.to_owned());
    let copier = Arc::clone(resources.copiers.0.lock().entry(key).or_default());
    let mut copier = copier.lock().await;
    // The calls that waited meanwhile share one round.
    if copier.begun.is_none_or(|begun| begun <= called) {
        let begun = clock::monotonic();
        if let Some(report) = copier.round(&Round { resources, account, site }).await {
            copier.log(account, site, &report);
            copier.report = Arc::new(report);
        }
        copier.begun = Some(begun);
    }
    Arc::clone(&copier.report)
}

struct Round<'a> {
    resources: &'a Arc<Resources>,
    account: &'a AccountName,
    site: &'a str,
}

impl Copier {
    /// `None` if the last report still holds.
    async fn round(&mut self, round: &Round<'_>) -> Option<Report> {
        let Round { resources, account, site } = *round;
        if let Err(unfetched) = self.fetched.update(&resources.server, account, site).await {
            self.settled = None;
            return Some(Report {
                statuses: unverified(&resources.server.nodes, account, site),
                unfetched: Some(unfetched),
            });
        }
        let inputs = Inputs {
            local: resources.server.nodes.meta().read(|meta| Version::of(meta.resources_of(account))),
            remote: Version::of(self.fetched.resources.iter()),
            streams: local_streams(&resources.server.nodes, account, site),
        };
        if self.settled.take().as_ref() == Some(&inputs) {
            self.settled = Some(inputs);
            return None;
        }
        let plan = round.plan(&self.fetched);
        if plan.steps.is_empty() && plan.obsolete.is_empty() {
            self.settled = Some(inputs);
            return Some(Report { statuses: plan.statuses, unfetched: None });
        }
        let failures = round.apply(plan).await;
        let mut statuses = round.plan(&self.fetched).statuses;
        for status in statuses.iter_mut().filter(|status| status.state == ResourceState::Behind) {
            if let Some(failure) = failures.get(&status.stream) {
                status.detail = format!("{}: {}", status.detail, failure.description);
            }
        }
        Some(Report { statuses, unfetched: None })
    }

    /// Logs each problem once. The links log an unreachable site.
    fn log(&mut self, account: &AccountName, site: &str, report: &Report) {
        if report.unfetched.is_some() {
            return;
        }
        let problems = report.statuses.iter();
        let problems =
            problems.filter(|one| matches!(one.state, ResourceState::Behind | ResourceState::Conflict));
        let problems: BTreeSet<_> = problems.map(|one| (one.resource.clone(), one.detail.clone())).collect();
        for (resource, detail) in problems.difference(&self.logged) {
            tracing::warn!(
                "resource {resource:?} of account {account} is not a copy of site {site}'s: {detail}"
            );
        }
        self.logged = problems;
    }
}

impl Round<'_> {
    fn plan(&self, fetched: &Fetched) -> Plan {
        let Self { resources, account, site } = *self;
        let cluster = resources.server.nodes.cluster_uid().unwrap_or_default();
        let local = local_resources(&resources.server.nodes, account);
        let here =
            SiteResources { site: resources.server.nodes.domain(), cluster: &cluster, resources: &local };
        let there = SiteResources { site, cluster: &fetched.cluster, resources: &fetched.resources };
        resource_copies::plan(account, here, there, &local_streams(&resources.server.nodes, account, site))
    }

    /// Returns why the steps of a stream were not all applied.
    async fn apply(&self, plan: Plan) -> BTreeMap<String, ApiError> {
        let (mut checked, mut failures) = (BTreeSet::new(), BTreeMap::new());
        for Step { stream, change } in plan.steps {
            if failures.contains_key(&stream) {
                continue;
            }
            let applied = async {
                if checked.insert(stream.clone()) {
                    self.check_origin(&stream, plan.known_streams.contains(&stream)).await?;
                }
                self.propose(change).await
            };
            if let Err(error) = applied.await {
                failures.insert(stream, error);
            }
        }
        for change in plan.obsolete {
            if let Err(error) = self.propose(change).await {
                tracing::debug!("failed to delete the receipt of a stream's resources: {error}");
            }
        }
        failures
    }

    /// A site that has lost its data has no resources, and the copies must not follow that. So changes are taken only from
    /// the standby's origin, or from the same cluster after it has deleted that stream.
    async fn check_origin(&self, stream: &str, is_known_cluster: bool) -> Result<(), ApiError> {
        let Self { resources, account, site } = *self;
        let refuse = |why: &str| Err(ApiError::replication_refused(format_args!("site {site} {why}")));
        let origin = request_at::<Replication>(
            &resources.server,
            RemoteAccount { site, account },
            Endpoint::SiteInfo,
            stream,
            &serde_json::json!({}),
        )
        .await;
        let standby: Replication = resources.api.send(account, Endpoint::SiteInfo, stream, &()).await?;
        let identity = |stream: &Replication| stream.lineage.as_ref().map(|lineage| lineage.identity.clone());
        match origin {
            _ if standby.role != Role::Standby => Err(ApiError::not_available()),
            Err(error) if error.err_code != ApiError::stream_not_found().err_code => Err(error),
            Err(_) if is_known_cluster => Ok(()),
            Err(_) => refuse("does not have the stream, and is not the cluster that the copies came from"),
            Ok(origin) if origin.role == Role::Standby => refuse("has only a standby of the stream"),
            Ok(origin) if standby.lineage.is_some() && identity(&origin) != identity(&standby) => {
                refuse("has a different stream of that name")
            }
            Ok(_) => Ok(()),
        }
    }

    async fn propose(&self, change: ResourceChange) -> Result<(), ApiError> {
        match self.resources.server.nodes.meta().propose(&MetaCommand::ChangeResource(change)).await {
            Ok(MetaReply::ResourceChanged) => Ok(()),
            Ok(MetaReply::Rejected(error)) => Err(error),
            Ok(_) => Err(ApiError::not_available()),
            Err(error) => Err(unavailable::failed("copying a resource from another site", &error)),
        }
    }
}

fn local_resources(nodes: &Nodes, account: &AccountName) -> Vec<Resource> {
    nodes.meta().read(|meta| meta.resources_of(account).cloned().collect())
}

fn local_streams(nodes: &Nodes, account: &AccountName, site: &str) -> BTreeMap<String, LocalStream> {
    let entry = |config: &StreamConfig| {
        let is_standby = config.standby_of() == Some(site);
        (config.name.clone(), if is_standby { LocalStream::Standby } else { LocalStream::Other })
    };
    nodes.meta().read(|meta| {
        let partitioned =
            meta.all_partitioned().filter(|whole| whole.account == *account).map(|whole| &whole.config);
        meta.streams(account).map(|stream| &stream.config).chain(partitioned).map(entry).collect()
    })
}
