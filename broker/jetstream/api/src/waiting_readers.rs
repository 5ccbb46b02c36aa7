//! Brings the pull requests and watchers of moving clients over from the site that has sent them away
//! (broker/design/failover.md).

use std::time::Duration;

use levee_meta::remote_request::request_as_server;
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;

use crate::JetStream;

/// The new site sends an empty request. No client can send this subject over a link.
pub(crate) const SUBJECT: &str = "$LEVEE.READERS";
/// The clients have no site meanwhile.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Must run after the other site has closed the clients, and before its streams are fenced. A failure only leaves the readers to
/// their libraries' timeouts.
pub(crate) async fn fetch(jetstream: &JetStream, site: &str, account: &AccountName) {
    let fetch = async {
        let released =
            request_as_server(jetstream.server.links(), site, account, SUBJECT, b"", TIMEOUT).await?;
        let adopted = jetstream.host.pulls().adopt_readers(account, &released);
        adopted.map_err(|error| ApiError::remote_request_failed(site, error))
    };
    // The request's own timeout starts again while a response is arriving.
    let timed_out = |_| Err(ApiError::remote_request_failed(site, format!("no response within {TIMEOUT:?}")));
    if let Err(error) = tokio::time::timeout(TIMEOUT, fetch).await.unwrap_or_else(timed_out) {
        tracing::warn!(
            "the pull requests and watchers of account {account} resume only after their timeouts: {}",
            error.description
        );
    }
}

/// Responds to a server of another site, which the link has authenticated and allowed the account.
pub(crate) async fn respond(jetstream: &JetStream, site: &str, account: &AccountName) -> Vec<u8> {
    if jetstream.server.router().homes().of(account).is_none_or(|home| home.site != site) {
        return Vec::new();
    }
    jetstream.host.pulls().release_readers(account).await
}
