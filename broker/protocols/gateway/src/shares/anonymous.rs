//! The memory of requests that have not authenticated. They have no account to tell them apart, and a signed webhook is
//! among them until its body is complete. So when the budget is full, the oldest request is evicted rather than the newest
//! refused: stalled uploads make room for one that is sent at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_runtime::tasks::Stop;
use parking_lot::Mutex;

use crate::metrics;
use crate::problem::Problem;

#[derive(Default)]
pub(crate) struct Anonymous(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    capacity: usize,
    used: usize,
    /// The bytes of each and its signal, oldest first.
    by_age: BTreeMap<u64, (usize, Stop)>,
    next_id: u64,
}

impl Anonymous {
    pub(super) fn configure(&self, capacity: usize) {
        self.0.lock().capacity = capacity;
    }

    pub(crate) fn admit(&self, bytes: usize) -> Ticket {
        let evicted = Stop::new();
        let id = {
            let mut requests = self.0.lock();
            let id = requests.next_id;
            requests.next_id += 1;
            requests.by_age.insert(id, (0, evicted.clone()));
            id
        };
        let ticket = Ticket { requests: Arc::clone(&self.0), id, evicted };
        ticket.grow(bytes);
        ticket
    }
}

/// The memory of one request, until this is dropped.
pub(crate) struct Ticket {
    requests: Arc<Mutex<Requests>>,
    id: u64,
    evicted: Stop,
}

impl Ticket {
    pub(crate) fn grow(&self, by: usize) {
        let mut requests = self.requests.lock();
        let Some((bytes, _)) = requests.by_age.get_mut(&self.id) else { return };
        *bytes += by;
        requests.used += by;
        while requests.used > requests.capacity
            && let Some((_, (bytes, evicted))) = requests.by_age.pop_first()
        {
            requests.used -= bytes;
            evicted.stop();
        }
    }

    /// Resolves when the request has to give up its memory. Cancel safe.
    pub(crate) async fn evicted(&self) -> Problem {
        self.evicted.stopped().await;
        metrics::share_exhausted("", "unauthenticated_requests").increment(1);
        Problem::unavailable("too many unauthenticated requests are in flight, and this was the oldest")
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut requests = self.requests.lock();
        if let Some((bytes, _)) = requests.by_age.remove(&self.id) {
            requests.used -= bytes;
        }
    }
}
