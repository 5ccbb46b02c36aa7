//! Creates standbys for the new streams of the sites that `levee site protect --all` has named, and keeps track of the streams
//! that can not have one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::meta::protection;
use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::server::Server;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::protection::PruneRequest;
use levee_protocol::api::site::{
    InfoRequest, ProtectRule, Replication, Role, STATUS_PAGE, Unprotected, may_protect, standby_config,
};
use levee_protocol::api::{ApiError, StreamConfig, replicas};
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_protocol::topic::partition_name;
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use crate::replication::{Replicator, STREAM_NOT_FOUND};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A stream that got no standby is considered again after this long, or when its namesake here changes.
const SKIP_TIME: Duration = Duration::from_secs(30);
/// Streams that are considered at a time. Each takes a round trip to the other site.
const CONCURRENCY: usize = 16;

/// The streams that got no standby, by account and site. Only the meta leader knows of any.
#[derive(Default)]
pub struct UnprotectedStreams(Mutex<BTreeMap<(AccountName, String), Vec<Unprotected>>>);

impl UnprotectedStreams {
    pub fn of(&self, account: &AccountName) -> Vec<Unprotected> {
        let all = self.0.lock();
        all.iter()
            .filter(|((owner, _), _)| owner == account)
            .flat_map(|(_, streams)| streams.clone())
            .collect()
    }
}

/// The group and revision of the stream here that has the name of one in the other site.
type Namesake = Option<(GroupId, u64)>;

/// A stream of the other site that got no standby.
struct Skipped {
    at: Instant,
    namesake: Namesake,
    /// `None` if it is not meant to have one.
    conflict: Option<String>,
}

#[derive(Deserialize)]
struct Names {
    total: usize,
    streams: Option<Vec<String>>,
}

/// Runs for as long as the server does, and acts while it leads the meta group.
pub(super) async fn run(replicator: Weak<Replicator>) {
    let mut skipped: BTreeMap<(AccountName, String), BTreeMap<String, Skipped>> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(replicator) = replicator.upgrade() else { return };
        let is_leading =
            replicator.host.nodes.meta().group().is_some_and(|meta| meta.leadership().borrow().leading);
        let rules: Vec<_> = if is_leading {
            replicator.host.nodes.meta().read(|meta| meta.protect_rules().cloned().collect())
        } else {
            Vec::new()
        };
        let mut before = std::mem::take(&mut skipped);
        for (account, rule) in rules {
            let key = (account, rule.from.clone());
            let mut streams = before.remove(&key).unwrap_or_default();
            protect_site(&replicator, &key.0, &rule, &mut streams).await;
            skipped.insert(key, streams);
        }
        let conflicts =
            skipped.iter().map(|(key, streams)| (key.clone(), conflicts(&key.1, streams))).collect();
        *replicator.shared.unprotected.0.lock() = conflicts;
    }
}

fn conflicts(site: &str, streams: &BTreeMap<String, Skipped>) -> Vec<Unprotected> {
    let unprotected = |(stream, skipped): (&String, &Skipped)| {
        Some(Unprotected { reason: skipped.conflict.clone()?, site: site.to_owned(), stream: stream.clone() })
    };
    streams.iter().filter_map(unprotected).take(STATUS_PAGE).collect()
}

async fn protect_site(
    replicator: &Replicator,
    account: &AccountName,
    rule: &ProtectRule,
    skipped: &mut BTreeMap<String, Skipped>,
) {
    let site = &rule.from;
    // `levee site status` shows an unreachable site, and exclusions that do not parse. What is known of the streams stays.
    let Ok(missing) = missing(&replicator.host.server, account, site).await else { return };
    skipped.retain(|name, _| missing.contains_key(name));
    let is_due = |(name, namesake): &(String, Namesake)| {
        skipped.get(name).is_none_or(|known| known.at.elapsed() >= SKIP_TIME || known.namesake != *namesake)
    };
    let due: Vec<(String, Namesake)> = missing.into_iter().filter(is_due).collect();
    for streams in due.chunks(CONCURRENCY) {
        let attempts: Vec<_> = streams
            .iter()
            .map(|(name, namesake)| protect(replicator, account, rule, name, *namesake))
            .collect();
        let outcomes = join_all(attempts).await;
        // One of the sites has no leader now.
        if outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(|error| error.code == 503)) {
            return;
        }
        for ((name, namesake), outcome) in streams.iter().zip(outcomes) {
            let conflict = match outcome {
                Err(error) if error.code == 503 || error.err_code == STREAM_NOT_FOUND => continue,
                Err(error) => Some(error.description),
                Ok(false) => None,
                Ok(true) => {
                    skipped.remove(name);
                    continue;
                }
            };
            let known = skipped.get(name).and_then(|known| known.conflict.as_ref());
            if let Some(reason) = conflict.as_ref().filter(|reason| known != Some(reason)) {
                tracing::warn!("stream '{name}' of site {site} has no standby here: {reason}");
            }
            skipped.insert(name.clone(), Skipped { at: clock::monotonic(), namesake: *namesake, conflict });
        }
    }
}

/// The streams of `site` that have no standby here.
async fn missing(
    server: &Server,
    account: &AccountName,
    site: &str,
) -> Result<BTreeMap<String, Namesake>, ApiError> {
    let mut names = Vec::new();
    loop {
        let body = json!({ "offset": names.len() });
        let page: Names =
            request_at(server, RemoteAccount { site, account }, Endpoint::StreamNames, "", &body).await?;
        let before = names.len();
        names.extend(page.streams.unwrap_or_default());
        if names.len() >= page.total || names.len() == before {
            break;
        }
    }
    server.nodes.meta().read(|meta| {
        let standbys = meta
            .streams(account)
            .map(|stream| &stream.config)
            .filter(|config| config.standby_of() == Some(site));
        let followed: BTreeSet<&str> = standbys.map(|config| config.name.as_str()).collect();
        let with_namesake = |name: String| {
            let namesake = meta.stream(account, &StreamName::parse(&name).ok()?);
            Some((name, namesake.map(|stream| (stream.group, stream.revision))))
        };
        let excluded = protection::exclusions(meta, account, site)?;
        // The rule may have been stopped meanwhile, and its exclusions with it.
        let has_rule = protection::has_rule(meta, account, site);
        let is_missing =
            |name: &String| has_rule && !followed.contains(name.as_str()) && !excluded.contains(name);
        Ok(names.into_iter().filter(is_missing).filter_map(with_namesake).collect())
    })
}

/// False if the stream is not one that gets a standby.
async fn protect(
    replicator: &Replicator,
    account: &AccountName,
    rule: &ProtectRule,
    name: &str,
    namesake: Namesake,
) -> Result<bool, ApiError> {
    let request = InfoRequest { config: true, ..InfoRequest::default() };
    let origin: Replication = request_at(
        &replicator.host.server,
        RemoteAccount { site: &rule.from, account },
        Endpoint::SiteInfo,
        name,
        &request,
    )
    .await?;
    let is_writable = matches!(origin.role, Role::Origin | Role::Mirror);
    let config = origin.origin_config.as_deref();
    let Some(config) =
        config.filter(|config| is_writable && may_protect(config, replicator.host.nodes.domain()).is_ok())
    else {
        return Ok(false);
    };
    if namesake.is_none() {
        delete_unpartitioned(replicator, RemoteAccount { site: &rule.from, account }, config).await?;
        return create_standby(replicator, account, rule, config, origin.awaits_growth).await.map(|()| true);
    }
    let local: Replication = replicator.api.send(account, Endpoint::SiteInfo, name, &()).await?;
    // The status of a copy of the same stream says what is left to do.
    if local.lineage.zip(origin.lineage).is_some_and(|(local, origin)| local.identity == origin.identity) {
        return Ok(false);
    }
    Err(ApiError::replication_refused("this site has a different stream of that name"))
}

/// Deletes the standby that a stream had before it got partitions, which would keep those from getting theirs. The stream was empty
/// then, and has become the first partition.
async fn delete_unpartitioned(
    replicator: &Replicator,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    partition: &StreamConfig,
) -> Result<(), ApiError> {
    let whole = partition.whole_name();
    let follows = || {
        replicator.host.nodes.meta().read(|meta| {
            let plain = StreamName::parse(whole).ok().and_then(|name| meta.stream(account, &name));
            plain.is_some_and(|plain| plain.config.standby_of() == Some(site))
        })
    };
    if partition.partition().is_none() || !follows() {
        return Ok(());
    }
    let (first, request) = (partition_name(whole, 0), InfoRequest::default());
    let first: Replication = request_at(
        &replicator.host.server,
        RemoteAccount { site, account },
        Endpoint::SiteInfo,
        &first,
        &request,
    )
    .await?;
    let deleted = async {
        let own: Replication = replicator.api.send(account, Endpoint::SiteInfo, whole, &()).await?;
        if own.lineage.is_some_and(|own| first.lineage.is_none_or(|first| first.born != own.born)) {
            return Ok(());
        }
        let request = PruneRequest { orphan_of: site.to_owned() };
        replicator.api.send::<IgnoredAny>(account, Endpoint::StreamDelete, whole, &request).await.map(drop)
    };
    // All partitions try this at once.
    deleted.await.or_else(|error| if follows() { Err(error) } else { Ok(()) })
}

async fn create_standby(
    replicator: &Replicator,
    account: &AccountName,
    rule: &ProtectRule,
    origin: &StreamConfig,
    awaits_growth: bool,
) -> Result<(), ApiError> {
    let servers = replicator.host.nodes.meta().read(|meta| meta.nodes().count());
    let replicas =
        if rule.replicas > 0 { rule.replicas } else { replicas::of_standby(origin, awaits_growth, servers) };
    let (name, standby) = (origin.name.as_str(), standby_config(origin, &rule.from, replicas));
    replicator.api.send::<IgnoredAny>(account, Endpoint::StreamCreate, name, &standby).await?;
    tracing::info!("created a standby of stream '{name}' of site {}", rule.from);
    Ok(())
}
