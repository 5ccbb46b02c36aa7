//! Hot path: turns a peer's send queue into the frames of one connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use levee_router::peer_queue::Link;
use tokio::sync::oneshot;

use crate::proto::{Frame, Identity, frame};

/// The request stream of one connection: a hello and, once the peer is validated, the link's queue.
pub(super) struct Outgoing {
    hello: Option<Identity>,
    admitted: Option<oneshot::Receiver<Arc<Link>>>,
    link: Option<Arc<Link>>,
    connection: u64,
}

impl Outgoing {
    pub(super) fn new(hello: Identity, admitted: oneshot::Receiver<Arc<Link>>, connection: u64) -> Self {
        Self { hello: Some(hello), admitted: Some(admitted), link: None, connection }
    }
}

impl Stream for Outgoing {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(Frame { body: Some(frame::Body::Hello(hello)) }));
        }
        if let Some(admitted) = &mut self.admitted {
            let Poll::Ready(link) = Pin::new(admitted).poll(cx) else { return Poll::Pending };
            self.admitted = None;
            self.link = link.ok();
        }
        let Some(link) = &self.link else { return Poll::Ready(None) };
        let taken = std::task::ready!(link.poll_take(self.connection, cx));
        Poll::Ready(taken.map(|records| Frame { body: Some(frame::Body::Records(records)) }))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use levee_protocol::ids::{AccountName, NodeId};
    use levee_router::peer_queue::FRAME_BYTES;
    use levee_router::{Router, peer_frames};

    use super::*;

    #[tokio::test]
    async fn any_number_of_subscriptions_is_synced_in_frames_of_the_usual_size() {
        const COUNT: usize = 30_000;
        let (router, link) = (Router::new(), Link::new(NodeId(2)));
        for at in 0..COUNT {
            router.local_interest().added(&AccountName::global(), format!("a.subject.{at}").as_bytes(), b"");
        }
        let (admit, admitted) = oneshot::channel();

        assert!(router.local_interest().attach(&link, 1));
        assert!(admit.send(Arc::clone(&link)).is_ok());

        let mut outgoing = Outgoing::new(Identity::default(), admitted, 1).skip(1);
        let mut received = 0;
        while received < COUNT + 1 {
            let Some(Frame { body: Some(frame::Body::Records(records)) }) = outgoing.next().await else {
                panic!("the link ended");
            };
            assert!(records.len() < 2 * FRAME_BYTES, "{} bytes", records.len());
            received += peer_frames::records(&records).count();
        }
        assert_eq!(link.pending(), 0, "producers have nothing to wait for");
    }
}
