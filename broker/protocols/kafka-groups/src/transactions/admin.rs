//! ListTransactions and DescribeTransactions.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState as Described};
use kafka_protocol::messages::list_transactions_response::TransactionState as Listed;
use kafka_protocol::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest,
    ListTransactionsResponse,
};

use super::Transactions;
use super::record::State;
use crate::context::Context;
use crate::messages::text;
use crate::{Caller, Response};

/// Kafka has these states too, so a filter may name them.
const UNUSED_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];

impl Transactions {
    pub(crate) fn list(&self, cx: &Context, caller: &Caller, request: &ListTransactionsRequest) -> Response {
        let states: BTreeSet<&str> = request.state_filters.iter().map(|state| state.as_str()).collect();
        let producers: BTreeSet<i64> = request.producer_id_filters.iter().map(|id| id.0).collect();
        let listed = self.records.values().filter(|record| {
            let runs_ms = (!record.state().is_idle()).then(|| cx.now_ms.saturating_sub(record.started_at_ms));
            (states.is_empty() || states.contains(record.state().as_str()))
                && (producers.is_empty() || producers.contains(&record.producer.id))
                && (request.duration_filter < 0 || runs_ms > Some(request.duration_filter))
                && caller.access.may_use_transaction(&record.name)
        });
        let listed = listed.map(|record| {
            Listed::default()
                .with_transactional_id(text(&record.name).into())
                .with_producer_id(record.producer.id.into())
                .with_transaction_state(record.state().as_str().into())
        });
        let known =
            || (0..).map_while(|number| State::try_from(number).ok()).map(State::as_str).chain(UNUSED_STATES);
        let unknown = states.iter().filter(|state| known().all(|known| known != **state));
        Response::ListTransactions(
            ListTransactionsResponse::default()
                .with_unknown_state_filters(unknown.map(|state| text(state)).collect())
                .with_transaction_states(listed.collect()),
        )
    }

    pub(crate) fn describe(&self, caller: &Caller, name: &str) -> Result<Described, ResponseError> {
        caller.check_transaction(name)?;
        let record = self.records.get(name).ok_or(ResponseError::TransactionalIdNotFound)?;
        let may_see =
            |topic: &str| caller.access.may_read_topic(topic) || caller.access.may_write_topic(topic);
        let topics =
            record.partitions.chunk_by(|a, b| a.topic == b.topic).filter(|all| may_see(&all[0].topic));
        let topics = topics.map(|all| {
            TopicData::default()
                .with_topic(text(&all[0].topic).into())
                .with_partitions(all.iter().map(|added| added.partition).collect())
        });
        Ok(Described::default()
            .with_transaction_state(record.state().as_str().into())
            .with_transaction_timeout_ms(record.timeout_ms)
            .with_transaction_start_time_ms(if record.state().is_idle() { -1 } else { record.started_at_ms })
            .with_producer_id(record.producer.id.into())
            .with_producer_epoch(record.producer.epoch as i16)
            .with_topics(topics.collect()))
    }
}

pub(crate) fn describe_response(
    request: &DescribeTransactionsRequest,
    describe: impl Fn(&str) -> Result<Described, ResponseError>,
) -> Response {
    // Repeats would let a small request multiply a large transaction.
    let mut seen = BTreeSet::new();
    let states = request.transactional_ids.iter().filter(|name| seen.insert(name.as_str())).map(|name| {
        describe(name)
            .unwrap_or_else(|error| Described::default().with_error_code(error.code()))
            .with_transactional_id(name.clone())
    });
    Response::DescribeTransactions(
        DescribeTransactionsResponse::default().with_transaction_states(states.collect()),
    )
}
