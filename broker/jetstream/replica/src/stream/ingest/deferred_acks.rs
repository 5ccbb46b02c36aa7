//! Deferred acks of a stream that republishes into other streams. They wait until those have stored the
//! copies, because clients expect to read there what they just published here. Only acks wait, in order and
//! for a bounded time. If a destination has refused the copies, or fails to confirm them, the acks become errors. So does
//! the ack of a single message whose copy it has rejected.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use futures::stream::{FuturesOrdered, StreamExt};
use levee_protocol::ids::AccountName;
use levee_router::RouteBatch;
use levee_runtime::clock;
use tokio::time::Instant;

/// The longest an ack is deferred if its copy need not be confirmed. Clients wait five seconds.
pub(crate) const DEFER_TIMEOUT: Duration = Duration::from_secs(1);
/// After a timeout, acks are not deferred for this long: a stream that is down must not slow down another.
const BYPASS_AFTER_TIMEOUT: Duration = Duration::from_secs(10);

/// A response to one publisher.
pub(crate) struct Answer {
    pub(crate) account: AccountName,
    pub(crate) to: Bytes,
    pub(crate) text: Vec<u8>,
    pub(crate) kind: AnswerKind,
    /// The sequences that it acknowledges.
    pub(crate) seqs: RangeInclusive<u64>,
}

/// What a response says about its messages.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum AnswerKind {
    Stored,
    /// They were stored before.
    Duplicate,
    Other,
}

/// Completes when a destination has answered a block's copies. The error is the response that replaces the block's acks.
pub(crate) type CopyWait = BoxFuture<'static, Result<Waited, Vec<u8>>>;

/// How a [`CopyWait`] ended.
#[derive(Default)]
pub(crate) struct Waited {
    pub(crate) timed_out: bool,
    /// The responses that replace the acks of single messages, by their sequences.
    pub(crate) rejections: BTreeMap<u64, Vec<u8>>,
}

/// Deferred responses, one set per block.
#[derive(Default)]
pub(crate) struct DeferredAcks {
    blocks: FuturesOrdered<BoxFuture<'static, Released>>,
    bypass_until: Option<Instant>,
    /// The latest error, and how many of the blocks that waited behind it are left. Their duplicates may be retries of the
    /// messages whose copies were refused.
    refusal: (Vec<u8>, usize),
    /// The same for single messages, by their sequences.
    rejections: BTreeMap<u64, (Vec<u8>, usize)>,
}

#[derive(Default)]
struct Released {
    error: Option<Vec<u8>>,
    rejections: BTreeMap<u64, Vec<u8>>,
    answers: Vec<Answer>,
    timed_out: bool,
    then: Option<Box<dyn FnOnce() + Send>>,
}

impl DeferredAcks {
    /// Whether anything waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Whether a wait has timed out recently, so that optional waits are skipped.
    pub(crate) fn is_bypassing(&self) -> bool {
        self.bypass_until.is_some_and(|until| clock::monotonic() < until)
    }

    /// Sends responses once the waits have completed and all earlier responses are sent.
    pub(crate) fn send_after(&mut self, waits: Vec<CopyWait>, answers: Vec<Answer>, route: &mut RouteBatch) {
        if waits.is_empty() && self.is_empty() {
            return send(answers, route);
        }
        self.blocks.push_back(Box::pin(async move {
            let mut waits = join_all(waits).await;
            let timed_out = waits.iter().flatten().any(|waited| waited.timed_out);
            let rejections = waits
                .iter_mut()
                .flatten()
                .flat_map(|waited| std::mem::take(&mut waited.rejections))
                .collect();
            Released {
                error: waits.into_iter().find_map(Result::err),
                rejections,
                answers,
                timed_out,
                then: None,
            }
        }));
    }

    /// Calls `then` once the answers that wait now are sent. Drops it if they never are.
    pub(crate) fn after_all(&mut self, then: impl FnOnce() + Send + 'static) {
        let released = Released { then: Some(Box::new(then)), ..Released::default() };
        self.blocks.push_back(Box::pin(std::future::ready(released)));
    }

    /// The next responses to send. Stays pending while there are none. Cancel safe.
    pub(crate) async fn next(&mut self) -> Vec<Answer> {
        let Some(Released { error, rejections, mut answers, timed_out, then }) = self.blocks.next().await
        else {
            return std::future::pending().await;
        };
        self.reject_single(rejections, &mut answers);
        let refused: &[AnswerKind] = if let Some(error) = error {
            self.refusal = (error, self.blocks.len());
            &[AnswerKind::Stored, AnswerKind::Duplicate]
        } else if self.refusal.1 > 0 {
            self.refusal.1 -= 1;
            &[AnswerKind::Duplicate]
        } else {
            &[]
        };
        for answer in answers.iter_mut().filter(|answer| refused.contains(&answer.kind)) {
            answer.text.clone_from(&self.refusal.0);
        }
        if timed_out {
            self.bypass_until = Some(clock::monotonic() + BYPASS_AFTER_TIMEOUT);
        }
        if let Some(then) = then {
            then();
        }
        answers
    }

    /// Replaces the acks of the messages whose copies were rejected, in this block or in one that it waited behind.
    fn reject_single(&mut self, new: BTreeMap<u64, Vec<u8>>, answers: &mut [Answer]) {
        self.rejections.extend(new.into_iter().map(|(seq, text)| (seq, (text, self.blocks.len() + 1))));
        for answer in answers.iter_mut().filter(|answer| answer.kind != AnswerKind::Other) {
            if let Some((_, (text, _))) = self.rejections.range(answer.seqs.clone()).next() {
                answer.text.clone_from(text);
            }
        }
        self.rejections.retain(|_, (_, blocks_left)| {
            *blocks_left -= 1;
            *blocks_left > 0
        });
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
        let kind = if text == "duplicate" { AnswerKind::Duplicate } else { AnswerKind::Stored };
        vec![Answer { account: AccountName::global(), to, text: text.into(), kind, seqs: 1..=1 }]
    }

    fn after(copied: oneshot::Receiver<()>) -> Vec<CopyWait> {
        vec![Box::pin(
            async move { copied.await.map(|()| Waited::default()).map_err(|_| b"refused".to_vec()) },
        )]
    }

    fn text(answers: Option<Vec<Answer>>) -> Option<String> {
        Some(String::from_utf8(answers?.pop()?.text).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn answers_wait_in_their_order() {
        let mut route = Router::new().batch();
        let mut held = DeferredAcks::default();
        let ((tell_first, first), (tell_second, second)) = (oneshot::channel(), oneshot::channel());

        held.send_after(Vec::new(), answer("at once"), &mut route);
        assert!(held.is_empty());
        held.send_after(after(first), answer("1"), &mut route);
        held.send_after(after(second), answer("2"), &mut route);
        held.send_after(Vec::new(), answer("3"), &mut route);
        tell_second.send(()).unwrap();
        assert_eq!(text(held.next_now()), None);
        tell_first.send(()).unwrap();

        for expected in ["1", "2", "3"] {
            assert_eq!(text(Some(held.next().await)).as_deref(), Some(expected));
        }
        assert!(held.is_empty());
    }

    #[tokio::test]
    async fn a_retry_that_waits_behind_a_refused_copy_is_refused_too() {
        let mut route = Router::new().batch();
        let mut held = DeferredAcks::default();

        held.send_after(after(oneshot::channel().1), answer("original"), &mut route);
        held.send_after(Vec::new(), answer("unrelated"), &mut route);
        held.send_after(Vec::new(), answer("duplicate"), &mut route);
        assert_eq!(text(held.next_now()).as_deref(), Some("refused"));
        // A retry that comes after the refusal sends its copy again.
        held.send_after(Vec::new(), answer("duplicate"), &mut route);

        for expected in ["unrelated", "refused", "duplicate"] {
            assert_eq!(text(Some(held.next().await)).as_deref(), Some(expected));
        }
    }

    #[tokio::test]
    async fn a_rejected_copy_fails_its_own_publish_and_the_retry_behind_it() {
        let (mut route, mut held) = (Router::new().batch(), DeferredAcks::default());
        let rejected = Waited { rejections: [(1, b"rejected".to_vec())].into(), ..Waited::default() };
        let other = answer("other").into_iter().map(|answer| Answer { seqs: 2..=3, ..answer }).collect();

        held.send_after(vec![Box::pin(async { Ok(rejected) })], answer("original"), &mut route);
        held.send_after(Vec::new(), other, &mut route);
        held.send_after(Vec::new(), answer("duplicate"), &mut route);
        assert_eq!(text(held.next_now()).as_deref(), Some("rejected"));
        held.send_after(Vec::new(), answer("duplicate"), &mut route);

        for expected in ["other", "rejected", "duplicate"] {
            assert_eq!(text(Some(held.next().await)).as_deref(), Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn acks_are_not_deferred_for_a_while_after_a_timeout() {
        let mut route = Router::new().batch();
        let mut held = DeferredAcks::default();

        held.send_after(
            vec![Box::pin(async { Ok(Waited { timed_out: true, ..Waited::default() }) })],
            answer("late"),
            &mut route,
        );
        assert_eq!(text(Some(held.next().await)).as_deref(), Some("late"));
        assert!(held.is_bypassing());

        tokio::time::advance(BYPASS_AFTER_TIMEOUT).await;
        assert!(!held.is_bypassing());
        held.send_after(after(oneshot::channel().1), answer("again"), &mut route);
        assert_eq!(text(Some(held.next().await)).as_deref(), Some("refused"));
    }
}
