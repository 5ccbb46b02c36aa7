//! Direct gets that could not be served on arrival: the stream has no leader, the receiving node forwarded to
//! a former leader, no quorum confirmed the leader that had queued them, or the message is being repaired.
//!
//! Clients report a rejected get to the application as an error, so a get waits as long as an API request
//! before it is rejected. It has been forwarded at most once and is not forwarded again: the node where it
//! waits sends the leader an RPC, whose response says whether the get was served.

use std::sync::Arc;

use bytes::Bytes;
use levee_meta::leader_wait::LeaderWait;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::ids::{AccountName, GroupId};
use levee_replica::stream::forward;
use levee_router::{Inbound, InboundItem, MessageRef};
use levee_runtime::tasks;
use tokio::time::Instant;

use crate::JetStream;
use crate::api::direct_get::Served;
use crate::api::peer_call::CALL_TIMEOUT;
use crate::api::{
    Caller, LEADER_RETRY_INTERVAL, call, catch_up, direct_get, leader_wait, no_responders, parse, read_queue,
};

/// Retries a get, which arrived at `since`, until a leader serves it.
pub(super) fn wait(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    batch: &Inbound,
    item: &InboundItem,
    since: Instant,
) {
    let (subject, reply, payload) = (batch.subject(item), batch.reply(item), batch.payload(item));
    if reply.is_empty() {
        return;
    }
    let Ok(place) = Arc::clone(&jetstream.server.permits().waiting_gets).try_acquire_owned() else {
        return no_responders(jetstream.server.router(), account, reply, subject);
    };
    let get = Inbound::one(MessageRef { subject, reply, payload, ..MessageRef::default() });
    let (jetstream, account) = (Arc::clone(jetstream), account.clone());
    tasks::spawn("direct get that waits for a leader", async move {
        let item = &get.items[0];
        let wait = leader_wait(&jetstream, &account, get.subject(item), since);
        if !retry_until_served(wait, || try_serve(&jetstream, &account, &get)).await {
            no_responders(jetstream.server.router(), &account, get.reply(item), get.subject(item));
        }
        drop(place);
    });
}

/// Retries `attempt`. False if it did not succeed within the time that a client waits.
async fn retry_until_served<F: Future<Output = bool>>(
    mut wait: LeaderWait<'_>,
    attempt: impl Fn() -> F,
) -> bool {
    while !attempt().await {
        if !wait.next_attempt(LEADER_RETRY_INTERVAL).await {
            return false;
        }
    }
    true
}

/// Serves a get here or on the leader. False if neither is possible now.
async fn try_serve(jetstream: &Arc<JetStream>, account: &AccountName, get: &Inbound) -> bool {
    let item = &get.items[0];
    let Some(request) = parse(jetstream, get.subject(item)) else { return false };
    let Some(group) = direct_get::read_from(jetstream, account, request.stream) else { return false };
    if serve_here(jetstream, group, get).await {
        return true;
    }
    let leader =
        jetstream.server.directory().leader(group).filter(|leader| *leader != jetstream.nodes.node());
    let Some(leader) = leader else { return false };
    let _turn = jetstream.server.permits().gets_in_flight.acquire().await;
    let caller = Caller { account, client: &ClientInfo::default() };
    let frame = forward::encode(account, group, get);
    let answer = call(jetstream, leader, caller, get.subject(item), &frame, 0, CALL_TIMEOUT).await;
    answer.is_ok_and(|taken| !taken.is_empty())
}

/// Answers a get if this node leads the group and a quorum confirms that.
async fn serve_here(jetstream: &Arc<JetStream>, group: GroupId, get: &Inbound) -> bool {
    let Some(led) = jetstream.host.local_leader(group) else { return false };
    if !read_queue::barrier(jetstream, &led, None).await {
        return false;
    }
    let (router, now) = (jetstream.server.router(), led.replica.now(jetstream.server.clock()));
    let serve = || direct_get::serve(jetstream, &led.replica, &mut router.batch(), get, &get.items[0], now);
    match serve() {
        Served::Done => true,
        Served::NeedsRepair => false,
        Served::NeedsTick => catch_up::commit_expiry(&led.replica, now).await && serve() == Served::Done,
    }
}

/// Serves a get that waits on a peer. The response is empty if it can't be served now.
pub(super) async fn take_from_peer(jetstream: &Arc<JetStream>, frame: Bytes) -> Bytes {
    let Ok((account, group, get)) = forward::decode(frame) else { return Bytes::new() };
    // Relayed by another node, the get may overtake the subscription to its reply subject.
    let has_reader = get
        .items
        .first()
        .is_some_and(|item| jetstream.server.router().has_interest(&account, get.reply(item)));
    let is_taken = has_reader && serve_here(jetstream, group, &get).await;
    if is_taken { Bytes::from_static(b"taken") } else { Bytes::new() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use levee_runtime::clock;

    use super::*;
    use crate::api::LEADER_TIMEOUT;

    #[tokio::test(start_paused = true)]
    async fn a_get_is_retried_until_served_and_rejected_when_its_client_times_out() {
        let begun = clock::monotonic();
        let wait = |begun| LeaderWait::of_replica(None, begun + LEADER_TIMEOUT);
        let tried = Cell::new(0);
        let third = || {
            tried.set(tried.get() + 1);
            ready(tried.get() == 3)
        };

        assert!(retry_until_served(wait(begun), third).await);
        assert_eq!(tried.get(), 3);
        assert!(begun.elapsed() < LEADER_TIMEOUT);

        let begun = clock::monotonic();
        assert!(!retry_until_served(wait(begun), || ready(false)).await);
        assert!(begun.elapsed() >= LEADER_TIMEOUT);
    }
}
