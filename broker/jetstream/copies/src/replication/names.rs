//! How a site asks another what it has under some names. Any server responds, also without a meta leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::feed::writers::Holding;
use levee_broker_core::meta::MetaMachine;
use levee_broker_core::meta::protected::ProtectedName;
use levee_meta::remote_request::{REQUEST_TIMEOUT, RemoteAccount, request_as_server};
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::protection::Deletion;
use levee_protocol::api::site::{IMPORT_SITE, Replication};
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_protocol::topic::{partition_name, split_partition_name};
use serde::{Deserialize, Serialize};

use crate::replication::Replicator;

/// No client can send this subject over a link.
pub const SUBJECT: &str = "$LEVEE.NAMES";
/// The most names in a request.
pub(super) const PAGE: usize = 256;
/// A stream without a leader must not make the whole request time out.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// The names, each with whether it is protected in the site that asks.
pub(super) type Request = BTreeMap<String, bool>;
/// A name that is missing has neither a stream nor a record.
pub(super) type Reports = BTreeMap<String, Report>;

/// What a site has under a name. Field names are sent between sites.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) exists: bool,
    pub(super) is_standby: bool,
    /// The stream's leader has not reported, so `holding` says nothing.
    pub(super) is_unknown: bool,
    pub(super) holding: Holding,
    /// The streams of other sites that it mirrors or sources.
    pub(super) reads: BTreeSet<String>,
    /// The group of a stream that was deleted while it accepted writes.
    pub(super) deleted_group: Option<u64>,
}

pub(super) async fn request(
    server: &Server,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    mut names: Request,
) -> Result<Reports, ApiError> {
    let mut reports = Reports::new();
    while !names.is_empty() {
        let page: Request = std::iter::from_fn(|| names.pop_first()).take(PAGE).collect();
        let body = serde_json::to_vec(&page).expect("names are plain JSON");
        let response = request_as_server(server.links(), site, account, SUBJECT, &body, REQUEST_TIMEOUT);
        let response = response.await?;
        let page: Result<Reports, ApiError> = serde_json::from_slice(&response)
            .map_err(|error| ApiError::remote_request_failed(site, error))?;
        reports.extend(page?);
    }
    Ok(reports)
}

/// Whether a site remembers a stream of this name and identity that it no longer has. One that has lost its disks does not.
pub async fn deletion(
    server: &Server,
    remote: RemoteAccount<'_>,
    name: &str,
    identity: &str,
) -> Result<Deletion, ApiError> {
    let mut reports = request(server, remote, Request::from([(name.to_owned(), false)])).await?;
    let Report { exists, holding, .. } = reports.remove(name).unwrap_or_default();
    let is_on_record = holding.former.is_some_and(|former| former.identity == identity);
    Ok(Deletion { is_deleted: is_on_record && !exists, is_replaced: is_on_record && exists })
}

/// Responds to a server of another site, which the link has authenticated and allowed the account.
pub async fn respond(replicator: &Replicator, account: &AccountName, request: &[u8]) -> Vec<u8> {
    serde_json::to_vec(&reports(replicator, account, request).await).expect("a response is plain JSON")
}

async fn reports(
    replicator: &Replicator,
    account: &AccountName,
    request: &[u8],
) -> Result<Reports, ApiError> {
    let names = serde_json::from_slice::<Request>(request).ok().filter(|names| names.len() <= PAGE);
    let names = names.ok_or_else(ApiError::bad_request)?;
    // A server that has just started may not know all streams yet.
    if !*replicator.host.nodes.meta().caught_up().borrow() {
        return Err(ApiError::not_available());
    }
    let reports: Vec<_> =
        names.iter().map(|(name, is_protected)| report(replicator, account, name, *is_protected)).collect();
    let reports = join_all(reports).await;
    Ok(names.into_keys().zip(reports).filter(|(_, report)| *report != Report::default()).collect())
}

async fn report(replicator: &Replicator, account: &AccountName, name: &str, is_protected: bool) -> Report {
    let (holder, mut report) = replicator.host.nodes.meta().read(|meta| {
        let find = |name: &str| StreamName::parse(name).ok().and_then(|name| meta.stream(account, &name));
        let stream = find(name);
        let holder = stream.or_else(|| find(&other_form(name)?)).map(|holder| &holder.config);
        let followed = stream.and_then(|stream| stream.config.standby_of());
        // The record may not show yet that the site has yielded.
        let has_yielded =
            holder.and_then(|config| config.standby_of()).is_some_and(|site| site != IMPORT_SITE);
        let record = record_of(meta, account, name).filter(|_| !has_yielded);
        let origins = stream.into_iter().flat_map(|stream| stream.config.origins());
        let writer = record.filter(|record| record.tenure.is_some()).map(|record| record.group);
        let report = Report {
            exists: stream.is_some(),
            is_standby: followed.is_some(),
            is_unknown: false,
            holding: Holding { former: record.cloned(), ..Holding::default() },
            reads: origins
                .filter(|origin| origin.site().is_some())
                .map(|origin| origin.name.clone())
                .collect(),
            deleted_group: writer.filter(|group| meta.stream_of_group(GroupId(*group)).is_none()),
        };
        (holder.filter(|config| config.standby_of().is_none()).map(|config| config.name.clone()), report)
    });
    if let Some(name) = holder.filter(|_| is_protected || report.holding.is_protected()) {
        let info = replicator.api.send::<Replication>(account, Endpoint::SiteInfo, name.as_str(), &());
        match tokio::time::timeout(STREAM_TIMEOUT, info).await {
            Ok(Ok(state)) => report.holding = Holding::new(&state, report.holding.former.as_ref()),
            Ok(Err(_)) | Err(_) => report.is_unknown = true,
        }
    }
    report
}

/// The record of a name, or else that of its [other form](other_form).
pub(super) fn record_of<'a>(
    meta: &'a MetaMachine,
    account: &AccountName,
    name: &str,
) -> Option<&'a ProtectedName> {
    meta.protected_name(account, name).or_else(|| meta.protected_name(account, &other_form(name)?))
}

/// To its clients, a stream has one name with and without partitions. So a single stream is compared with a first partition.
fn other_form(name: &str) -> Option<String> {
    match split_partition_name(name) {
        Some((stream, index)) => (index == 0).then(|| stream.to_owned()),
        None => Some(partition_name(name, 0)),
    }
}
