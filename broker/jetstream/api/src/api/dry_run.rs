//! Whether creates and updates would be accepted, for the dry runs of `levee apply` and `levee option`.
//!
//! A stream passes the checks of a real request, which see the present state. Its command is then applied to a copy of the
//! account's part of meta, which also has the earlier ones.

use std::time::Duration;

use levee_broker_core::meta::{MetaMachine, MetaReply};
use levee_protocol::api::dry_run::{Declaration, DryRun, DryRunOutcome};
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_protocol::api::{Adjust, ApiError, ConsumerConfig};
use levee_runtime::blocking::run_blocking;
use levee_runtime::clock;

use crate::api::context::{ApiResult, Context, non_retryable};
use crate::api::{consumer_tiers, site, stream_create, stream_update};

/// Bounds the work for one request, besides `max_payload`. Clients wait ten seconds.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Bounds the copy, since one declaration can have a thousand partitions.
const NEW_STREAMS_MAX: u64 = 4096;

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let DryRun { declare: declarations } = cx.decode()?;
    let mut copy = cx.jetstream.nodes.meta().read(|meta| meta.copy_with_nodes(cx.account));
    let (begun, first_group) = (clock::monotonic(), copy.next_group());
    let mut outcome = DryRunOutcome { accepted: Some(declarations.len()), refusal: None };
    for (index, declaration) in declarations.iter().enumerate() {
        if begun.elapsed() > TIMEOUT || copy.next_group().0 - first_group.0 > NEW_STREAMS_MAX {
            return Err(non_retryable("these are too many changes for one dry run"));
        }
        let tried = if declaration.is_consumer {
            try_consumer(cx, &copy, declaration)
        } else {
            try_stream(cx, &mut copy, declaration).await
        };
        match tried {
            Ok(()) => tokio::task::yield_now().await,
            Err(error) if error.err_code == ApiError::not_available().err_code => return Err(error),
            Err(error) => {
                outcome = DryRunOutcome { accepted: Some(index), refusal: Some(error.to_string()) };
                break;
            }
        }
    }
    Ok(cx.request.endpoint.success(&outcome))
}

async fn try_stream(
    cx: &Context<'_>,
    copy: &mut MetaMachine,
    declaration: &Declaration,
) -> Result<(), ApiError> {
    let (stream, body) = (declaration.stream.as_str(), declaration.config.to_string());
    let exists = cx.jetstream.nodes.meta().read(|meta| meta.whole_config(cx.account, stream).is_some());
    // The checks of an update need the real stream.
    if !exists && copy.whole_config(cx.account, stream).is_some() {
        return Ok(());
    }
    let endpoint = if exists { Endpoint::StreamUpdate } else { Endpoint::StreamCreate };
    let cx = &Context { request: Request { endpoint, stream, ..cx.request }, body: body.as_bytes(), ..*cx };
    let (config, count, _) = stream_create::requested_config(cx).await?;
    let (command, shortage) = if exists {
        stream_update::check_standby(cx, &config)?;
        let whole = stream_update::check(cx, &config).await?;
        if stream_update::reserves_more(cx, &whole) {
            drop(stream_create::check_reservation(cx, &whole).await?);
        }
        stream_update::command(cx, config, count)?
    } else {
        Box::pin(site::check_new_standby(cx, &config)).await?;
        stream_create::command(cx, config, count, false)?
    };
    match run_blocking(|| copy.apply(0, &command)) {
        MetaReply::Rejected(error) => Err(shortage.explain(error)),
        _ => Ok(()),
    }
}

/// Checks the server's limits. The client compares the consumer with those that exist.
fn try_consumer(cx: &Context<'_>, copy: &MetaMachine, declaration: &Declaration) -> Result<(), ApiError> {
    let mut config: ConsumerConfig =
        serde_json::from_value(declaration.config.clone()).map_err(ApiError::invalid_json)?;
    // This server may not have heard of a new stream yet.
    let stream = copy.whole_config(cx.account, &declaration.stream).ok_or_else(ApiError::not_available)?;
    stream_create::check_replicas(cx, config.num_replicas)?;
    stream_create::check_wildcards(config.filter_subjects.iter())?;
    let tier = consumer_tiers::tier_of(&cx.jetstream.server.accounts(), cx.account, &config, stream);
    config.apply_defaults_and_validate(stream, &cx.limits(tier), Adjust::Silently)
}
