//! The status that tells a requester that its request has no subscriber.

use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBuilder;

use crate::{MessageRef, RouteBatch};

/// Sends the 503 status for a request on `subject` to the reply subject `to`.
pub fn no_responders(route: &mut RouteBatch, account: &AccountName, to: &[u8], subject: &[u8]) {
    let mut header = HeaderBuilder::status(503, "");
    header.push("Nats-Subject", subject);
    route.send(account, to, MessageRef { subject: to, header: &header.finish(), ..MessageRef::default() });
}
