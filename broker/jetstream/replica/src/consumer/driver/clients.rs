//! A consumer's clients: which of them wait, whether deliveries have subscribers, and whether those keep up.

use bytes::Bytes;
use levee_broker_core::consumer::Dispatch;
use levee_protocol::api::PullRequest;
use levee_router::RouteBatch;
use levee_runtime::blocking::lock;

use super::{Driver, Request};
use crate::consumer::Context;
use crate::consumer::host::Host;
use crate::consumer::pulls::parse_worker;

impl<H: Host> Driver<H> {
    /// Whether the consumer has been unused for its `inactive_threshold`.
    pub fn is_inactive(&self) -> bool {
        let dispatch = lock(&self.dispatch);
        self.inbox.lock().requests.is_empty() && dispatch.is_inactive(self.cx.clock.now())
    }

    /// Whether a client has pulled or subscribed under this leader.
    pub(crate) fn has_had_client(&self) -> bool {
        let dispatch = lock(&self.dispatch);
        // The driver may not have seen the latest yet.
        dispatch.has_had_client()
            || self.inbox.lock().pulls > 0
            || dispatch.deliver_subject().is_some_and(|subject| interest(&self.cx, &dispatch)(subject))
    }

    /// The reply subjects of the requests that are not served yet.
    pub(in crate::consumer) fn waiting_inboxes(&self) -> Vec<Bytes> {
        // A turn moves requests from the inbox to the dispatcher under this lock.
        let dispatch = lock(&self.dispatch);
        let mut inboxes: Vec<Bytes> = dispatch.waiting_inboxes().cloned().collect();
        for Request { batch, .. } in &self.inbox.lock().requests {
            let replies = batch.items.iter().map(|item| batch.reply(item)).filter(|reply| !reply.is_empty());
            inboxes.extend(replies.map(Bytes::copy_from_slice));
        }
        inboxes
    }

    /// Suspends delivery to clients whose outbound buffers are nearly full: more would disconnect them, or
    /// drop messages to their node. A client that reads nothing is disconnected anyway, which ends its
    /// interest.
    pub(super) fn check_capacity(&self, dispatch: &mut Dispatch, route: &mut RouteBatch) {
        if route.take_near_limit() || dispatch.has_backpressure() {
            let table = self.cx.router.account(&self.cx.account);
            dispatch.check_capacity(&|subject| table.has_capacity(subject));
        }
    }
}

/// Names the connection of a pull request. A malformed one never reaches the dispatcher, which would keep its worker.
pub(super) fn set_worker(dispatch: &mut Dispatch, Request { batch, tracking, .. }: &Request) {
    if dispatch.tracks_workers()
        && let Some((tracking, item)) = tracking.zip(batch.items.first())
        && let Some(worker) = parse_worker(batch.header(item))
        && PullRequest::parse(batch.payload(item)).is_ok()
    {
        dispatch.set_worker(tracking.ticket, worker);
    }
}

/// Returns the interest check. For a pull request every subscriber counts. A push consumer needs a subscription to
/// its deliver subject itself, in its queue group if it has one, or a stream that lists the subject. Otherwise a client
/// that watches all traffic would use up the deliveries of an absent application.
pub(super) fn interest<'a, H>(
    cx: &'a Context<H>,
    dispatch: &Dispatch,
) -> impl Fn(&[u8]) -> bool + use<'a, H> {
    let is_push = dispatch.deliver_subject().is_some();
    let group = dispatch.deliver_group().map(|(_, group)| group.to_owned()).unwrap_or_default();
    move |subject| {
        if !is_push {
            return cx.router.has_interest(&cx.account, subject);
        }
        cx.router.account(&cx.account).has_push_interest(subject, group.as_bytes())
            || (group.is_empty() && cx.router.is_stream_subject(&cx.account, subject))
    }
}
