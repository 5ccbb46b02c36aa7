//! A server of release 0.5 ignores a resource that it cannot read, so newer resources need feature level 6 or later.

use std::time::Duration;

use levee_protocol::api::site::StatusRequest;
use levee_protocol::api::{ApiError, call};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::AccountName;
use levee_stream_handle::Message;

use crate::gateway::Gateway;
use crate::problem::Problem;

const SITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks this cluster.
pub(crate) fn require_here(gateway: &Gateway, feature: &str) -> Result<(), Problem> {
    Ok(gateway.jetstream.nodes.meta().read(|meta| meta.require_level(feature, FeatureLevel::V6))?)
}

/// Also checks the linked sites, which copy resources. One that does not respond passes, or its outage would stop changes here.
pub(super) async fn require_in_all_sites(
    gateway: &Gateway,
    account: &AccountName,
    feature: &str,
) -> Result<(), Problem> {
    require_level_in_all_sites(gateway, account, feature, FeatureLevel::V6).await
}

/// The same for any level.
pub(super) async fn require_level_in_all_sites(
    gateway: &Gateway,
    account: &AccountName,
    feature: &str,
    needed: FeatureLevel,
) -> Result<(), Problem> {
    gateway.jetstream.nodes.meta().read(|meta| meta.require_level(feature, needed))?;
    let (client, status) =
        (gateway.settings().access.own_client(account), call::site_status(&StatusRequest::default()));
    for site in gateway.jetstream.server.links().sites_of(account) {
        let subject = status.target.subject().replacen("$JS.", &format!("$JS.{site}."), 1);
        let request =
            Message { subject: subject.into(), payload: status.body.clone().into(), ..Message::default() };
        if let Ok(Ok(response)) = tokio::time::timeout(SITE_TIMEOUT, client.streams.request(request)).await
            && let Ok(found) = status.decode(&response.payload)
            && found.feature_level < Some(needed)
        {
            let level = found.feature_level.unwrap_or(FeatureLevel::V2);
            let feature = format!("in the linked site {site}, {feature}");
            return Err(ApiError::feature_level_too_low(feature, needed, level).into());
        }
    }
    Ok(())
}
