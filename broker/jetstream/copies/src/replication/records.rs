//! Keeps meta's [records of protected names](levee_broker_core::meta::protected) up to date, and drops those that no site needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::meta::MetaReply;
use levee_meta::remote_request::RemoteAccount;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::Replication;
use levee_protocol::api::{ApiError, StreamConfig, call};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feed::OriginState;
use levee_protocol::ids::{AccountName, StreamName};

use crate::replication::{Replicator, names};

/// A stream whose leader hangs can still be deleted. Its record is then that of its last comparison.
const STATE_TIMEOUT: Duration = Duration::from_secs(1);
/// A record is dropped when two passes in a row find it needless. Meanwhile the other sites learn of the deletion.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// Has the meta leader [`update`] the record of a stream that is led here.
pub(super) async fn request_update(
    replicator: &Replicator,
    stream: &StreamAssignment,
) -> Result<(), ApiError> {
    replicator.api.call(&stream.account, call::site_name_record(&stream.config.name)).await
}

/// On the meta leader: records the state of a stream, or of all its partitions. A deletion and a replacement do that first.
pub async fn update(replicator: &Replicator, account: &AccountName, name: &str) {
    let (server, meta) = (&replicator.host.server, replicator.host.nodes.meta());
    if server.links().sites_of(account).is_empty() {
        return;
    }
    let streams = meta.read(|meta| meta.streams_named(account, name));
    let updates: Vec<_> = streams.iter().map(|stream| update_one(replicator, stream)).collect();
    join_all(updates).await;
}

async fn update_one(replicator: &Replicator, stream: &StreamAssignment) {
    let (nodes, name) = (&replicator.host.nodes, stream.config.name.as_str());
    let info = replicator.api.send::<Replication>(&stream.account, Endpoint::SiteInfo, name, &());
    let Ok(Ok(state)) = tokio::time::timeout(STATE_TIMEOUT, info).await else { return };
    // Twice, because a concurrent update may have recorded an earlier state.
    for _ in 0..2 {
        let Some(command) = nodes.meta().read(|meta| meta.record_name(stream, &state, nodes.domain())) else {
            return;
        };
        if let Ok(MetaReply::Rejected(error)) = nodes.meta().propose(&command).await
            && error != ApiError::resource_changed()
        {
            return tracing::warn!(
                "the role of stream '{name}' would not survive a restore or deletion: {error}"
            );
        }
    }
}

/// Gives a stream that is being restored the epoch and the identity as a reader that its name has had. No backup knows those.
pub(super) fn inherit(replicator: &Replicator, stream: &StreamAssignment, origin: &mut OriginState) {
    let nodes = &replicator.host.nodes;
    let record = nodes.meta().read(|meta| meta.protected_name(&stream.account, &stream.config.name).cloned());
    let record = record.filter(|record| record.identity == origin.lineage.identity);
    let mark = origin.lineage.promotions.last_mut().filter(|mark| mark.is_rollback);
    let Some((record, mark)) = record.zip(mark) else { return };
    mark.epoch = mark.epoch.max(record.epoch.saturating_add(1));
    let reads_afar = |config: StreamConfig| config.origins().any(|origin| !origin.is_near(nodes.domain()));
    if origin.home.is_none()
        && record.has_taken_over()
        && serde_json::from_slice(&origin.config).is_ok_and(reads_afar)
    {
        origin.home = record.home;
    }
}

/// Runs for as long as the server does, and acts while it leads the meta group.
pub(super) async fn prune(replicator: Weak<Replicator>) {
    let mut before = BTreeMap::new();
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let Some(replicator) = replicator.upgrade() else { return };
        let meta = replicator.host.nodes.meta();
        let is_leading = meta.group().is_some_and(|meta| meta.leadership().borrow().leading);
        let found = if is_leading { needless(&replicator).await } else { BTreeMap::new() };
        for (key, command) in &found {
            if before.get(key) == Some(command) && meta.propose(command).await.is_err() {
                break;
            }
        }
        before = found;
    }
}

/// The commands that drop the records of the names that no site has a stream of.
async fn needless(replicator: &Replicator) -> BTreeMap<(AccountName, String), MetaCommand> {
    let (server, mut needless) = (&replicator.host.server, BTreeMap::new());
    let mut requests = BTreeMap::<(AccountName, String), names::Request>::new();
    server.nodes.meta().read(|meta| {
        for (account, name, record) in meta.protected_names() {
            if StreamName::parse(name).is_ok_and(|name| meta.stream(account, &name).is_none()) {
                needless.insert((account.clone(), name.to_owned()), meta.forget_name(account, name));
                let linked: BTreeSet<String> = server.links().sites_of(account).into_iter().collect();
                for site in linked.union(&record.peers) {
                    requests
                        .entry((account.clone(), site.clone()))
                        .or_default()
                        .insert(name.to_owned(), false);
                }
            }
        }
    });
    for ((account, site), request) in requests {
        let reports =
            names::request(server, RemoteAccount { site: &site, account: &account }, request.clone())
                .await
                .ok();
        for name in request.into_keys() {
            if reports.as_ref().is_none_or(|reports| reports.get(&name).is_some_and(|report| report.exists)) {
                needless.remove(&(account.clone(), name));
            }
        }
    }
    needless
}
