//! Ends a stream of appends that has lost its place in the log.
//!
//! When a heartbeat finds that a follower needs a snapshot, openraft abandons the current stream and may purge its entries.
//! But the stream learns that only after an error or at the end of the log. If the follower has installed the snapshot by
//! then, it accepts the stream's empty requests forever, and never gets another entry.

use std::task::{Poll, ready};

use futures::{Stream, StreamExt as _, stream};

use crate::types::AppendRequest;

/// Passes requests on through the first that is empty although committed entries follow. openraft then begins a new
/// stream at the follower's current position.
pub(super) fn until_stalled(
    mut input: impl Stream<Item = AppendRequest> + Unpin,
) -> impl Stream<Item = AppendRequest> + Unpin {
    let mut is_stalled = false;
    stream::poll_fn(move |context| {
        if is_stalled {
            return Poll::Ready(None);
        }
        let request = ready!(input.poll_next_unpin(context));
        is_stalled =
            request.as_ref().is_some_and(|it| it.entries.is_empty() && it.prev_log_id < it.leader_commit);
        Poll::Ready(request)
    })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use levee_protocol::ids::NodeId;

    use super::*;
    use crate::types::{LeaderId, LogId, Vote};

    fn empty((previous, committed): (u64, u64)) -> AppendRequest {
        let id = |index| Some(LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index));
        let vote = Vote::new_committed(1, NodeId(1));
        AppendRequest { vote, prev_log_id: id(previous), leader_commit: id(committed), entries: Vec::new() }
    }

    #[test]
    fn a_stream_ends_once_it_cannot_read_committed_entries() {
        let mut requests = stream::iter([(33, 32), (33, 33), (33, 88), (33, 88)].map(empty));

        assert_eq!(until_stalled(&mut requests).count().now_or_never(), Some(3));
        // openraft would wait for the response to a request that was taken and not sent.
        assert_eq!(requests.count().now_or_never(), Some(1));
    }
}
