//! Deferred acks of a stream that republishes into other streams. They wait until those have stored the
//! copies, because clients expect to read there what they just published here. Only acks wait, in order and
//! for a bounded time. If a destination reports that it has refused the copies, the acks become errors.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join, join_all};
use futures::stream::{FuturesOrdered, StreamExt};
use levee_protocol::ids::AccountName;
use levee_router::RouteBatch;
use levee_runtime::clock;
use tokio::time::Instant;

/// The longest an ack is deferred. Clients wait five seconds.
const DEFER_TIMEOUT: Duration = Duration::from_secs(1);
/// After a timeout, acks are not deferred for this long: a stream that is down must not slow down another.
const BYPASS_AFTER_TIMEOUT: Duration = Duration::from_secs(10);

/// A response to one publisher.
pub(crate) struct Answer {
    pub(crate) account: AccountName,
    pub(crate) to: Bytes,
    pub(crate) text: Vec<u8>,
    /// Whether it says that messages are stored.
    pub(crate) is_ack: bool,
}

/// Completes when a destination has answered a block's copies. The error is the response that replaces the block's acks.
pub(crate) type CopyWait = BoxFuture<'static, Result<(), Vec<u8>>>;

/// Deferred responses, one set per block.
#[derive(Default)]
pub(crate) struct DeferredAcks {
    blocks: FuturesOrdered<BoxFuture<'static, Released>>,
    bypass_until: Option<Instant>,
}

struct Released {
    answers: Vec<Answer>,
    timed_out: bool,
    then: Option<Box<dyn FnOnce() + Send>>,
}

impl DeferredAcks {
    /// Whether anything waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Sends responses once the waits have completed and all earlier responses are sent. `required` ones must end by
    /// themselves; the others are skipped if they take too long.
    pub(crate) fn send_after(
        &mut self,
        (required, waits): (Vec<CopyWait>, impl FnOnce() -> Vec<CopyWait>),
        mut answers: Vec<Answer>,
        route: &mut RouteBatch,
    ) {
        let now = clock::monotonic();
        let is_impatient = self.bypass_until.is_some_and(|until| now < until);
        let waits = if is_impatient || answers.is_empty() { Vec::new() } else { waits() };
        if required.is_empty() && waits.is_empty() && self.is_empty() {
            return send(answers, route);
        }
        self.blocks.push_back(Box::pin(async move {
            let waits = waits.into_iter().map(|wait| tokio::time::timeout_at(now + DEFER_TIMEOUT, wait));
            let (required, waits) = join(join_all(required), join_all(waits)).await;
            let timed_out = waits.iter().any(Result::is_err);
            if let Some(error) = required.into_iter().chain(waits.into_iter().flatten()).find_map(Result::err)
            {
                answers
                    .iter_mut()
                    .filter(|answer| answer.is_ack)
                    .for_each(|answer| answer.text.clone_from(&error));
            }
            Released { answers, timed_out, then: None }
        }));
    }

    /// Calls `then` once the answers that wait now are sent. Drops it if they never are.
    pub(crate) fn after_all(&mut self, then: impl FnOnce() + Send + 'static) {
        let released = Released { answers: Vec::new(), timed_out: false, then: Some(Box::new(then)) };
        self.blocks.push_back(Box::pin(std::future::ready(released)));
    }

    /// The next responses to send. Stays pending while there are none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<Answer> {
        let Some(Released { answers, timed_out: in_vain, then }) = self.blocks.next().await else {
            return std::future::pending().await;
        };
        if in_vain {
            self.bypass_until = Some(clock::monotonic() + BYPASS_AFTER_TIMEOUT);
        }
        if let Some(then) = then {
            then();
        }
        answers
    }

    /// The next responses to send, if they are ready.
    pub(crate) fn next_now(&mut self) -> Option<Vec<Answer>> {
        self.next().now_or_never()
    }
}

/// Sends answers.
pub(crate) fn send(answers: Vec<Answer>, route: &mut RouteBatch) {
    for Answer { account, to, text, .. } in answers {
        route.answer(&account, &to, &text);
    }
    route.flush();
}

#[cfg(test)]
mod tests {
    use levee_router::Router;
    use tokio::sync::oneshot;

    use super::*;

    fn answer(text: &str) -> Vec<Answer> {
        let to = Bytes::from_static(b"r");
        vec![Answer { account: AccountName::global(), to, text: text.into(), is_ack: true }]
    }

    fn after(copied: oneshot::Receiver<()>) -> Vec<CopyWait> {
        vec![Box::pin(async move { copied.await.map_err(|_| b"refused".to_vec()) })]
    }

    fn text(answers: Option<Vec<Answer>>) -> Option<String> {
        Some(String::from_utf8(answers?.pop()?.text).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn answers_wait_in_their_order() {
        let mut route = Router::new().batch();
        let mut held = DeferredAcks::default();
        let ((tell_first, first), (tell_second, second)) = (oneshot::channel(), oneshot::channel());

        held.send_after((Vec::new(), Vec::new), answer("at once"), &mut route);
        assert!(held.is_empty());
        held.send_after((Vec::new(), || after(first)), answer("1"), &mut route);
        held.send_after((Vec::new(), || after(second)), answer("2"), &mut route);
        held.send_after((Vec::new(), Vec::new), answer("3"), &mut route);
        tell_second.send(()).unwrap();
        assert_eq!(text(held.next_now()), None);
        tell_first.send(()).unwrap();

        for expected in ["1", "2", "3"] {
            assert_eq!(text(Some(held.next().await)).as_deref(), Some(expected));
        }
        assert!(held.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn acks_are_not_deferred_for_a_while_after_a_timeout() {
        let mut route = Router::new().batch();
        let mut held = DeferredAcks::default();
        let (never, copied) = oneshot::channel();
        let begun = clock::monotonic();

        held.send_after((Vec::new(), || after(copied)), answer("late"), &mut route);
        assert_eq!(text(Some(held.next().await)).as_deref(), Some("late"));
        assert_eq!(begun.elapsed(), DEFER_TIMEOUT);
        held.send_after((Vec::new(), || unreachable!("it is not asked")), answer("at once"), &mut route);
        assert!(held.is_empty());

        tokio::time::advance(BYPASS_AFTER_TIMEOUT).await;
        let (notify, copied) = oneshot::channel();
        held.send_after((Vec::new(), || after(copied)), answer("again"), &mut route);
        assert!(!held.is_empty());
        drop((never, notify));
        assert_eq!(text(Some(held.next().await)).as_deref(), Some("refused"));
    }
}
