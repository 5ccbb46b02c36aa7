//! Hot path: `$JS.API.CONSUMER.MSG.NEXT.*` on the stream's leader: the request goes into the consumer's inbox.

use std::sync::Arc;

use levee_protocol::api::Request;
use levee_protocol::ids::AccountName;
use levee_replica::consumer::driver::{self, RequestKind};
use levee_replica::stream::Leader;
use levee_replica::stream::no_responders::reject_pull;
use levee_router::{Inbound, InboundItem, MessageRef};

use crate::JetStream;

pub(super) fn take(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    leader: &Leader,
    request: &Request<'_>,
    batch: &Inbound,
    item: &InboundItem,
) {
    if batch.reply(item).is_empty() {
        return;
    }
    let pull = driver::Request { kind: RequestKind::Pull, batch: batch.only(item) };
    if leader.take(request.consumer, pull) {
        return;
    }
    let (subject, reply) = (batch.subject(item), batch.reply(item));
    let pull = MessageRef { subject, reply, payload: batch.payload(item), ..MessageRef::default() };
    // A standby lacks its origin's consumers. It announces no pulls, so the request cannot come back.
    if !(jetstream.server.directory().is_standby(account, request.stream)
        && jetstream.server.router().pass_pull_on(account, pull))
    {
        reject_pull(jetstream.server.router(), account, reply, subject);
    }
}
