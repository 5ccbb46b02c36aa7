//! Makes dead letters of the events that a stream's limits would remove, and counts those for which that is too late.
//!
//! | the trigger | saves |
//! |---|---|
//! | is stopped: paused, suspended, or holding its events | those past half of a limit, and the removed ones that it has in memory |
//! | delivers | those that are about to be removed, if they fail or keep later ones from being read |

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt as _;
use levee_protocol::api::AckReply;
use levee_protocol::time::Timestamp;

use super::{Dispatcher, Ended};
use crate::trigger::consumer;
use crate::trigger::deliver::Delivery;

/// How many events near a limit become dead letters at a time, besides `max_in_flight`.
const SAVING_MAX: usize = 64;

impl Dispatcher {
    /// Forgets and counts the events that the stream has removed, and finds out which it will remove soon.
    pub(super) fn check_limits(&mut self) {
        let events = self.attempts.returned().chain(self.inherited.iter().chain(self.held.keys()).copied());
        let Some(mut gone) = self.expiry.survey(&self.gateway, &self.route, events.collect()) else { return };
        self.is_paused = consumer::is_paused(&self.gateway, &self.route).unwrap_or(self.is_paused);
        if self.is_paused {
            self.progress.advance();
        }
        // An event in memory is still delivered or saved. A stop has no time limit, so it ends the events that a user has deleted.
        let (is_stopped, may_save) = (self.is_stopped(), self.may_pull());
        let is_kept = |seq: &u64| may_save && (!is_stopped || self.expiry.removed.contains(seq));
        let dropped: BTreeSet<u64> = self.waiting.seqs().filter(|seq| !is_kept(seq)).collect();
        gone.retain(|seq| !self.held.contains_key(seq) || dropped.contains(seq));
        self.progress.count_removed(gone.intersection(&self.expiry.removed).count() as u64);
        self.waiting.remove(&gone);
        for seq in gone {
            self.held.remove(&seq);
            self.inherited.remove(&seq);
            self.attempts.forget(seq);
        }

        self.is_near_limit = self.expiry.has_limits
            && if is_stopped {
                // Without any event, only a pull can show how old the next one is, also during a pause of the sink.
                let oldest = self.in_memory().chain(self.attempts.returned_with_times().next()).min();
                oldest.is_none_or(|(seq, time)| self.expiry.half.covers(seq, time))
            } else {
                self.in_memory().max().is_some_and(|(seq, time)| self.expiry.imminent.covers(seq, time))
            };
    }

    /// Ends the delays of the events near a limit, which could outlast them.
    pub(super) fn recall_expiring(&mut self) {
        let (is_stopped, stuck) = (self.is_stopped(), self.waiting.stuck());
        let expiring = self.attempts.returned_with_times().filter(|(seq, time)| {
            let horizon =
                if is_stopped || stuck == Some(*seq) { self.expiry.half } else { self.expiry.imminent };
            horizon.covers(*seq, *time)
        });
        let seqs: Vec<u64> = expiring.map(|(seq, _)| seq).collect();
        for seq in seqs {
            self.recall(seq);
        }
    }

    /// Makes dead letters of the waiting events that are in danger.
    pub(super) fn save_expiring(&mut self) {
        if !self.expiry.has_limits || self.waiting.is_empty() {
            return;
        }
        let (is_stopped, stuck, is_behind) = (self.is_stopped(), self.waiting.stuck(), self.is_near_limit);
        if !(is_stopped || stuck.is_some() || is_behind) || !self.may_pull() {
            return;
        }
        while !self.is_busy_saving() {
            let expiry = &self.expiry;
            let is_due = |one: &Delivery| {
                if is_stopped || stuck == Some(one.seq) {
                    expiry.half.covers(one.seq, one.time) || expiry.removed.contains(&one.seq)
                } else {
                    is_behind && expiry.imminent.covers(one.seq, one.time)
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
