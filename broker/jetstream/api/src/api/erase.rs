//! `$JS.API.LEVEE.ERASE.*`. The requests and responses are documented in [`levee_protocol::api::erasure`].

mod plan;

use levee_meta::remote_request::{self, RemoteAccount};
use levee_meta::unavailable::{self, outcome_unknown};
use levee_protocol::api::erasure::{Selection, StatusRequest};
use levee_protocol::api::{ApiError, call};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_upkeep::erasure;
use serde::de::DeserializeOwned;

pub(super) use self::plan::plan;
use crate::api::context::{ApiResult, Context, non_retryable};

pub(super) async fn start(cx: &Context<'_>) -> ApiResult {
    let (account, selection): (_, Selection) = (account(cx)?, body(cx)?);
    selection.check()?;
    let stream = single(cx, &account)?;
    let started = erasure::start(&cx.jetstream.server, stream.group, &selection).await;
    // A retry here would leave the first attempt out of the audit.
    let started = started.map_err(|error| {
        if error == outcome_unknown() { non_retryable("it may have been done") } else { error }
    })?;
    Ok(cx.request.endpoint.success(&started))
}

pub(super) async fn status(cx: &Context<'_>) -> ApiResult {
    let (account, StatusRequest { id, site }) = (account(cx)?, body(cx)?);
    let status = if site.is_empty() {
        erasure::status(&cx.jetstream.server, &single(cx, &account)?, id).await
    } else {
        let there = StatusRequest { id, site: String::new() };
        let call = call::erase_status(account.as_str(), cx.stream()?.as_str(), &there);
        remote_request::call_at(&cx.jetstream.server, RemoteAccount { site: &site, account: &account }, call)
            .await?
    };
    Ok(cx.request.endpoint.success(&status))
}

/// The list that backups and restores read. A deposed leader would omit the latest erasures.
pub(super) async fn list(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    replica
        .group()
        .read_barrier()
        .await
        .map_err(|error| unavailable::because("confirming the leader for its erasures", error))?;
    Ok(cx.request.endpoint.success(&replica.read(|machine, _| machine.erasures())))
}

fn account(cx: &Context<'_>) -> Result<AccountName, ApiError> {
    AccountName::parse(cx.request.account).map_err(|_| ApiError::stream_not_found())
}

fn body<T: DeserializeOwned>(cx: &Context<'_>) -> Result<T, ApiError> {
    serde_json::from_slice(cx.body).map_err(ApiError::invalid_json)
}

/// A stream, or the partitions of one. There is at least one.
fn streams(cx: &Context<'_>, account: &AccountName, name: &str) -> Result<Vec<StreamAssignment>, ApiError> {
    cx.jetstream.nodes.meta().read(|meta| {
        let mut streams = meta.streams_named(account, name);
        streams.retain(|stream| !stream.restoring);
        if streams.is_empty() { Err(ApiError::stream_not_found()) } else { Ok(streams) }
    })
}

/// The stream or partition in the request.
fn single(cx: &Context<'_>, account: &AccountName) -> Result<StreamAssignment, ApiError> {
    let name = cx.request.stream;
    let named = streams(cx, account, name)?.into_iter().find(|stream| stream.config.name == name);
    named.ok_or_else(|| ApiError::stream_is_partitioned(name))
}
