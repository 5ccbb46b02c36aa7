//! What clients are told whose messages nobody takes: they try again or give up at once, and need not wait.

use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBuilder;

use crate::jetstream::JetStream;
use crate::router::{Inbound, InboundItem, MessageRef, RouteBatch};

/// Nobody is there for these, and nothing becomes of them: whoever wants an answer need not wait for it.
pub fn nobody_takes(jetstream: &JetStream, account: &AccountName, batch: &Inbound, items: &[InboundItem]) {
    let mut route = jetstream.router().batch();
    for item in items.iter().filter(|item| !batch.reply(item).is_empty()) {
        no_responders(&mut route, account, batch.reply(item), batch.subject(item));
    }
}

/// What a client gets when nobody is there to answer on `subject`: it tries again or gives up at once.
pub fn no_responders(route: &mut RouteBatch, account: &AccountName, to: &[u8], subject: &[u8]) {
    let mut header = HeaderBuilder::status(503, "");
    header.push("Nats-Subject", subject);
    route.send(account, to, MessageRef { subject: to, header: &header.finish(), ..MessageRef::default() });
}
