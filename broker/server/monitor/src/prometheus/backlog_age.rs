//! A consumer's lag in time: the age of its oldest message that is undelivered or unacknowledged.
//!
//! Finding that message reads the stream. The result is kept for the next scrape, so a stalled consumer costs no further reads,
//! and an active one reads what its deliveries have just cached.

use std::collections::HashMap;

use levee_protocol::api::ConsumerInfo;
use levee_protocol::ids::{ConsumerName, GroupId, Seq};
use levee_protocol::subject::Filters;
use levee_protocol::time::{Nanos, Timestamp};
use levee_replica::stream::Replica;
use levee_runtime::clock;
use tokio::time::Instant;

/// The searches of the previous scrape and of the current one.
#[derive(Default)]
pub(super) struct BacklogAges {
    previous: HashMap<(GroupId, ConsumerName), Search>,
    current: HashMap<(GroupId, ConsumerName), Search>,
}

/// A search for the first matching message. There is none from `from` to before `next`.
struct Search {
    filters: Filters,
    from: Seq,
    next: Seq,
    /// The time of the message at `next`, once that is known to match.
    stored_at: Option<Timestamp>,
}

impl BacklogAges {
    /// The age as of `info`; zero without a backlog. `None` if the message is unreadable, or not found by the deadline.
    pub(super) fn age(
        &mut self,
        replica: &Replica,
        name: ConsumerName,
        info: &ConsumerInfo,
        deadline: Instant,
    ) -> Option<Nanos> {
        let from = match (info.num_ack_pending, info.num_pending) {
            (0, 0) => return Some(Nanos::ZERO),
            // Messages may wait in lanes, below the delivered position.
            (0, _) => {
                let waiting =
                    replica.read(|machine, _| machine.consumer(&name)?.ack_state().first_deferred());
                waiting.unwrap_or_else(|| info.delivered.stream_seq.next())
            }
            _ => info.ack_floor.stream_seq.next(),
        };
        let key = (replica.group_id(), name);
        let previous = self.previous.remove(&key);
        let mut search = replica.read(|machine, _| {
            let filters = machine.consumer(&key.1)?.filters();
            let applies =
                |known: &Search| *known.filters == *filters && (known.from..=known.next).contains(&from);
            Some(match previous.filter(applies) {
                Some(known) => Search {
                    stored_at: known.stored_at.filter(|_| machine.stored().contains(known.next)),
                    ..known
                },
                None => {
                    Search { filters: filters.iter().cloned().collect(), from, next: from, stored_at: None }
                }
            })
        })?;
        while search.stored_at.is_none() && clock::monotonic() < deadline && search.advance(replica) {}
        let age = search.stored_at.map(|stored_at| info.ts.since(stored_at));
        self.current.insert(key, search);
        age
    }

    /// Drops the searches of consumers that this scrape did not report.
    pub(super) fn end_scrape(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

impl Search {
    /// Reads one scan budget. False if there is no point in continuing.
    fn advance(&mut self, replica: &Replica) -> bool {
        let searched = replica.read_messages(|machine, view| {
            let view = view.budgeted(0);
            (machine.visible_with_expired().next_match(&self.filters, self.next, &view), view.resume_at())
        });
        match searched {
            (Ok(Some(record)), _) => (self.next, self.stored_at) = (record.seq, Some(record.timestamp)),
            (Err(_), Some(resume_at)) => self.next = self.next.max(resume_at),
            // The backlog has just been removed, or the read failed and the stream has reported that.
            (Ok(None), _) | (Err(_), None) => return false,
        }
        true
    }
}
