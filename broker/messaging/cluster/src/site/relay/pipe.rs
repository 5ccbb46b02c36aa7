//! A byte stream in both directions between two servers of one cluster, with credit-based flow control. Both ends are alike.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::ids::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Relay;
use super::message::Message;
use crate::site::error::{Code, Failure};

/// The unread bytes of one direction. Enough for the short round trip inside a cluster.
const WINDOW_BYTES: usize = 1 << 20;
const DATA_BYTES_MAX: usize = 64 << 10;

/// The state of this server's end.
#[derive(Default)]
pub(super) struct Pipe {
    state: Mutex<State>,
    readable: Notify,
    writable: Notify,
}

#[derive(Default)]
struct State {
    received: VecDeque<Bytes>,
    /// How the incoming direction ended.
    ended: Option<Result<(), Failure>>,
    /// Sent bytes that the other end has not returned credit for.
    in_flight: usize,
    /// Why the outgoing direction has failed.
    stopped: Option<Failure>,
}

impl Pipe {
    pub(super) fn receive(&self, message: Message) {
        let mut state = self.state.lock();
        match message {
            Message::Data(data) if state.ended.is_none() => state.received.push_back(data),
            Message::Finish => drop(state.ended.get_or_insert(Ok(()))),
            Message::Reset(code) => drop(state.ended.get_or_insert(Err(Failure::Remote(code)))),
            Message::Credit(bytes) => state.in_flight = state.in_flight.saturating_sub(bytes as usize),
            Message::Stop(code) => drop(state.stopped.get_or_insert(Failure::Remote(code))),
            Message::Data(_) | Message::Advert(_) | Message::Open(_) => {}
        }
        self.wake(&state);
    }

    /// Fails both directions.
    pub(super) fn fail(&self, failure: &Failure) {
        let mut state = self.state.lock();
        state.ended.get_or_insert_with(|| Err(failure.clone()));
        state.stopped.get_or_insert_with(|| failure.clone());
        self.wake(&state);
    }

    fn wake(&self, state: &State) {
        if !state.received.is_empty() || state.ended.is_some() {
            self.readable.notify_one();
        }
        if state.in_flight < WINDOW_BYTES || state.stopped.is_some() {
            self.writable.notify_one();
        }
    }
}

/// Creates this server's end of a pipe. It is unregistered when both halves are dropped.
pub(super) fn register(relay: &Arc<Relay>, node: NodeId, id: u64) -> (PipeWriter, PipeReader) {
    let pipe = Arc::<Pipe>::default();
    relay.pipes.lock().insert((node, id), Arc::clone(&pipe));
    let end = Arc::new(End { relay: Arc::clone(relay), node, id, pipe });
    (PipeWriter { end: Arc::clone(&end), is_reset: false }, PipeReader { end, uncredited: 0 })
}

struct End {
    relay: Arc<Relay>,
    node: NodeId,
    id: u64,
    pipe: Arc<Pipe>,
}

impl End {
    /// A message that cannot be sent fails the pipe. The other end learns that from the gap.
    fn send(&self, message: &Message) {
        if let Err(failure) = self.relay.send(self.node, self.id, message) {
            self.pipe.fail(&failure);
        }
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.relay.pipes.lock().remove(&(self.node, self.id));
    }
}

pub(in crate::site) struct PipeWriter {
    end: Arc<End>,
    is_reset: bool,
}

impl PipeWriter {
    /// Writes all of `data`. Cancel safe: `data` keeps what was not written.
    pub(in crate::site) async fn write(&mut self, data: &mut Bytes) -> Result<(), Failure> {
        let End { relay, node, pipe, .. } = &*self.end;
        while !data.is_empty() {
            // Many pipes together could overflow the queue to the peer.
            if let Some(relieved) = relay.peers.wait_for_drain([*node]) {
                relieved.await;
            }
            match self.take_credit(data.len().min(DATA_BYTES_MAX))? {
                0 => pipe.writable.notified().await,
                bytes => self.end.send(&Message::Data(data.split_to(bytes))),
            }
        }
        Ok(())
    }

    pub(in crate::site) fn reset(&mut self, code: Code) {
        if !std::mem::replace(&mut self.is_reset, true) {
            self.end.send(&Message::Reset(code));
        }
    }

    fn take_credit(&self, wanted: usize) -> Result<usize, Failure> {
        let mut state = self.end.pipe.state.lock();
        if let Some(failure) = &state.stopped {
            return Err(failure.clone());
        }
        let bytes = wanted.min(WINDOW_BYTES - state.in_flight);
        state.in_flight += bytes;
        Ok(bytes)
    }
}

impl Drop for PipeWriter {
    fn drop(&mut self) {
        let stopped = self.end.pipe.state.lock().stopped.as_ref().map(Failure::code);
        match stopped {
            Some(code) => self.reset(code),
            None if self.is_reset => {}
            None => self.end.send(&Message::Finish),
        }
    }
}

pub(in crate::site) struct PipeReader {
    end: Arc<End>,
    /// Read bytes that no credit was returned for yet.
    uncredited: usize,
}

impl PipeReader {
    /// Appends the next chunk to `into`. Returns false at the clean end. Cancel safe.
    pub(in crate::site) async fn read(&mut self, into: &mut VecDeque<Bytes>) -> Result<bool, Failure> {
        let chunk = loop {
            {
                let mut state = self.end.pipe.state.lock();
                if let Some(chunk) = state.received.pop_front() {
                    break chunk;
                }
                if let Some(ended) = &state.ended {
                    return ended.clone().map(|()| false);
                }
            }
            self.end.pipe.readable.notified().await;
        };
        self.uncredited += chunk.len();
        if self.uncredited >= WINDOW_BYTES / 4 {
            self.end.send(&Message::Credit(std::mem::take(&mut self.uncredited) as u32));
        }
        into.push_back(chunk);
        Ok(true)
    }

    pub(in crate::site) fn stop(&mut self, code: Code) {
        let was_open = {
            let mut state = self.end.pipe.state.lock();
            state.received.clear();
            state.ended.replace(Err(Failure::Remote(code))).is_none()
        };
        if was_open {
            self.end.send(&Message::Stop(code));
        }
    }
}

impl Drop for PipeReader {
    fn drop(&mut self) {
        self.stop(Code::Closed);
    }
}
