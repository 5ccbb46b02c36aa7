//! Reply subjects that a client received with requests and may respond to, even without publish permission.
//!
//! The set is bounded in bytes. If a client receives many requests and answers few, the oldest reply subjects
//! are evicted first. They would expire next anyway, because all entries of a client have the same TTL.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;

use super::Responses;

/// The open reply subjects of one client. Times are durations since an arbitrary fixed instant.
#[derive(Debug)]
pub struct Replies {
    max: u64,
    expires: Option<Duration>,
    open: HashMap<Arc<[u8]>, Open, RandomState>,
    /// Oldest first, each with a generation number that identifies stale entries.
    order: VecDeque<(u64, Arc<[u8]>)>,
    bytes: usize,
    generation: u64,
}

#[derive(Debug)]
struct Open {
    generation: u64,
    left: u64,
    received_at: Duration,
}

impl Replies {
    /// Creates an empty set.
    #[must_use]
    pub fn new(responses: Responses) -> Self {
        Self {
            max: u64::try_from(responses.max).unwrap_or(u64::MAX),
            expires: u64::try_from(responses.expires.0).ok().map(Duration::from_nanos),
            open: HashMap::default(),
            order: VecDeque::new(),
            bytes: 0,
            generation: 0,
        }
    }

    /// Records the reply subject of a received request. If it is already open, its count and TTL are reset.
    pub fn insert(&mut self, reply: &[u8], now: Duration) {
        self.generation += 1;
        let open = Open { generation: self.generation, left: self.max, received_at: now };
        let key = match self.open.get_key_value(reply) {
            Some((known, _)) => Arc::clone(known),
            None => {
                self.bytes += cost(reply);
                Arc::from(reply)
            }
        };
        self.order.push_back((open.generation, Arc::clone(&key)));
        self.open.insert(key, open);
        self.evict(now);
    }

    /// Whether one more message may be published to `reply`. If so, the message counts against the limit.
    pub fn take(&mut self, reply: &[u8], now: Duration) -> bool {
        let expires = self.expires;
        let Some(open) = self.open.get_mut(reply) else { return false };
        let allowed = open.left > 0 && !is_expired(open, expires, now);
        open.left = open.left.saturating_sub(1);
        if !allowed || open.left == 0 {
            self.close(reply);
        }
        allowed
    }

    /// The number of open reply subjects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether no reply subject is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Evicts entries that have expired, were answered, or exceed the byte limit.
    fn evict(&mut self, now: Duration) {
        while let Some((number, reply)) = self.order.front() {
            match self.open.get(reply).filter(|open| open.generation == *number) {
                Some(open) if self.bytes <= BYTES_MAX && !is_expired(open, self.expires, now) => break,
                Some(_) => {
                    let reply = Arc::clone(reply);
                    self.close(&reply);
                }
                None => {}
            }
            self.order.pop_front();
        }
        // Compacts answered entries that are stuck behind one that is never answered.
        if self.order.len() > 2 * self.open.len() + ORDER_SLACK {
            self.order.retain(|(number, reply)| {
                self.open.get(reply).is_some_and(|open| open.generation == *number)
            });
        }
    }

    fn close(&mut self, reply: &[u8]) {
        if self.open.remove(reply).is_some() {
            self.bytes -= cost(reply);
        }
    }
}

fn is_expired(open: &Open, expires: Option<Duration>, now: Duration) -> bool {
    expires.is_some_and(|expires| now.saturating_sub(open.received_at) > expires)
}

/// The memory cost of an open reply subject: its text plus its table and queue entries.
fn cost(reply: &[u8]) -> usize {
    reply.len() + 128
}

/// Memory limit per client: about 50,000 reply subjects of typical length.
const BYTES_MAX: usize = 8 << 20;
const ORDER_SLACK: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Nanos;
    use proptest::prelude::*;

    const MS: Duration = Duration::from_millis(1);

    fn replies(max: i64, expires_ms: i64) -> Replies {
        Replies::new(Responses { max, expires: Nanos::from_millis(expires_ms) })
    }

    #[test]
    fn a_request_is_answered_as_often_as_allowed_and_in_time() {
        let mut replies = replies(2, 100);

        replies.insert(b"a", MS);
        replies.insert(b"b", MS);

        assert!(replies.take(b"a", 50 * MS));
        assert!(replies.take(b"a", 101 * MS));
        assert!(!replies.take(b"a", 101 * MS), "at most two responses");
        assert!(!replies.take(b"b", 102 * MS), "too late");
        assert!(!replies.take(b"c", MS), "never requested");
        assert!(replies.is_empty() && replies.bytes == 0);
    }

    #[test]
    fn a_reused_reply_subject_resets_its_limits() {
        let mut replies = replies(1, 100);

        replies.insert(b"a", MS);
        replies.insert(b"a", 90 * MS);
        assert!(replies.take(b"a", 150 * MS));
        assert!(!replies.take(b"a", 150 * MS));

        replies.insert(b"a", 160 * MS);
        assert!(replies.take(b"a", 200 * MS));
    }

    #[test]
    fn without_limits_it_stays_open() {
        let mut replies = replies(-1, -1);

        replies.insert(b"a", MS);

        assert!((0..1000).all(|day| replies.take(b"a", day * Duration::from_secs(86_400))));
    }

    #[test]
    fn unanswered_requests_are_evicted_oldest_first() {
        let mut replies = replies(-1, -1);
        let reply = |number: u32| number.to_string().into_bytes();

        for number in 0..200_000 {
            replies.insert(&reply(number), MS);
        }

        assert!(replies.bytes <= BYTES_MAX && replies.len() > 50_000);
        assert!(!replies.take(&reply(0), MS) && replies.take(&reply(199_999), MS));
    }

    #[test]
    fn an_unanswered_request_does_not_pin_answered_queue_entries() {
        let mut replies = replies(1, -1);
        replies.insert(b"never", MS);

        for number in 0..10_000_u32 {
            replies.insert(&number.to_le_bytes(), MS);
            assert!(replies.take(&number.to_le_bytes(), MS));
        }

        assert!(replies.order.len() < 100 && replies.len() == 1);
    }

    proptest! {
        /// Compares with a model: a list that is searched from the end.
        #[test]
        fn replies_match_a_list_model(
            max in 1_i64..4,
            steps in prop::collection::vec((0_u8..4, prop::bool::ANY, 0_u32..40), 0..60),
        ) {
            let mut replies = replies(max, 100);
            let mut model: Vec<(u8, i64, Duration)> = Vec::new();
            let mut now = Duration::ZERO;
            for (name, is_request, later) in steps {
                now += later * MS;
                if is_request {
                    replies.insert(&[name], now);
                    model.push((name, max, now));
                    continue;
                }
                let known = model.iter_mut().rev().find(|(known, ..)| *known == name);
                let expected = known.is_some_and(|(_, left, at)| {
                    let allowed = *left > 0 && now - *at <= 100 * MS;
                    *left = if allowed { *left - 1 } else { 0 };
                    allowed
                });
                prop_assert_eq!(replies.take(&[name], now), expected);
                prop_assert_eq!(replies.bytes, replies.open.keys().map(|reply| cost(reply)).sum::<usize>());
            }
        }
    }
}
