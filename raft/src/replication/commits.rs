//! Piggybacks commit notifications on the next append to a follower.
//!
//! openraft notifies followers of every commit at once, in a separate request if it has nothing else to send.
//! With one publisher that waits for its acks, that is every second request. The next entries carry the same
//! commit index, so a request without entries is delayed briefly and dropped if entries follow. Their
//! response stands in for it, because openraft takes the highest acknowledged position and a later response
//! covers earlier requests.
//!
//! The notifications that no append has replaced leave at instants that all groups share, so the transport sends them
//! in one message.
//!
//! This applies only to message blocks and routine commands. Followers act on other entries, so their commits are sent at once.
//! An empty request that does not follow entries on the same stream is a heartbeat or a probe, whose sender
//! is waiting.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt as _};
use levee_storage::kind::BLOCK;
use openraft::EntryPayload;
use tokio::time::Sleep;

use crate::election::peers::Peers;
use crate::types::{AppendRequest, Entry};

pub(crate) struct CommitPiggyback<S> {
    input: Fuse<S>,
    delay: Duration,
    peers: Arc<Peers>,
    is_routine_command: fn(&[u8]) -> bool,
    has_sent_entries: bool,
    /// The last entry that the follower acts on, until its commit is sent.
    awaited: Option<u64>,
    held: Option<AppendRequest>,
    until: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream<Item = AppendRequest> + Unpin> CommitPiggyback<S> {
    pub(crate) fn new(
        input: S,
        delay: Duration,
        peers: Arc<Peers>,
        is_routine_command: fn(&[u8]) -> bool,
    ) -> Self {
        let input = input.fuse();
        Self {
            input,
            delay,
            peers,
            is_routine_command,
            has_sent_entries: false,
            awaited: None,
            held: None,
            until: None,
        }
    }

    fn may_hold(&self, request: &AppendRequest) -> bool {
        request.entries.is_empty() && self.has_sent_entries && self.awaited.is_none() && !self.delay.is_zero()
    }

    fn record_sent(&mut self, request: &AppendRequest) {
        let last_awaited = request.entries.iter().rfind(|entry| !self.is_routine(entry));
        let awaited = last_awaited.map(|entry| entry.log_id.index).or(self.awaited);
        self.awaited = awaited.filter(|index| request.leader_commit.is_none_or(|id| id.index < *index));
        self.has_sent_entries |= !request.entries.is_empty();
        self.held = None;
    }

    fn is_routine(&self, entry: &Entry) -> bool {
        let EntryPayload::Normal(proposed) = &entry.payload else { return false };
        proposed.kind == BLOCK || (self.is_routine_command)(&proposed.payload)
    }

    fn hold(&mut self, request: AppendRequest) {
        let first = self.held.is_none();
        self.held = Some(request);
        if !first {
            return;
        }
        let until = self.peers.shared_deadline(self.delay);
        match &mut self.until {
            Some(timer) => timer.as_mut().reset(until),
            None => self.until = Some(Box::pin(tokio::time::sleep_until(until))),
        }
    }
}

impl<S: Stream<Item = AppendRequest> + Unpin> Stream for CommitPiggyback<S> {
    type Item = AppendRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<AppendRequest>> {
        let this = &mut *self;
        loop {
            match this.input.poll_next_unpin(context) {
                Poll::Ready(Some(request)) if this.may_hold(&request) => this.hold(request),
                Poll::Ready(Some(request)) => {
                    this.record_sent(&request);
                    return Poll::Ready(Some(request));
                }
                Poll::Ready(None) => return Poll::Ready(this.held.take()),
                Poll::Pending => break,
            }
        }
        if this.held.is_some()
            && let Some(until) = &mut this.until
            && until.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(this.held.take());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use futures::{FutureExt as _, SinkExt as _};
    use levee_protocol::ids::NodeId;
    use levee_storage::kind::INLINE;

    use super::*;
    use crate::types::{LeaderId, LogId, Proposed, Vote};

    const DELAY: Duration = Duration::from_millis(10);

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index)
    }

    /// A request with commit index `committed`, and one entry of `kind` or none.
    fn request(committed: u64, kind: Option<u8>) -> AppendRequest {
        let entry = |kind| Entry {
            log_id: id(committed + 1),
            payload: EntryPayload::Normal(Proposed::synced(kind, bytes::Bytes::new())),
        };
        AppendRequest {
            vote: Vote::new_committed(1, NodeId(1)),
            prev_log_id: Some(id(committed)),
            leader_commit: Some(id(committed)),
            entries: kind.map(entry).into_iter().collect(),
        }
    }

    type Sent = CommitPiggyback<mpsc::Receiver<AppendRequest>>;

    fn stream() -> (mpsc::Sender<AppendRequest>, Sent) {
        let (sender, receiver) = mpsc::channel(8);
        let peers = Arc::new(Peers::new(&crate::Config::default()));
        (sender, CommitPiggyback::new(receiver, DELAY, peers, |_| false))
    }

    fn next(sent: &mut Sent) -> Option<u64> {
        sent.next().now_or_never().flatten().and_then(|request| request.leader_commit).map(|id| id.index)
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_notification_is_piggybacked_on_the_next_entries() {
        let (mut sender, mut sent) = stream();
        sender.send(request(1, Some(BLOCK))).await.unwrap();
        assert_eq!(next(&mut sent), Some(1));

        sender.send(request(2, None)).await.unwrap();
        assert_eq!(next(&mut sent), None);
        sender.send(request(3, Some(BLOCK))).await.unwrap();

        assert_eq!(next(&mut sent), Some(3));
        tokio::time::advance(DELAY * 2).await;
        assert_eq!(next(&mut sent), None, "what was left out does not come later");
    }

    #[tokio::test(start_paused = true)]
    async fn without_entries_the_latest_commit_is_sent_after_the_delay() {
        let (mut sender, mut sent) = stream();
        sender.send(request(1, Some(BLOCK))).await.unwrap();
        assert_eq!(next(&mut sent), Some(1));

        sender.send(request(2, None)).await.unwrap();
        sender.send(request(3, None)).await.unwrap();
        assert_eq!(next(&mut sent), None);
        tokio::time::advance(DELAY * 2).await;

        assert_eq!(next(&mut sent), Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_and_commits_of_other_entries_are_sent_at_once() {
        let (mut sender, mut sent) = stream();
        sender.send(request(1, None)).await.unwrap();
        assert_eq!(next(&mut sent), Some(1));

        sender.send(request(2, Some(INLINE))).await.unwrap();
        sender.send(request(3, None)).await.unwrap();

        assert_eq!(next(&mut sent), Some(2));
        assert_eq!(next(&mut sent), Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_block_does_not_delay_the_commit_of_a_command_before_it() {
        let (mut sender, mut sent) = stream();
        sender.send(request(1, Some(INLINE))).await.unwrap();
        sender.send(AppendRequest { leader_commit: Some(id(1)), ..request(2, Some(BLOCK)) }).await.unwrap();
        sender.send(request(2, None)).await.unwrap();
        sender.send(request(3, None)).await.unwrap();

        assert_eq!([(); 4].map(|()| next(&mut sent)), [Some(1), Some(1), Some(2), None]);
    }
}
