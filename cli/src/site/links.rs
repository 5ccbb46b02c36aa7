//! Keeps a report from calling a link up whose other end is dead. A server notices that only after three seconds of silence.

use std::time::Duration;

use anyhow::Result;
use futures::future::{join, join_all};
use levee_protocol::api::call;
use levee_protocol::api::site::{SiteStatus, StatusRequest};

use crate::connection::Connection;
use crate::site::accounts::{Accounts, Scope};
use crate::site::api::{Api, Snapshot};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A link that has outlasted this time works, even if the other site does not respond to requests.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes a report from the state of the accounts, and waits until each link has proved to be up. If one goes down instead, the
/// report is made again from the new state, so `report` must be cancel safe.
pub(super) async fn observe<T>(
    connection: &Connection,
    scope: Scope,
    from: Option<&str>,
    report: impl AsyncFn(&Accounts) -> Result<T>,
) -> Result<T> {
    let accounts = Accounts::connect(connection, scope, from).await?;
    let here = &accounts.snapshots[0];
    let links =
        here.status.links.iter().filter(|link| link.connected && from.is_none_or(|from| from == link.site));
    let up: Vec<&str> = links.map(|link| link.site.as_str()).collect();
    let probes = tokio::time::timeout(PROBE_TIMEOUT, join_all(up.iter().map(|site| probe(here, site))));
    tokio::select! {
        (result, _) = join(report(&accounts), probes) => return result,
        () = until_one_is_down(here, &up), if !up.is_empty() => {}
    }
    report(&Accounts::connect(connection, scope, from).await?).await
}

/// Returns when the site has responded, or the request is refused. The report shows such errors where they matter.
async fn probe(here: &Snapshot, site: &str) {
    drop(status(&here.api.at(site)).await);
}

async fn until_one_is_down(here: &Snapshot, sites: &[&str]) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(SiteStatus { links, .. }) = status(&here.api).await else { continue };
        if links.iter().any(|link| !link.connected && sites.contains(&link.site.as_str())) {
            return;
        }
    }
}

async fn status(api: &Api) -> Result<SiteStatus> {
    api.call(call::site_status(&StatusRequest::without_streams())).await
}
