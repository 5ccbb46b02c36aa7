//! What the site commands have the origin's site confirm.

use levee_copies::replication::{describe, names};
use levee_meta::remote_request::RemoteAccount;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::site::protection::Deletion;
use levee_protocol::api::{ApiError, code};

use crate::api::context::{ApiResult, Context};
use crate::api::site::rejoin::origin;
use crate::api::site::{assignment, replication};

/// Responds whether the site that a standby follows has a record of deleting its origin.
pub(super) async fn confirm_deletion(cx: &Context<'_>) -> ApiResult {
    let led = cx.local_leader()?;
    let config = assignment(cx)?.config;
    let lineage = describe(&cx.jetstream.server, &led, &InfoRequest::default()).lineage;
    let deletion = match (config.standby_of(), &config.mirror, &lineage) {
        (Some(site), Some(source), Some(lineage)) => {
            names::deletion(
                &cx.jetstream.server,
                RemoteAccount { site, account: cx.account },
                &source.name,
                &lineage.identity,
            )
            .await?
        }
        _ => Deletion::default(),
    };
    Ok(cx.request.endpoint.success(&deletion))
}

/// Fails unless the stream is a standby, and `site` confirms now that its origin is gone.
pub(in crate::api) async fn require_orphan(cx: &Context<'_>, site: &str) -> Result<(), ApiError> {
    let standby = assignment(cx)?;
    let Some(source) = standby.config.mirror.as_ref().filter(|_| standby.config.standby_of() == Some(site))
    else {
        return Err(ApiError::replication_refused(format_args!("it is not a standby of site {site}")));
    };
    let is_gone = match origin(cx, site, &source.name).await {
        Err(error) if error.err_code == code::STREAM_NOT_FOUND => true,
        // Each partition has a standby of its own.
        Err(error) if error.err_code == code::STREAM_IS_PARTITIONED => true,
        Err(error) => return Err(error),
        Ok(theirs) => {
            let own = replication(cx, InfoRequest::default()).await?;
            own.lineage.zip(theirs.lineage).is_some_and(|(own, theirs)| own.identity != theirs.identity)
        }
    };
    if !is_gone {
        return Err(ApiError::replication_refused(format_args!("site {site} has its origin")));
    }
    // It may have been promoted meanwhile. The request is retried.
    let current = assignment(cx)?;
    if (current.group, current.revision) == (standby.group, standby.revision) {
        Ok(())
    } else {
        Err(ApiError::not_available())
    }
}
