//! InitProducerId and EndTxn, and what becomes of a transaction that a partition has open.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    EndTxnRequest, EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse,
};
use levee_protocol::transaction::{TransactionId, Verdict};
use serde::{Deserialize, Serialize};

use super::Transactions;
use super::record::{Producer, State, TransactionRecord};
use crate::context::Context;
use crate::messages::require;
use crate::{Caller, Response, Topics};

/// From this version on, EndTxn bumps the epoch (KIP-890).
const END_BUMPS_SINCE: i16 = 5;

/// Asks what becomes of a transaction. The sender must have found it open before it asks.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Resolve {
    /// The transactional id.
    pub name: String,
    /// The transaction.
    pub id: TransactionId,
    /// Whether to abort it, in all its partitions, unless it is decided.
    pub aborts: bool,
}

impl Transactions {
    pub(crate) fn init(
        &mut self,
        cx: &mut Context,
        caller: &Caller,
        request: &InitProducerIdRequest,
    ) -> Result<(), ResponseError> {
        let name = request.transactional_id.as_ref().map_or("", |name| name.as_str());
        caller.check_transaction(name)?;
        let timeout_ms = request.transaction_timeout_ms;
        require(
            (1..=cx.transaction_timeout_ms_max).contains(&timeout_ms),
            ResponseError::InvalidTransactionTimeout,
        )?;
        // A producer that recovers from an error says who it is, so that it cannot fence its successor (KIP-360).
        let own = Some(Producer::of(request.producer_id.0, request.producer_epoch)).filter(|own| own.id >= 0);
        match self.records.get(name) {
            None => self.create(cx, name, timeout_ms)?,
            Some(record) if own.is_some() && own == record.previous && !record.is_outdated(cx) => {}
            Some(record) => {
                require(own.is_none_or(|own| may_renew(cx, record, own)), ResponseError::ProducerFenced)?;
                self.update(cx, name, |record| {
                    match record.state() {
                        State::Ongoing => record.decide(Verdict::Abort),
                        State::PrepareCommit | State::PrepareAbort => {}
                        State::Empty | State::CompleteCommit | State::CompleteAbort => {
                            record.set_state(State::Empty)
                        }
                    }
                    record.bump(cx, own);
                    record.timeout_ms = timeout_ms;
                });
            }
        }
        let Producer { id, epoch } = self.records[name].producer;
        let response =
            InitProducerIdResponse::default().with_producer_id(id.into()).with_producer_epoch(epoch as i16);
        let refusal = init_refusal(caller.version, ResponseError::ConcurrentTransactions);
        self.respond_when_complete(cx, name, Response::InitProducerId(response), Some(refusal));
        Ok(())
    }

    /// Needs nothing of the connection, so Flink can commit from a new one, and in another version.
    pub(crate) fn end(
        &mut self,
        cx: &mut Context,
        caller: &Caller,
        request: &EndTxnRequest,
        topics: &dyn Topics,
    ) -> Result<(), ResponseError> {
        let name = request.transactional_id.as_str();
        caller.check_transaction(name)?;
        let (record, producer) =
            (self.find(name)?, Producer::of(request.producer_id.0, request.producer_epoch));
        let verdict = if request.committed { Verdict::Commit } else { Verdict::Abort };
        let (state, bumps) = (record.state(), caller.version >= END_BUMPS_SINCE);
        let is_previous = record.previous == Some(producer);
        match state.verdict().filter(|_| record.is_written_by(producer)) {
            Some(Verdict::Commit) if is_previous => {
                require(request.committed, ResponseError::InvalidTxnState)?
            }
            // The abort may have been the coordinator's. Only the newer protocol can tell the producer its next epoch.
            Some(Verdict::Abort) if is_previous => {
                require(!request.committed && bumps, ResponseError::ProducerFenced)?
            }
            Some(decided) => {
                record.check(cx, producer)?;
                require(decided == verdict, ResponseError::InvalidTxnState)?;
            }
            None => {
                record.check(cx, producer)?;
                require(!state.is_ending(), ResponseError::ConcurrentTransactions)?;
                // A producer aborts also if it does not know whether its first request has arrived.
                require(state == State::Ongoing || !request.committed, ResponseError::InvalidTxnState)?;
                if request.committed && has_lost_records(record, topics)? {
                    self.update(cx, name, |record| record.force_abort(cx));
                    return Err(ResponseError::ProducerFenced);
                }
                self.update(cx, name, |record| {
                    record.begin(cx);
                    record.decide(verdict);
                    if bumps {
                        record.bump(cx, Some(producer));
                    }
                });
            }
        }
        let Producer { id, epoch } = self.records[name].producer;
        let mut response = EndTxnResponse::default();
        if bumps {
            (response.producer_id, response.producer_epoch) = (id.into(), epoch as i16);
        }
        // The decision stands even if a partition is slow to get it. After an error, an application would write the records again.
        self.respond_when_complete(cx, name, Response::EndTxn(response), None);
        Ok(())
    }

    /// `None` while it is ongoing. An earlier transaction has ended in all its partitions, where another end changes nothing. So
    /// one that is unknown can only be open if the coordinator has lost it.
    pub(crate) fn resolve(
        &mut self,
        cx: &Context,
        Resolve { name, id, aborts }: &Resolve,
    ) -> Option<Verdict> {
        match self.records.get(name).filter(|record| record.id == *id).map(TransactionRecord::state) {
            Some(State::Ongoing) if *aborts => {
                self.update(cx, name, |record| record.force_abort(cx));
                Some(Verdict::Abort)
            }
            Some(State::Ongoing) => None,
            state => Some(state.and_then(State::verdict).unwrap_or(Verdict::Abort)),
        }
    }
}

/// Whether no other client has taken the id from this one.
fn may_renew(cx: &Context, record: &TransactionRecord, own: Producer) -> bool {
    let is_ahead =
        record.is_outdated(cx) && own.id == record.producer.id && own.epoch > record.producer.epoch;
    own == record.producer || Some(own) == record.previous || is_ahead
}

/// Whether a partition has been promoted, restored or recovered, and so has aborted its part of the transaction.
fn has_lost_records(record: &TransactionRecord, topics: &dyn Topics) -> Result<bool, ResponseError> {
    for added in &record.partitions {
        match topics.log(&added.topic, added.partition) {
            Some(log) if log.lineage.last_loss() != added.last_loss => return Ok(true),
            Some(_) => {}
            None => require(topics.is_known(&added.topic), ResponseError::CoordinatorLoadInProgress)?,
        }
    }
    Ok(false)
}

pub(crate) fn init_refusal(version: i16, error: ResponseError) -> Response {
    let response = InitProducerIdResponse::default().with_producer_epoch(-1);
    Response::InitProducerId(response.with_error_code(code(error, version >= 4)))
}

pub(crate) fn end_refusal(version: i16, error: ResponseError) -> Response {
    Response::EndTxn(EndTxnResponse::default().with_error_code(code(error, version >= 2)))
}

/// The code for a client that may be older than PRODUCER_FENCED.
pub(crate) fn code(error: ResponseError, knows_fenced: bool) -> i16 {
    match error {
        ResponseError::ProducerFenced if !knows_fenced => ResponseError::InvalidProducerEpoch.code(),
        error => error.code(),
    }
}
