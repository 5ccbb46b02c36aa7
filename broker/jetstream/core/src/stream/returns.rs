//! Returns a settled message to one consumer, which then delivers it as if for the first time
//! (broker/design/consumers.md). Feature level 5.

use levee_protocol::api::consumer_return::Returned;
use levee_protocol::api::{AckPolicy, ApiError};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;

use super::StreamMachine;
use super::outcome::{Event, Outcome, Reply};
use crate::consumer::Ledger;
use crate::old_rules::Rules;

/// The most returned messages that one consumer has open, and the most receipts. Each is a part of its ledger.
const RETURNED_MAX: usize = 10_000;

impl StreamMachine {
    /// The command that returns a message, or why there is none. The leader checks the message here, so that applying reads nothing.
    ///
    /// The command's reply is [`Reply::Reset`], or [`Reply::None`] if the consumer has not settled the message.
    pub fn return_command(
        &self,
        name: &ConsumerName,
        record: &Record,
        now: Timestamp,
    ) -> Result<StreamCommand, ApiError> {
        if self.site().is_frozen() {
            return Err(self.site().frozen_error());
        }
        let (seq, ledger) = (record.seq, self.consumer(name).ok_or_else(ApiError::consumer_not_found)?);
        if !ledger.wants(&record.subject) {
            return Err(ApiError::invalid_reset("the consumer's filters do not match the message"));
        }
        Ok(StreamCommand::Return { now, name: name.clone(), incarnation: ledger.incarnation(), seq })
    }

    /// The response that a return would get now. `letter_mark` is that of the request.
    pub fn would_return(
        &self,
        name: &ConsumerName,
        record: &Record,
        letter_mark: Option<u64>,
        now: Timestamp,
    ) -> Result<Returned, ApiError> {
        self.return_command(name, record, now)?;
        // A consumer settles an expired message without delivering it.
        if self.is_expired(record.seq, &record.borrowed(), now) {
            return Err(ApiError::no_message_found());
        }
        let ledger = self.consumer(name).ok_or_else(ApiError::consumer_not_found)?;
        let is_settled = self.needs_return(ledger, record.seq)?;
        // Without a receipt, the consumer may only have been created again or reset behind the message.
        let has_receipt =
            |after| ledger.ack_state.receipts.iter().any(|(seq, mark)| *seq == record.seq && *mark > after);
        let finished = is_settled && letter_mark.is_some_and(has_receipt);
        Ok(Returned { duplicate: finished || !is_settled, finished })
    }

    pub(super) fn apply_return(&mut self, name: &ConsumerName, incarnation: u64, seq: Seq) -> Outcome {
        let ledger = self
            .consumer(name)
            .filter(|ledger| ledger.incarnation() == incarnation && self.level.has_returns());
        match ledger.ok_or_else(ApiError::not_available).and_then(|ledger| self.needs_return(ledger, seq)) {
            Ok(true) => {}
            Ok(false) => return Outcome::reply(Reply::None),
            Err(error) => return Outcome::reply(Reply::Rejected(error)),
        }
        let marks = &mut self.consumers.get_mut(name).expect("it was found above").ack_state;
        marks.reopen(seq, self.clock.0.unsigned_abs().max(marks.last_return.saturating_add(1)));
        if self.level.keeps_receipts() {
            if marks.receipts.len() >= RETURNED_MAX {
                marks.receipts.pop_front();
            }
            marks.receipts.push_back((seq, marks.last_return));
        }
        let mut outcome = Outcome::reply(Reply::Reset { seq });
        outcome.events.push(Event::ConsumerUpdated { name: name.clone() });
        outcome
    }

    fn needs_return(&self, ledger: &Ledger, seq: Seq) -> Result<bool, ApiError> {
        let marks = &ledger.ack_state;
        if self.site().is_frozen() {
            Err(self.site().frozen_error())
        } else if !self.is_kept(seq) {
            Err(ApiError::no_message_found())
        } else if ledger.config.ack_policy != AckPolicy::Explicit {
            Err(ApiError::invalid_reset("the consumer's ack policy is not explicit"))
        } else if marks.dead.contains_key(&seq) {
            // Its dead letter may be stored already. The leader is about to settle it, and the request is retried.
            Err(ApiError::not_available())
        } else if marks.exhausted.contains_key(&seq) {
            // A late ack may be on its way into the log, and would settle it there alone.
            Err(ApiError::invalid_reset(
                "the message has exceeded max_deliver without becoming a dead letter",
            ))
        } else if ledger.needs_if_wanted(seq) {
            Ok(false)
        } else if seq > marks.delivered.stream {
            Err(ApiError::invalid_reset("the consumer has not reached the message, and is going to skip it"))
        } else if marks.returned.len() >= RETURNED_MAX {
            Err(ApiError::consumer_extension_invalid(format_args!(
                "the consumer has {RETURNED_MAX} returned messages; its workers must process some first"
            )))
        } else {
            Ok(true)
        }
    }
}
