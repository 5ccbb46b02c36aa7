//! Suspends the tasks of some consumers during a leadership transfer. Unrelated to `CONSUMER.PAUSE`.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use levee_protocol::ids::ConsumerName;
use tokio::sync::watch;

/// Keeps consumers paused until dropped.
#[must_use]
pub(crate) struct PausedConsumers<'a>(pub(super) &'a watch::Sender<BTreeSet<ConsumerName>>);

impl Drop for PausedConsumers<'_> {
    fn drop(&mut self) {
        self.0.send_replace(BTreeSet::new());
    }
}

/// Runs a consumer's future, without polling it while the consumer is paused.
pub(super) async fn unless_paused(
    mut paused: watch::Receiver<BTreeSet<ConsumerName>>,
    consumer: &ConsumerName,
    work: impl Future<Output = ()>,
) {
    let mut work = pin!(work);
    loop {
        let is_done = poll_fn(|cx| {
            if paused.borrow().contains(consumer) {
                return Poll::Ready(false);
            }
            work.as_mut().poll(cx).map(|()| true)
        })
        .await;
        if is_done || paused.wait_for(|paused| !paused.contains(consumer)).await.is_err() {
            return;
        }
    }
}
