//! Buffers requests for consumers that have no driver yet. A new leader builds its drivers one at a time, and
//! retries later after a read error.

use std::collections::HashMap;

use levee_protocol::ids::ConsumerName;

use crate::consumer::driver::Request;

/// The limit for all consumers together. Further requests and acks are offered again later.
const BUFFERED_MAX: usize = 1024;

/// Requests and acks that wait for the drivers of one stream's consumers.
#[derive(Default)]
pub(crate) struct StartupBuffer {
    waiting: HashMap<ConsumerName, Vec<Request>>,
    count: usize,
    is_closed: bool,
}

impl StartupBuffer {
    /// Buffers a request until the driver exists. Returns false if the buffer is full or closed.
    #[must_use]
    pub(crate) fn push(&mut self, consumer: &ConsumerName, request: Request) -> bool {
        let has_place = self.has_capacity();
        if has_place {
            self.count += 1;
            self.waiting.entry(consumer.clone()).or_default().push(request);
        }
        has_place
    }

    /// Takes all requests buffered for a consumer.
    pub(crate) fn take(&mut self, consumer: &ConsumerName) -> Vec<Request> {
        let requests = self.waiting.remove(consumer).unwrap_or_default();
        self.count -= requests.len();
        requests
    }

    /// Whether the drivers have all requests, and have not ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.count == 0 && !self.is_closed
    }

    pub(crate) fn has_capacity(&self) -> bool {
        !self.is_closed && self.count < BUFFERED_MAX
    }

    /// Closes the buffer because no more drivers will be built. Returns the remaining requests.
    pub(crate) fn close(&mut self) -> Vec<Request> {
        let left = std::mem::replace(self, Self { is_closed: true, ..Self::default() });
        left.waiting.into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use levee_router::Inbound;

    use super::*;
    use crate::consumer::driver::RequestKind;

    fn name(text: &str) -> ConsumerName {
        ConsumerName::parse(text).expect("a valid name")
    }

    fn ack() -> Request {
        Request::new(RequestKind::Ack, Inbound::default())
    }

    #[test]
    fn each_driver_gets_its_buffered_requests_once() {
        let mut early = StartupBuffer::default();
        for consumer in ["a", "b", "a"] {
            assert!(early.push(&name(consumer), ack()));
        }

        assert_eq!(early.take(&name("a")).len(), 2);
        assert_eq!(early.take(&name("a")).len(), 0);
        assert_eq!(early.close().len(), 1);
        assert!(!early.push(&name("a"), ack()), "no driver comes");
    }

    #[test]
    fn the_buffer_is_bounded_and_taking_frees_capacity() {
        let mut early = StartupBuffer::default();
        for number in 0..BUFFERED_MAX {
            assert!(early.push(&name(&format!("c{}", number % 2)), ack()));
        }

        assert!(!early.push(&name("c0"), ack()));
        early.take(&name("c1"));
        assert!(early.push(&name("c0"), ack()));
    }
}
