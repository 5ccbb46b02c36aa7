//! An operator's connection in another account than its own: entering the account, and logging the changes made there.

use levee_auth::Identity;
use levee_auth::account_access::{ACCESS_DENIED, log_change, requested_account};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::wire::quoted;
use levee_router::closing::CloseReason;
use serde::Deserialize;

use crate::nats::{Ending, Session};

const GATEWAY_SUBJECT: &[u8] = b"$LEVEE.API.GATEWAY";
const LOGGED_BYTES_MAX: usize = 1024;

/// The requests that are not logged. Any other publish counts as a change.
const READS: &[Endpoint] = &[
    Endpoint::AccountInfo,
    Endpoint::ConsumerInfo,
    Endpoint::ConsumerList,
    Endpoint::ConsumerNames,
    Endpoint::DirectGet,
    Endpoint::MessageGet,
    Endpoint::SiteCheck,
    Endpoint::SiteInfo,
    Endpoint::SiteStatus,
    Endpoint::StreamInfo,
    Endpoint::StreamList,
    Endpoint::StreamNames,
];

/// The event gateway has one subject for all requests.
#[derive(Deserialize)]
struct EventGatewayRequest {
    method: String,
    path: String,
}

impl Session {
    /// The identity of an authenticated client in the account that its connection's name asks for, if it asks for one.
    pub(super) fn enter_requested_account(&mut self, own: Identity, name: &str) -> Result<Identity, Ending> {
        let requested = requested_account(name).filter(|account| *account != own.account.as_str());
        self.is_in_other_account = requested.is_some();
        let Some(account) = requested else { return Ok(own) };
        let entered = self.sessions.account_access.load().enter(&own, account);
        entered.ok_or_else(|| {
            let (label, user) = (self.handle.label(), &own.user);
            self.handle.refused_user.get_or_init(|| user.clone());
            tracing::warn!(
                "{label} - levee.account_access does not grant user {user:?} the account {account:?}"
            );
            Ending::with(CloseReason::AuthenticationFailure, ACCESS_DENIED)
        })
    }

    #[cold]
    pub(super) fn log_if_change(&self, subject: &[u8], payload: &[u8]) {
        if let Some(change) = change(subject, payload) {
            log_change(&self.handle.label(), &self.client.user, &self.client.account, &change);
        }
    }
}

/// Describes a publish for the log, unless it only reads.
fn change(subject: &[u8], payload: &[u8]) -> Option<String> {
    let shown = |text: &[u8]| quoted(&text[..text.len().min(LOGGED_BYTES_MAX)]);
    if subject == GATEWAY_SUBJECT
        && let Ok(EventGatewayRequest { method, path }) = serde_json::from_slice(payload)
    {
        return (method != "GET")
            .then(|| format!("gateway {}", shown(format!("{method} {path}").as_bytes())));
    }
    let text = std::str::from_utf8(subject).unwrap_or_default();
    let domain = text.split('.').nth(1).filter(|token| *token != "API");
    let is_read = subject == super::user_info::SUBJECT
        || Endpoint::parse(text, domain).is_some_and(|request| READS.contains(&request.endpoint));
    (!is_read).then(|| format!("publish {}", shown(subject)))
}
