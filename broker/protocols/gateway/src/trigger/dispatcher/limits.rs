//! Makes dead letters of the events for which a stream's limits wait.
//!
//! | the trigger | saves an event that is due |
//! |---|---|
//! | is stopped: paused, suspended, or holding its events | at once |
//! | delivers | if it fails, or has not had its turn after a grace period |

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt as _;
use levee_protocol::api::AckReply;
use levee_protocol::time::Timestamp;

use super::{Dispatcher, Ended};
use crate::trigger::consumer;
use crate::trigger::deliver::Delivery;

/// How many events past a limit become dead letters at a time, besides `max_in_flight`.
const SAVING_MAX: usize = 64;

impl Dispatcher {
    /// Forgets the events that the stream has removed, and finds out which are due.
    pub(super) fn check_limits(&mut self) {
        let events = self.attempts.returned().chain(self.inherited.iter().chain(self.held.keys()).copied());
        let Some(mut gone) = self.expiry.survey(&self.gateway, &self.route, events.collect()) else { return };
        self.is_paused = consumer::is_paused(&self.gateway, &self.route).unwrap_or(self.is_paused);
        if self.is_paused {
            self.progress.advance();
        }
        // An event in memory is still delivered. A stop has no time limit, so it ends the events that a user has deleted.
        let is_stopped = self.is_stopped();
        let drops_waiting = is_stopped || !self.may_pull();
        let dropped: BTreeSet<u64> = self.waiting.seqs().filter(|_| drops_waiting).collect();
        gone.retain(|seq| !self.held.contains_key(seq) || dropped.contains(seq));
        self.waiting.remove(&gone);
        for seq in gone {
            self.held.remove(&seq);
            self.inherited.remove(&seq);
            self.attempts.forget(seq);
        }

        // Without any event, only a pull can show whether the next one is due, also during a pause of the sink.
        let may_be_due = {
            let mut known = self.in_memory().chain(self.attempts.returned_with_times()).peekable();
            known.peek().is_none() || known.any(|(seq, time)| self.expiry.due.covers(seq, time))
        };
        self.pulls_to_save = is_stopped && self.expiry.awaited.is_some() && may_be_due;
    }

    /// Ends the delays of the events that are due.
    pub(super) fn recall_expiring(&mut self) {
        let due =
            self.attempts.returned_with_times().filter(|(seq, time)| self.expiry.due.covers(*seq, *time));
        // The times of inherited events are unknown.
        let is_awaited = self.expiry.awaited.is_some_and(|seq| self.inherited.contains(&seq.0));
        let inherited = self.inherited.iter().copied().filter(|_| is_awaited);
        let seqs: Vec<u64> = due.map(|(seq, _)| seq).chain(inherited).collect();
        for seq in seqs {
            self.recall(seq);
        }
    }

    /// Makes dead letters of the waiting events that cannot be delivered in time.
    pub(super) fn save_expiring(&mut self) {
        if self.expiry.awaited.is_none() || self.waiting.is_empty() || !self.may_pull() {
            return;
        }
        let (is_stopped, stuck) = (self.is_stopped(), self.waiting.stuck());
        while !self.is_busy_saving() {
            let expiry = &self.expiry;
            let is_due = |one: &Delivery| {
                if is_stopped || stuck == Some(one.seq) {
                    expiry.due.covers(one.seq, one.time)
                } else {
                    expiry.is_too_late(one.seq, one.time)
                }
            };
            let Some(delivery) = self.waiting.pop_if(is_due) else { return };
            self.save(delivery);
        }
    }

    /// Begins to make a dead letter of an event that is not in the queue.
    pub(super) fn save(&mut self, delivery: Delivery) {
        let seq = delivery.seq;
        if self.mandate.withholds(&delivery.subject) {
            self.progress.metrics.withheld.increment(1);
            return self.finish(seq);
        }
        let (gateway, route, progress) =
            (Arc::clone(&self.gateway), Arc::clone(&self.route), Arc::clone(&self.progress));
        let (journal, may_send) = (Arc::clone(&self.attempts.journal), self.mandate.covers(&self.route));
        let saving = async move {
            let sink = route.trigger.value.dead_letter_sink.as_ref().filter(|_| may_send);
            Ended::Saving(seq, delivery.save(sink, &gateway, &route, &progress, &journal).await)
        };
        self.in_flight.push(saving.boxed());
    }

    /// Whether events may wait for their turn to be saved, and so must stay in memory.
    pub(super) fn is_busy_saving(&self) -> bool {
        self.in_flight.len() >= self.route.trigger.value.max_in_flight as usize + SAVING_MAX
    }

    /// Whether events wait for an unknown time, without using up their retries.
    fn is_stopped(&self) -> bool {
        self.is_paused
            || self.mandate.may_only_save(&self.route)
            || self.attempts.is_paused_for_long()
            || (self.route.holds && (self.waiting.is_holding() || self.progress.keeps_failing()))
    }

    /// The sequences of the events that wait or are in flight, and when each was stored.
    fn in_memory(&self) -> impl Iterator<Item = (u64, Timestamp)> {
        self.held.iter().filter_map(|(seq, reply)| Some((*seq, AckReply::parse(reply)?.timestamp)))
    }
}
