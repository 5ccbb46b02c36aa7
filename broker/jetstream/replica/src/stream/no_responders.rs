//! "No responders" statuses for messages without a handler, so that clients retry or fail at once instead of
//! timing out.

use std::sync::Arc;

use levee_meta::server::Server;
use levee_protocol::ids::AccountName;
pub use levee_router::no_responders;
use levee_router::{Inbound, InboundItem, Router};

/// Sends "no responders" for each of these dropped messages that has a reply subject.
pub fn reject_all(server: &Server, account: &AccountName, batch: &Inbound, items: &[InboundItem]) {
    let mut route = server.router().batch();
    for item in items.iter().filter(|item| !batch.reply(item).is_empty()) {
        no_responders(&mut route, account, batch.reply(item), batch.subject(item));
    }
}

/// Like [`reject_all`], for acks of an unknown consumer. It may be that of a server behind a leaf link, which then has
/// interest in them and responds.
pub fn reject_acks(router: &Arc<Router>, account: &AccountName, batch: &Inbound, items: &[InboundItem]) {
    let mut route = router.batch();
    for item in items.iter().filter(|item| !batch.reply(item).is_empty()) {
        if !router.has_interest(account, batch.subject(item)) {
            no_responders(&mut route, account, batch.reply(item), batch.subject(item));
        }
    }
}

/// Rejects a pull request for an unknown stream or consumer, unless the account also imports its subject. The exporter
/// then responds.
pub(crate) fn reject_pull(router: &Arc<Router>, account: &AccountName, to: &[u8], subject: &[u8]) {
    if !to.is_empty() && !router.account(account).imports_service(subject) {
        no_responders(&mut router.batch(), account, to, subject);
    }
}
