//! Protect rules and other sites' notices, from the meta leader, and the rule for later accounts.

use std::time::Duration;

use levee_broker_core::meta::protection;
use levee_copies::replication::policies;
use levee_meta::resources;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::ProtectRule;
use levee_protocol::api::site::protection::{Exclusions, LaterAccountsRequest, Notice, Policy};
use levee_protocol::api::site::records::{SiteRecord, Stopped};
use levee_protocol::api::stream_check::REPLICAS_MAX;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::AccountName;

use crate::api::context::{ApiResult, Context};
use crate::api::site::{body, require_link};
use crate::api::stream_create;

/// A site that does not respond gets its notice later.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let rule: ProtectRule = body(cx)?;
    let kept = || cx.jetstream.nodes.meta().read(|meta| protection::exclusions(meta, cx.account, &rule.from));
    let exclude = if rule.remove { Exclusions::default() } else { kept()? };
    set_policy(cx, Policy { rule, exclude }).await
}

pub(super) async fn notice(cx: &Context<'_>, notice: Notice) -> ApiResult {
    require_link(cx, &notice.site)?;
    notice.exclude.check()?;
    record(cx, cx.account, &notice.site, Some(&notice)).await?;
    Ok(cx.request.endpoint.success(&notice))
}

pub(super) async fn set_policy(cx: &Context<'_>, policy: Policy) -> ApiResult {
    let meta = cx.jetstream.nodes.meta();
    check(cx, &policy)?;
    let Policy { rule, exclude } = policy;
    let site = rule.from.as_str();
    let had_rule = meta.read(|meta| protection::has_rule(meta, cx.account, site));
    let is_unreadable = meta.read(|meta| meta.site_record::<Stopped>(cx.account, site).is_err());
    // The exclusions enclose the rule's life, so that no excluded stream is copied in between.
    if !rule.remove {
        record(cx, cx.account, site, (!exclude.0.is_empty()).then_some(&exclude)).await?;
    } else if had_rule || is_unreadable || require_link(cx, site).is_ok() {
        record(cx, cx.account, site, Some(&Stopped::MARK)).await?;
    }
    let command = MetaCommand::SetProtectRule { account: cx.account.clone(), rule: rule.clone() };
    meta.propose(&command).await.map_err(|error| cx.failed(&error))?;
    if rule.remove {
        record(cx, cx.account, site, None::<&Exclusions>).await?;
        // The other site may be lost for good. If it still protects this one, it says so again.
        record(cx, cx.account, site, None::<&Notice>).await?;
    }
    let _ =
        tokio::time::timeout(NOTICE_TIMEOUT, policies::notify(&cx.jetstream.server, cx.account, site)).await;
    Ok(cx.request.endpoint.success(&rule))
}

/// From any server.
pub(super) async fn set_for_later_accounts(cx: &Context<'_>, request: LaterAccountsRequest) -> ApiResult {
    let policy = request.later_accounts;
    check(cx, &policy)?;
    let kept = (!policy.rule.remove).then_some(&policy);
    resources::catch_up(&cx.jetstream.nodes).await?;
    record(cx, &AccountName::system(), &policy.rule.from, kept).await?;
    Ok(cx.request.endpoint.success(&policy))
}

fn check(cx: &Context<'_>, Policy { rule, exclude }: &Policy) -> Result<(), ApiError> {
    exclude.check()?;
    if rule.remove {
        return Ok(());
    }
    require_link(cx, &rule.from)?;
    if !(0..=REPLICAS_MAX).contains(&rule.replicas) {
        return Err(ApiError::stream_invalid_config(format_args!("replicas must be 0 to {REPLICAS_MAX}")));
    }
    stream_create::check_replicas(cx, rule.replicas)
}

/// Writes or deletes a record, unless it is as wanted.
async fn record<T: SiteRecord + Sync>(
    cx: &Context<'_>,
    account: &AccountName,
    site: &str,
    wanted: Option<&T>,
) -> Result<(), ApiError> {
    let change = cx.jetstream.nodes.meta().read(|meta| meta.set_site_record(account, site, wanted))?;
    let Some(change) = change else { return Ok(()) };
    match resources::change_site_record(&cx.jetstream.nodes, &change).await {
        // The request is retried.
        Err(error) if error == ApiError::resource_changed() => Err(ApiError::not_available()),
        changed => changed,
    }
}
