//! A transport that counts the requests of the tests' group.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use levee_protocol::ids::NodeId;
use levee_raft::transport::{Frame, Lane, Receiver, ResponseFuture};
use levee_raft::{LocalTransport, Transport};

use crate::groups::GROUP;

pub(crate) struct Counting(pub(crate) Arc<LocalTransport>, pub(crate) Arc<AtomicUsize>);

impl Transport for Counting {
    fn start(&self, receiver: Weak<dyn Receiver>) {
        self.0.start(receiver);
    }

    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture {
        self.1.fetch_add(usize::from(frame.group == GROUP), Ordering::Relaxed);
        self.0.call(to, lane, frame)
    }

    fn stop(&self) {
        self.0.stop();
    }
}
