//! Batches the deliveries and settlements since the last progress report into runs.
//!
//! Hot path: one comparison and one addition for most deliveries and acks. A steady consumer reports a few
//! dozen bytes regardless of the number of messages.

use std::collections::BTreeMap;

use levee_protocol::command::ConsumerProgress;
use levee_protocol::command::progress::{DeadMessage, DeliveredRun, SettledRun, Settlement};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};

use crate::consumer::settle::Sent;

/// Deliveries within this interval are recorded with one timestamp.
const SAME_TIME: Nanos = Nanos::from_millis(10);

/// The progress since the last report.
#[derive(Debug, Default)]
pub(crate) struct ProgressBatch {
    deferred: Vec<Seq>,
    delivered: Vec<DeliveredRun>,
    through: Seq,
    waits: BTreeMap<Seq, Timestamp>,
    dead: Vec<DeadMessage>,
    settled: Vec<SettledRun>,
    events: u64,
}

impl ProgressBatch {
    pub(crate) fn delivered(&mut self, sent: Sent) {
        self.events += 1;
        if !self.waits.is_empty() {
            self.waits.remove(&sent.seq);
        }
        if let Some(run) = self.delivered.last_mut()
            && run.attempt == sent.attempt
            && run.count < u32::MAX
            && run.first_seq.0 + u64::from(run.count) == sent.seq.0
            && run.first_consumer_seq + u64::from(run.count) == sent.consumer_seq
            && sent.at.since(run.at) < SAME_TIME
        {
            run.count += 1;
            return;
        }
        self.delivered.push(DeliveredRun {
            first_consumer_seq: sent.consumer_seq,
            first_seq: sent.seq,
            count: 1,
            attempt: sent.attempt,
            at: sent.at,
        });
    }

    /// Records only the latest delivery, which suffices if there are no acks and consuming removes no
    /// messages.
    pub(crate) fn delivered_last(&mut self, sent: Sent) {
        self.delivered.clear();
        self.delivered(sent);
        // The stream may have interest retention when this is applied; earlier messages must then be removed
        // too.
        self.through = sent.seq;
    }

    /// Records that every message up to `seq` was delivered or does not match the consumer.
    pub(crate) fn through(&mut self, seq: Seq) {
        self.events += 1;
        self.through = seq;
    }

    /// Records that a message's ack wait starts at `at`.
    pub(crate) fn waits(&mut self, seq: Seq, at: Timestamp) {
        self.events += 1;
        self.waits.insert(seq, at);
    }

    pub(crate) fn deferred(&mut self, seq: Seq) {
        self.events += 1;
        self.deferred.push(seq);
    }

    pub(crate) fn mark_dead(&mut self, message: DeadMessage) {
        self.events += 1;
        self.dead.push(message);
    }

    pub(crate) fn settled(&mut self, seq: Seq, how: Settlement) {
        self.events += 1;
        match self.settled.last_mut() {
            Some(run) if run.how == how && how == Settlement::AckedAll => {
                run.first = run.first.max(seq);
                run.last = run.first;
            }
            Some(run) if run.how == how && run.last.next() == seq => run.last = seq,
            _ => self.settled.push(SettledRun { first: seq, last: seq, how }),
        }
    }

    /// The number of events since the last report.
    pub(crate) fn events(&self) -> u64 {
        self.events
    }

    /// Whether the batch holds only deferrals, first deliveries and acks of single messages.
    pub(crate) fn is_routine(&self) -> bool {
        self.waits.is_empty()
            && self.dead.is_empty()
            && self.delivered.iter().all(|run| run.attempt == 1)
            && self.settled.iter().all(|run| run.how == Settlement::Acked)
            && (self.through == Seq::NONE
                || self.delivered.last().is_some_and(|run| run.first_seq == self.through))
    }

    pub(crate) fn has_settlements(&self) -> bool {
        !self.settled.is_empty()
    }

    pub(crate) fn take(&mut self, name: &ConsumerName, incarnation: u64) -> Option<ConsumerProgress> {
        if self.events == 0 {
            return None;
        }
        self.events = 0;
        self.omit_needless_deferrals();
        Some(ConsumerProgress {
            name: name.clone(),
            incarnation,
            passed: std::mem::take(&mut self.deferred),
            delivered: std::mem::take(&mut self.delivered),
            through: std::mem::take(&mut self.through),
            waits: std::mem::take(&mut self.waits).into_iter().collect(),
            dead: std::mem::take(&mut self.dead),
            settled: std::mem::take(&mut self.settled),
        })
    }

    /// Omits the deferral of a message that this report also delivers before any later one. The ledger takes such a delivery for
    /// that of a new message, so the message would stay deferred, and the next leader would deliver it again despite its ack.
    fn omit_needless_deferrals(&mut self) {
        let mut runs = self.delivered.iter().peekable();
        self.deferred.retain(|seq| {
            // Finds the first run that reaches the message.
            while runs.next_if(|run| run.first_seq.0 + u64::from(run.count) <= seq.0).is_some() {}
            runs.peek().is_none_or(|run| seq.0 < run.first_seq.0)
        });
    }
}
