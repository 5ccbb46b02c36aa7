//! `$JS.API.LEVEE.SITE.*`. The requests and responses are documented in [`levee_protocol::api::site`].

mod accounts;
mod check;
mod clients;
pub(super) mod declarations;
mod gap;
mod inventory;
mod leases;
mod orphans;
mod partitions;
mod promote;
mod protect;
mod refresh;
mod rejoin;
mod resources;
mod status;
mod stream;
mod zero_loss;

use levee_broker_core::meta::MetaReply;
use levee_meta::advisory;
use levee_protocol::api::advisory::Action;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::{self, RequestBody, Strictness};
use levee_protocol::api::site::{
    DIVERGED_FROM_KEY, InfoRequest, Replication, STANDBY_KEY, check_replication,
};
use levee_protocol::api::{ApiError, StreamConfig, stream_check};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{RoleChange, StreamAssignment};
use levee_replica::stream::remote_info;

pub(super) use self::orphans::require_orphan;
pub(super) use self::partitions::check_new_standby;
pub(super) use self::status::buses_and_triggers;
use crate::api::context::{ApiResult, Context};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let endpoint = cx.request.endpoint;
    match endpoint {
        Endpoint::SiteStatus => status::status(cx).await,
        Endpoint::SiteProtect => Box::pin(protect::handle(cx)).await,
        Endpoint::SiteCheck => check::handle(cx).await,
        Endpoint::SiteAccounts => accounts::handle(cx),
        Endpoint::SiteAccount => accounts::request(cx).await,
        Endpoint::SiteResources => resources::resources(cx).await,
        Endpoint::SitePromote => promote::handle(cx).await,
        Endpoint::SiteRejoin => rejoin::handle(cx).await,
        Endpoint::SiteSync => Box::pin(zero_loss::turn_on(cx)).await,
        Endpoint::SiteRefresh => refresh::handle(cx).await,
        Endpoint::SiteInfo => stream::info(cx),
        Endpoint::SiteFence => stream::fence(cx).await,
        Endpoint::SiteReclaim => stream::reclaim(cx).await,
        Endpoint::SiteLeader => stream::leader(cx),
        Endpoint::SiteImport => stream::import(cx).await,
        Endpoint::SiteGap => gap::handle(cx).await,
        Endpoint::SiteDeletion => Box::pin(orphans::confirm_deletion(cx)).await,
        Endpoint::SiteInventory => inventory::handle(cx).await,
        Endpoint::SiteTerms => stream::terms(cx),
        Endpoint::SiteWitnesses => stream::witnesses(cx),
        Endpoint::SiteLease => leases::handle(cx),
        Endpoint::SitePolicy => Box::pin(protect::set_policy(cx, cx.decode()?)).await,
        Endpoint::SiteNotice => Box::pin(protect::notice(cx, cx.decode()?)).await,
        Endpoint::SiteLaterAccounts => Box::pin(protect::set_for_later_accounts(cx, cx.decode()?)).await,
        Endpoint::SiteNameRecord => refresh::name_record(cx).await,
        Endpoint::SiteOriginLoss => refresh::origin_loss(cx, cx.decode()?).await,
        Endpoint::ClientsStatus => clients::status(cx, cx.decode()?).await,
        Endpoint::ClientsMove => clients::move_clients(cx, cx.decode()?).await,
        _ => cx.jetstream.frontend_endpoints.handle(cx).await,
    }
}

/// Checks the replication keys in the configuration of a create, update or restore.
pub(super) fn check_config(cx: &Context<'_>, config: &mut StreamConfig) -> Result<(), ApiError> {
    let current = assignment(cx).ok().map(|assignment| assignment.config);
    if config.mirror.is_none() && current.as_ref().is_some_and(|current| current.standby_of().is_some()) {
        // An update that only removes `mirror` ends an import. That of another standby is refused with its own reason.
        config.metadata.remove(STANDBY_KEY);
    }
    if let Some(current) = current.as_ref().filter(|current| current.standby_of().is_some()) {
        // Only the standby's leader changes this, and it ends with the role.
        config.set_origin_loss(current.origin_loss().filter(|_| config.standby_of().is_some()));
    }
    check_replication(config, cx.jetstream.nodes.domain())?;
    // A misspelled site would stop all publishing.
    let is_new = |site: &&str| current.as_ref().is_none_or(|current| current.sync_site() != Some(site));
    config.sync_site().filter(is_new).map_or(Ok(()), |site| require_link(cx, site))
}

/// Fails unless this site has a link to `site`.
pub fn require_link(cx: &Context<'_>, site: &str) -> Result<(), ApiError> {
    if cx.jetstream.server.links().is_remote(site) {
        return Ok(());
    }
    Err(ApiError::replication_refused(format_args!(
        "site {site:?} is not among the remotes of this site's links"
    )))
}

/// Lenient, because the other site may run a later release.
fn body<T: RequestBody>(cx: &Context<'_>) -> Result<T, ApiError> {
    envelope::parse_request(cx.body, Strictness::Lenient)
}

/// What meta has for the stream that the request names.
fn assignment(cx: &Context<'_>) -> Result<StreamAssignment, ApiError> {
    let name = cx.stream()?;
    let found = cx.jetstream.nodes.meta().read(|meta| meta.stream(cx.account, &name).cloned());
    found.filter(|assignment| !assignment.restoring).ok_or_else(ApiError::stream_not_found)
}

/// The state of that stream, from its leader.
async fn replication(cx: &Context<'_>, request: InfoRequest) -> Result<Replication, ApiError> {
    cx.jetstream.local_api.send(cx.account, Endpoint::SiteInfo, cx.request.stream, &request).await
}

/// Gives the stream a configuration that is derived from another site's, and returns when it is in force.
async fn change_role(
    cx: &Context<'_>,
    current: &StreamAssignment,
    mut config: StreamConfig,
    change: RoleChange,
) -> Result<(), ApiError> {
    validate(cx, &mut config)?;
    if config == current.config && change == (RoleChange::InPlace { keeps_seed: true }) {
        return Ok(());
    }
    let limits = super::tiers::meta_limits(cx, &config)?;
    let command = MetaCommand::ChangeRole {
        now: cx.jetstream.server.clock().now(),
        account: cx.account.clone(),
        config: Box::new(config),
        revision: current.revision,
        limits,
        change,
    };
    let assignment = match cx.jetstream.nodes.meta().propose(&command).await {
        Ok(MetaReply::Updated { assignment, .. } | MetaReply::Created(assignment)) => assignment,
        Ok(MetaReply::Rejected(error)) => return Err(error),
        Ok(_) => return Err(ApiError::not_available()),
        Err(error) => return Err(cx.failed(&error)),
    };
    advisory::stream_action(&cx.jetstream.server, cx.account, cx.request.stream, Action::Modify);
    remote_info::decided(&cx.jetstream.host, &assignment).await.map(drop)
}

/// The checks of a change of role that come before meta's.
fn validate(cx: &Context<'_>, config: &mut StreamConfig) -> Result<(), ApiError> {
    let is_set_aside = config.subjects.is_empty() && config.metadata.contains_key(DIVERGED_FROM_KEY);
    // This site's bound on the duplicate window must not keep a standby from taking over.
    stream_check::validate_restored(config, &stream_check::ServerLimits::default())?;
    if is_set_aside {
        // Validation gives a stream its name as a subject, but nothing may be added to this one.
        config.subjects.clear();
    }
    cx.jetstream.nodes.meta().read(|meta| meta.check_wildcards(cx.account, config))?;
    super::fsync::drop_if_forbidden(cx, config);
    config.store_metadata();
    Ok(())
}
