//! Hot path: a follower sends its [`Confirmation`] with each get that it forwards, which saves the leader a probe
//! (broker/design/reads.md). It reads its vote once for each get, and only after that get has arrived.
//!
//! The confirmation travels where no client can write: after a direct get as an item without
//! a subject, and with `STREAM.MSG.GET` as a field of the caller's description ([`peer_call`](super::peer_call)).

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, GroupId};
use levee_raft::Confirmation;
use levee_replica::stream::forward;
use levee_router::{Inbound, InboundItem};

use crate::JetStream;
use crate::api::context::{ApiResult, Context};
use crate::api::{Caller, backup, encode_outcome, message, parse};

/// The frame that forwards a direct get to the leader of `group`.
pub(super) fn encode(
    jetstream: &JetStream,
    account: &AccountName,
    group: GroupId,
    batch: &Inbound,
    item: &InboundItem,
) -> Bytes {
    let confirmation = of_replica(jetstream, group).map(|confirmation| confirmation.encode());
    forward::encode_with_trailer(account, group, &batch.only(item), confirmation.as_deref())
}

/// The confirmation in a frame that a peer has sent.
pub(super) fn of_frame(batch: &Inbound) -> Option<Confirmation> {
    Confirmation::decode(forward::trailer(batch)?)
}

/// The confirmation for an API request that this node relays, if it is a get.
pub(super) fn of_request(
    jetstream: &JetStream,
    account: &AccountName,
    subject: &[u8],
) -> Option<Confirmation> {
    let request = parse(jetstream, subject).filter(|request| request.endpoint == Endpoint::MessageGet)?;
    of_replica(jetstream, jetstream.server.directory().group(account, request.stream)?)
}

fn of_replica(jetstream: &JetStream, group: GroupId) -> Option<Confirmation> {
    jetstream.host.replica(group)?.group().confirmation()
}

/// Answers a `STREAM.MSG.GET` that came with a confirmation. `None` if this node does not lead its stream.
pub(super) async fn answer(
    jetstream: &Arc<JetStream>,
    Caller { account, client }: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    confirmation: Confirmation,
) -> Option<ApiResult> {
    let request = parse(jetstream, subject).filter(|request| request.endpoint == Endpoint::MessageGet)?;
    let cx = Context { jetstream, account, client, request, body };
    cx.local_leader().ok()?;
    let outcome = match backup::check_whole(&cx) {
        Ok(()) => message::get_with(&cx, Some(confirmation)).await,
        Err(error) => Err(error),
    };
    Some(encode_outcome(jetstream, account, request.endpoint, outcome))
}
