//! The feature levels of linked sites. A link's handshake carries none, so they are read from each site's status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_protocol::api::site::{SiteStatus, StatusRequest};
use levee_protocol::api::{ApiError, call};
use levee_protocol::feature_level::{FeatureLevel, UPGRADE_STEP};
use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::remote_request::{RemoteAccount, call_at};
use crate::server::Server;

/// A feed waits this long for the level of a site that has no meta leader.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failed request, or a level below the floor, stands for all feeds of a site.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The level that each site reported, if it responded, and when it was asked.
#[derive(Default)]
pub(crate) struct SiteLevels(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Option<Asked>>>>>);

type Asked = (Option<FeatureLevel>, Instant);

/// Refuses to replicate with a site below [`FeatureLevel::FLOOR`]. A site that does not tell its level passes, because its
/// streams can work without their meta leader.
pub async fn require_floor(server: &Server, site: &str, account: &AccountName) -> Result<(), ApiError> {
    let asked = Arc::clone(server.site_levels.0.lock().entry(site.to_owned()).or_default());
    let mut asked = asked.lock().await;
    let stands = |(level, at): &Asked| *level >= Some(FeatureLevel::FLOOR) || at.elapsed() < RECHECK_INTERVAL;
    if !asked.as_ref().is_some_and(stands) {
        let status = tokio::time::timeout(LEVEL_TIMEOUT, status(server, site, account)).await.ok().flatten();
        let level = status.map(|status| status.feature_level.unwrap_or_default());
        let before = asked.replace((level, clock::monotonic())).and_then(|(level, _)| level);
        if level != before
            && let Err(refusal) = check(site, level)
        {
            tracing::error!("{}", refusal.description);
        }
    }
    check(site, asked.and_then(|(level, _)| level))
}

fn check(site: &str, level: Option<FeatureLevel>) -> Result<(), ApiError> {
    let floor = FeatureLevel::FLOOR;
    if level.is_some_and(|level| level < floor) {
        let reason = format_args!("site {site} is below feature level {floor}; {UPGRADE_STEP}");
        return Err(ApiError::replication_refused(reason));
    }
    Ok(())
}

/// The status, without streams, of each site that shares an account with this one. `None` if it does not respond.
pub async fn statuses(server: &Server) -> Vec<(String, Option<SiteStatus>)> {
    let mut shared: BTreeMap<String, Vec<AccountName>> = BTreeMap::new();
    for (account, _) in server.accounts().with_streams() {
        for site in server.links().sites_of(&account) {
            shared.entry(site).or_default().push(account.clone());
        }
    }
    let ask = |(site, accounts): (String, Vec<AccountName>)| async move {
        // The other site may not have all of them.
        for account in &accounts {
            if let Some(status) = status(server, &site, account).await {
                return (site, Some(status));
            }
        }
        (site, None)
    };
    join_all(shared.into_iter().map(ask)).await
}

async fn status(server: &Server, site: &str, account: &AccountName) -> Option<SiteStatus> {
    call_at(server, RemoteAccount { site, account }, call::site_status(&StatusRequest::without_streams()))
        .await
        .ok()
}
