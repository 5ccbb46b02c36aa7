//! Creates standbys for the new streams of the sites that `levee site protect --all` has named.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::api::site::{InfoRequest, ProtectRule, Replication, Role, may_protect, standby_config};
use levee_protocol::api::{ApiError, Endpoint};
use levee_protocol::ids::{AccountName, StreamName};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use crate::jetstream::replication::request_at;
use crate::jetstream::{JetStream, api};
use crate::runtime::clock;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A stream that got no standby is considered again after this long.
const SKIP_TIME: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct Names {
    total: usize,
    streams: Option<Vec<String>>,
}

/// Runs for as long as the server does, and acts while it leads the meta group.
pub(super) async fn run(jetstream: Weak<JetStream>) {
    let mut skipped: BTreeMap<(AccountName, String, String), Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(jetstream) = jetstream.upgrade() else { return };
        skipped.retain(|_, since| since.elapsed() < SKIP_TIME);
        if !jetstream.meta().group().is_some_and(|meta| meta.leadership().borrow().leading) {
            continue;
        }
        let rules: Vec<_> = jetstream.meta().read(|meta| meta.protect_rules().cloned().collect());
        for (account, rule) in rules {
            // `levee site status` shows a site that can not be reached.
            for name in missing(&jetstream, &account, &rule.from).await.unwrap_or_default() {
                let key = (account.clone(), rule.from.clone(), name.clone());
                if skipped.contains_key(&key) {
                    continue;
                }
                match protect(&jetstream, &account, &rule, &name).await {
                    Ok(true) => tracing::info!("created a standby of stream '{name}' of site {}", rule.from),
                    Ok(false) => drop(skipped.insert(key, clock::monotonic())),
                    // One of the sites has no leader now.
                    Err(error) if error.code == 503 => break,
                    Err(error) => {
                        tracing::warn!("stream '{name}' of site {} has no standby here: {error}", rule.from);
                        skipped.insert(key, clock::monotonic());
                    }
                }
            }
        }
    }
}

/// The streams of `site` that have no namesake here.
async fn missing(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    site: &str,
) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    loop {
        let body = json!({ "offset": names.len() });
        let page: Names = request_at(jetstream, (site, account), (Endpoint::StreamNames, ""), &body).await?;
        let before = names.len();
        names.extend(page.streams.unwrap_or_default());
        if names.len() >= page.total || names.len() == before {
            break;
        }
    }
    jetstream.meta().read(|meta| {
        names.retain(|name| StreamName::parse(name).is_ok_and(|name| meta.stream(account, &name).is_none()));
    });
    Ok(names)
}

/// False if the stream is not one that gets a standby.
async fn protect(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    rule: &ProtectRule,
    name: &str,
) -> Result<bool, ApiError> {
    let request = InfoRequest { config: true, ..InfoRequest::default() };
    let origin: Replication =
        request_at(jetstream, (&rule.from, account), (Endpoint::SiteInfo, name), &request).await?;
    let is_writable = matches!(origin.role, Role::Origin | Role::Mirror);
    let config =
        origin.origin_config.filter(|config| is_writable && may_protect(config, jetstream.domain()).is_ok());
    let Some(config) = config else { return Ok(false) };
    let servers = i32::try_from(jetstream.meta().read(|meta| meta.nodes().count())).unwrap_or(i32::MAX);
    let replicas = if rule.replicas > 0 { rule.replicas } else { config.num_replicas.min(servers) };
    let standby = standby_config(&config, &rule.from, replicas);
    api::internal::request::<IgnoredAny>(jetstream, account, (Endpoint::StreamCreate, name), &standby)
        .await?;
    Ok(true)
}
