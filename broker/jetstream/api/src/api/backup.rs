//! `$JS.API.LEVEE.BACKUP.*`. The requests and responses are documented in [`levee_protocol::api::backup`].

use std::collections::BTreeSet;

use futures::future::{join_all, try_join_all};
use levee_broker_core::meta::MetaReply;
use levee_broker_core::meta::backups::may_back_up;
use levee_copies::backup::{cuts, standby};
use levee_copies::replication::records;
use levee_meta::{advisory, resources, unavailable};
use levee_protocol::api::ApiError;
use levee_protocol::api::advisory::{Action, ClientInfo};
use levee_protocol::api::audit::Change;
use levee_protocol::api::backup::{
    Accounts, Contents, MERGED_MAX, Merged, Put, PutRequest, RANGES_MAX, READER_BYTES_MAX, ReadRequest,
    ReplaceRequest, Report, Resources, ResourcesRequest, VerificationReport,
};
use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_protocol::api::response::Done;
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{ResourceChange, StreamAssignment};
use levee_protocol::ids::AccountName;
use levee_protocol::record::Block;
use levee_protocol::topic::PARTITIONS_MAX;
use levee_replica::stream::ingest::merging;
use levee_replica::stream::remote_info;
use prost::Message as _;
use serde::de::DeserializeOwned;

use crate::api::context::{ApiResult, Context};
use crate::api::{audit, internal, partitioned};
use crate::health;

/// A page of resources is closed at this size.
const PAGE_BYTES: usize = 1 << 20;
/// What a backup and a restore request in an account.
const IN_ACCOUNTS: [Endpoint; 13] = [
    Endpoint::AccountInfo,
    Endpoint::BackupContents,
    Endpoint::BackupRead,
    Endpoint::BackupReplace,
    Endpoint::BackupMerge,
    Endpoint::StreamInfo,
    Endpoint::StreamList,
    Endpoint::ConsumerList,
    Endpoint::StreamCreate,
    Endpoint::StreamDelete,
    Endpoint::SiteInfo,
    Endpoint::SiteImport,
    Endpoint::SitePromote,
];

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    match cx.request.endpoint {
        Endpoint::BackupContents => contents(cx).await,
        Endpoint::BackupRead => read(cx).await,
        Endpoint::BackupReplace => replace(cx).await,
        Endpoint::BackupMerge => merge(cx).await,
        Endpoint::BackupAccounts => accounts(cx).await,
        Endpoint::BackupAccount => in_account(cx).await,
        Endpoint::BackupResources => export(cx).await,
        Endpoint::BackupPut => put(cx).await,
        Endpoint::BackupReport => report(cx).await,
        _ => Err(ApiError::bad_request()),
    }
}

/// Whether the request or its response has messages or secrets, which no advisory may repeat.
pub(super) fn carries_data(request: &Request<'_>) -> bool {
    let endpoint = enclosed(request).map_or(request.endpoint, |(_, endpoint)| endpoint);
    matches!(
        endpoint,
        Endpoint::SiteImport
            | Endpoint::BackupRead
            | Endpoint::BackupMerge
            | Endpoint::BackupResources
            | Endpoint::BackupPut
    )
}

/// Refuses to read a stream that a restore has filled only in part. It allows no direct gets.
pub(super) fn check_whole(cx: &Context<'_>) -> Result<(), ApiError> {
    use Endpoint::{
        BackupRead, ConsumerCreate, ConsumerDurableCreate, ConsumerInfo, MessageGet, StreamSnapshot,
    };
    let endpoint = cx.request.endpoint;
    let is_of_application =
        matches!(endpoint, MessageGet | ConsumerCreate | ConsumerDurableCreate | ConsumerInfo);
    if !is_of_application && !matches!(endpoint, StreamSnapshot | BackupRead) {
        return Ok(());
    }
    let Ok(led) = cx.local_leader() else { return Ok(()) };
    let assignment = led.replica.assignment();
    let config = &assignment.config;
    // Libraries take any other error for the end of their consumer, so these requests are retried until the promotion.
    if is_of_application
        && config.standby_of() == Some(IMPORT_SITE)
        && config.staged_for().is_none()
        && led.replica.read(|machine, _| machine.site().ends_restore())
    {
        return Err(ApiError::not_available());
    }
    match config.restoring_from() {
        Some(backup) if endpoint != ConsumerInfo => Err(ApiError::stream_being_restored(backup)),
        Some(_) | None => Ok(()),
    }
}

/// Refuses to end the role of standbys while a restore fills one of them. It would pass for whole.
pub(super) fn check_none_restoring<'a>(
    streams: impl IntoIterator<Item = &'a StreamAssignment>,
) -> Result<(), ApiError> {
    let backup = streams.into_iter().find_map(|stream| stream.config.restoring_from());
    backup.map_or(Ok(()), |backup| Err(ApiError::stream_being_restored(backup)))
}

async fn contents(cx: &Context<'_>) -> ApiResult {
    let cluster = settled_cluster(cx).await?;
    let accounts = cx.jetstream.server.accounts();
    let contents = cx.jetstream.nodes.meta().read(|meta| {
        let streams = meta.streams(cx.account).filter(|stream| stream.config.staged_for().is_none());
        Contents {
            account: cx.account.to_string(),
            name_tag: accounts.name_tag(cx.account).to_owned(),
            is_operator: *cx.account == accounts.operator(),
            cluster,
            domain: cx.jetstream.nodes.domain().to_owned(),
            streams: streams.map(|stream| stream.config.name.clone()).collect(),
            resources: meta.resources_to_back_up(cx.account).count(),
            can_leave_gap: true,
        }
    });
    Ok(cx.request.endpoint.success(&contents))
}

/// Succeeds again if it is repeated.
async fn replace(cx: &Context<'_>) -> ApiResult {
    let (server, meta, name) = (&cx.jetstream.server, cx.jetstream.nodes.meta(), cx.stream()?);
    let ReplaceRequest { staged } = body(cx)?;
    if staged.len() > PARTITIONS_MAX as usize {
        return Err(ApiError::bad_request());
    }
    Box::pin(partitioned::keep_topic_id(cx)).await?;
    Box::pin(records::update(&cx.jetstream.replicator, cx.account, cx.request.stream)).await;
    let mut old = meta.read(|meta| meta.streams_named(cx.account, name.as_str()));
    old.retain(|old| !staged.contains(&old.group));
    let command = MetaCommand::ReplaceStream { account: cx.account.clone(), name, staged };
    let new = match meta.propose(&command).await {
        Ok(MetaReply::Partitions(new)) => new,
        Ok(MetaReply::Rejected(error)) => return Err(error),
        Ok(_) => return Err(ApiError::not_available()),
        Err(error) => return Err(cx.failed(&error)),
    };
    tracing::info!("a restore has replaced stream '{}' of account {}", cx.request.stream, cx.account);
    advisory::stream_action(server, cx.account, cx.request.stream, Action::Delete);
    advisory::stream_action(server, cx.account, cx.request.stream, Action::Create);
    let deletions: Vec<_> = old.iter().map(|old| remote_info::await_deleted(server, old.group)).collect();
    join_all(deletions).await;
    let renames: Vec<_> = new.iter().map(|new| remote_info::decided(&cx.jetstream.host, new)).collect();
    try_join_all(renames).await?;
    Ok(cx.request.endpoint.success(&Done::OK))
}

async fn merge(cx: &Context<'_>) -> ApiResult {
    let block = Block::parse(cx.body.to_vec().into()).ok();
    let block = block
        .filter(|block| (1..=MERGED_MAX).contains(&(block.count() as usize)))
        .ok_or_else(ApiError::bad_request)?;
    let led = cx.local_leader()?;
    // First, because a request that fails may have added its messages.
    audit::merges::record(cx);
    let messages = merging::store(&cx.jetstream.host, &led, &block).await?;
    Ok(cx.request.endpoint.success(&Merged { messages }))
}

async fn accounts(cx: &Context<'_>) -> ApiResult {
    let cluster = settled_cluster(cx).await?;
    let accounts = cx.jetstream.nodes.meta().read(|meta| {
        let with_resources = meta.resources().filter(|one| may_back_up(&one.path)).map(|one| &one.account);
        let all: BTreeSet<_> =
            meta.all_streams().map(|stream| &stream.account).chain(with_resources).collect();
        all.into_iter().map(ToString::to_string).collect()
    });
    let domain = cx.jetstream.nodes.domain().to_owned();
    Ok(cx.request.endpoint.success(&Accounts { cluster, domain, accounts }))
}

/// The cluster's uid, once the meta state here has all that was committed. A deposed leader would omit new streams.
async fn settled_cluster(cx: &Context<'_>) -> Result<String, ApiError> {
    let meta = cx.jetstream.nodes.meta().group().ok_or_else(ApiError::not_available)?;
    meta.read_barrier()
        .await
        .map_err(|error| unavailable::because("confirming the meta leader for a backup", error))?;
    cx.jetstream.nodes.cluster_uid().ok_or_else(ApiError::not_available)
}

async fn read(cx: &Context<'_>) -> ApiResult {
    let is_bounded = |request: &ReadRequest| {
        request.reader.len() <= READER_BYTES_MAX
            && request.base.as_ref().is_none_or(|base| base.ranges.len() <= RANGES_MAX)
    };
    let request = ReadRequest::decode(cx.body).ok().filter(is_bounded).ok_or_else(ApiError::bad_request)?;
    let (led, transfers) = (cx.local_leader()?, &cx.jetstream.backups.transfers);
    if request.page == 0 {
        Box::pin(standby::catch_up(&cx.jetstream.server, transfers, &led, request.cut)).await?;
        tracing::debug!("a backup reads stream '{}' of account {}", cx.request.stream, cx.account);
    }
    cuts::read(transfers, led.replica, request).await
}

async fn in_account(cx: &Context<'_>) -> ApiResult {
    let account = named_account(cx)?;
    let request = enclosed(&cx.request).filter(|(_, endpoint)| IN_ACCOUNTS.contains(endpoint));
    // In its own account, a user would get around the permissions for the enclosed subject.
    let (subject, _) = request.filter(|_| account != *cx.account).ok_or_else(ApiError::bad_request)?;
    let client = ClientInfo { acc: account.to_string(), ..cx.client.clone() };
    internal::exchange(cx.jetstream, &account, &client, &subject, cx.body).await
}

/// The subject and endpoint of the request that the system account makes in another one.
fn enclosed(request: &Request<'_>) -> Option<(String, Endpoint)> {
    let subject =
        (request.endpoint == Endpoint::BackupAccount).then(|| [SUBJECT_START, request.rest].concat())?;
    let endpoint = Endpoint::parse(&subject, None)?.endpoint;
    Some((subject, endpoint))
}

async fn export(cx: &Context<'_>) -> ApiResult {
    let (account, ResourcesRequest { offset }) = (named_account(cx)?, body(cx)?);
    settled_cluster(cx).await?;
    let (mut page, mut bytes) = (Resources::default(), 0);
    cx.jetstream.nodes.meta().read(|meta| {
        for resource in meta.resources_to_back_up(&account) {
            if page.total >= offset && bytes < PAGE_BYTES {
                bytes += resource.body.len();
                page.resources.push(meta.backed_up(resource));
            }
            (page.total, page.revision) = (page.total + 1, page.revision.max(resource.revision));
        }
    });
    let (count, user) = (page.resources.len(), &cx.client.user);
    tracing::info!("user {user:?} has read {count} gateway resources of account {account} for a backup");
    Ok(cx.request.endpoint.success(&page))
}

async fn put(cx: &Context<'_>) -> ApiResult {
    let (account, PutRequest { resource, overwrite }) = (named_account(cx)?, body(cx)?);
    if !may_back_up(&resource.path) || !resource.body.starts_with('{') {
        return Err(ApiError::bad_request());
    }
    let current = cx.jetstream.nodes.meta().read(|meta| {
        let current = meta.resource(&account, &resource.path)?;
        Some((current.revision, meta.backed_up(current).body == resource.body))
    });
    let is_conflict = current.is_some_and(|(_, is_equal)| !is_equal && !overwrite);
    if current.is_none_or(|(_, is_equal)| !is_equal && overwrite) {
        let restored = Change { name: resource.path.join("/"), ..Change::new("gateway.restore", "") };
        let revision = current.map_or(0, |(revision, _)| revision);
        let change = ResourceChange {
            account: account.clone(),
            path: resource.path,
            revision,
            body: Some(resource.body),
        };
        resources::change(&cx.jetstream.nodes, change).await?;
        audit::record(cx, &account, restored);
    }
    Ok(cx.request.endpoint.success(&Put { is_conflict }))
}

async fn report(cx: &Context<'_>) -> ApiResult {
    let (Report { is_complete }, now) = (body(cx)?, cx.jetstream.server.clock().now());
    let VerificationReport { verified } = body(cx)?;
    let change = cx.jetstream.nodes.meta().read(|meta| {
        if let Some(verification) = &verified {
            return Some(meta.record_verification(verification));
        }
        (is_complete || meta.last_backup().is_none()).then(|| meta.record_backup(now))
    });
    if let Some(change) = change {
        resources::change(&cx.jetstream.nodes, change).await?;
    }
    Ok(cx.request.endpoint.success(&Done::OK))
}

/// A backup lists the accounts by their streams, so it learns here why it must leave one out.
fn named_account(cx: &Context<'_>) -> Result<AccountName, ApiError> {
    let account = AccountName::parse(cx.request.account).ok();
    account.filter(|account| cx.jetstream.server.accounts().may_have_streams(account)).ok_or_else(|| {
        let mut missing = health::missing_accounts(cx.jetstream).into_iter();
        let mut error = ApiError::not_enabled_for_account();
        if let Some(problem) = missing.find(|one| one.affected.account.as_deref() == Some(cx.request.account))
        {
            error.description = problem.text();
        }
        error
    })
}

/// The parser's message could quote a secret.
fn body<T: DeserializeOwned>(cx: &Context<'_>) -> Result<T, ApiError> {
    serde_json::from_slice(cx.body).map_err(|_| ApiError::bad_request())
}
