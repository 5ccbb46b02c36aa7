//! A background thread with a bounded request queue. Dropping the handle stops and joins the thread.

use std::sync::mpsc::{Receiver, SendError, SyncSender, sync_channel};
use std::thread::JoinHandle;

use crate::error::Error;

pub(crate) struct Background<T> {
    requests: Option<SyncSender<T>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Background<T> {
    /// Spawns `work`, which must return once its channel is closed. At most `requests_max` requests are
    /// queued.
    pub(crate) fn start(
        name: &str,
        requests_max: usize,
        work: impl FnOnce(Receiver<T>) + Send + 'static,
    ) -> Result<Self, Error> {
        let (requests, receiver) = sync_channel(requests_max);
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || work(receiver))
            .map_err(|error| Error::Engine(format!("{name} thread: {error}")))?;
        Ok(Self { requests: Some(requests), thread: Some(thread) })
    }

    /// Sends a best-effort request, which is dropped if the queue is full.
    pub(crate) fn try_send(&self, request: T) {
        if let Some(requests) = &self.requests {
            let _ = requests.try_send(request);
        }
    }

    /// Sends a request, blocking while the queue is full. Returns the request if the thread has exited.
    pub(crate) fn send(&self, request: T) -> Result<(), T> {
        match &self.requests {
            Some(requests) => requests.send(request).map_err(|SendError(request)| request),
            None => Err(request),
        }
    }

    /// Whether it is the calling thread.
    pub(crate) fn is_current(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| thread.thread().id() == std::thread::current().id())
    }

    /// Stops the thread without joining it.
    pub(crate) fn detach(mut self) {
        self.thread = None;
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.requests = None;
        // The thread may hold the last reference to the store, and so be the one that runs this drop.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            let _ = thread.join();
        }
    }
}
