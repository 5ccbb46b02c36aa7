//! The OpenTelemetry spans of a stream's messages: publish, commit and deliver.

use levee_broker_core::consumer::Delivery;
use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::RUN_CLAIM;
use levee_raft::ProposeError;
use levee_runtime::clock;
use levee_runtime::spans::{Parent, Span, Trace, Tracer, new_span_id};
use opentelemetry::KeyValue;
use opentelemetry::trace::SpanKind;

/// The longest subject that a span carries whole.
const SUBJECT_BYTES_MAX: usize = 1024;

/// The time, if tracing is on.
#[inline]
pub(crate) fn now() -> Option<Timestamp> {
    Tracer::installed().map(|_| clock::wall())
}

/// A block that is proposed while tracing is on.
pub(crate) struct TracedBlock {
    /// The stream's account.
    pub(crate) account: AccountName,
    /// The stream's name.
    pub(crate) stream: String,
    /// The messages.
    pub(crate) block: Block,
    /// When the leader received each batch of the block, and the batch's number of records.
    pub(crate) arrivals: Vec<(Timestamp, usize)>,
    /// When the block was proposed.
    pub(crate) proposed: Timestamp,
}

impl TracedBlock {
    /// Records a publish span and a commit span for each sampled message.
    pub(crate) fn finish(self, outcome: &Result<(u64, levee_raft::Reply), ProposeError>) {
        let (Some(tracer), Some(end)) = (Tracer::installed(), now()) else { return };
        let (replies, failure) = match outcome.as_ref().map(|(_, reply)| reply.downcast_ref()) {
            Ok(Some(Reply::Publish(replies))) => (&replies[..], None),
            Ok(Some(Reply::Rejected(error))) => (&[][..], Some(error.to_string())),
            Ok(_) => return,
            Err(error) => (&[][..], Some(error.to_string())),
        };
        let mut arrivals = self.arrivals.iter().flat_map(|(at, count)| std::iter::repeat_n(*at, *count));
        let is_claim = |position| self.block.flags(position) == RUN_CLAIM;
        let messages = (0..self.block.count()).filter(|position| !is_claim(*position)).count();
        let mut claim = None;
        for position in 0..self.block.count() {
            let (record, reply) = (self.block.record(position), replies.get(position as usize));
            let start = arrivals.next().unwrap_or(self.proposed);
            if is_claim(position) {
                claim = reply.map(|reply| (position, reply));
                continue;
            }
            let inherited = claim
                .filter(|_| reply == Some(&PublishReply::Skipped))
                .map(|(claimed_at, of_run)| skipped_in_run(of_run, position - claimed_at - 1));
            let reply = inherited.as_ref().or(reply);
            let stored = match reply {
                Some(PublishReply::Stored { seq, .. }) => Some((*seq, record.timestamp)),
                _ => None,
            };
            let (trace, id, parent) = match tracer.sample(record.header, &self.stream, stored) {
                None => continue,
                Some(Trace::Propagated { trace, publisher }) => {
                    (trace, new_span_id(), Parent::Remote(publisher))
                }
                Some(Trace::Derived { trace, publish }) => (trace, publish, Parent::None),
            };
            let mut attributes = attributes("publish", &self.account, &self.stream, record.subject);
            let mut error = failure.clone();
            match reply {
                Some(PublishReply::Stored { seq, .. }) => attributes.push(sequence(*seq)),
                Some(PublishReply::Duplicate { seq }) => {
                    attributes.extend([sequence(*seq), KeyValue::new("messaging.nats.duplicate", true)]);
                }
                Some(PublishReply::Rejected(rejection)) => error = Some(rejection.to_string()),
                Some(PublishReply::Skipped | PublishReply::Outdated) => error = Some("not stored".to_owned()),
                None => {}
            }
            attributes.push(number("messaging.message.body.size", record.payload.len() as u64));
            let name = format!("publish {}", self.stream).into();
            tracer.record(Span {
                name,
                kind: SpanKind::Server,
                trace,
                id,
                parent,
                start,
                end,
                attributes,
                error,
            });
            let mut attributes = vec![number("messaging.batch.message_count", messages as u64)];
            attributes.extend(outcome.iter().map(|(index, _)| number("levee.raft.index", *index)));
            tracer.record(Span {
                name: format!("commit {}", self.stream).into(),
                kind: SpanKind::Internal,
                trace,
                id: new_span_id(),
                parent: Parent::Local(id),
                start: self.proposed,
                end,
                attributes,
                error: outcome.as_ref().err().map(ToString::to_string),
            });
        }
    }
}

/// The outcome of a message that apply has skipped at `offset` in its run. Only the run's claim has the reason.
fn skipped_in_run(of_run: &PublishReply, offset: u32) -> PublishReply {
    match of_run {
        PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => {
            PublishReply::Duplicate { seq: Seq(seq.0 + u64::from(offset)) }
        }
        PublishReply::Rejected(_) | PublishReply::Outdated | PublishReply::Skipped => of_run.clone(),
    }
}

/// Records the span of a delivery that began at `start`, if its message is sampled.
#[cold]
pub(crate) fn delivered(
    start: Timestamp,
    account: &AccountName,
    stream: &str,
    consumer: &str,
    delivery: &Delivery,
) {
    let (Some(tracer), record) = (Tracer::installed(), &delivery.record) else { return };
    let Some(Trace::Propagated { trace, publisher: parent } | Trace::Derived { trace, publish: parent }) =
        tracer.sample(&record.header, stream, Some((record.seq, record.timestamp)))
    else {
        return;
    };
    let mut attributes = attributes("deliver", account, stream, &record.subject);
    attributes.extend([
        sequence(record.seq),
        KeyValue::new("messaging.consumer.group.name", consumer.to_owned()),
        number("messaging.nats.delivery_count", delivery.attempt),
    ]);
    tracer.record(Span {
        name: format!("deliver {stream}").into(),
        kind: SpanKind::Producer,
        trace,
        id: new_span_id(),
        parent: Parent::Remote(parent),
        start,
        end: now().unwrap_or(start),
        attributes,
        error: None,
    });
}

fn attributes(operation: &'static str, account: &AccountName, stream: &str, subject: &[u8]) -> Vec<KeyValue> {
    let subject = String::from_utf8_lossy(&subject[..subject.len().min(SUBJECT_BYTES_MAX)]).into_owned();
    vec![
        KeyValue::new("messaging.system", "nats"),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.destination.name", subject),
        KeyValue::new("messaging.nats.account", account.as_str().to_owned()),
        KeyValue::new("messaging.nats.stream", stream.to_owned()),
    ]
}

fn sequence(seq: Seq) -> KeyValue {
    number("messaging.nats.sequence", seq.0)
}

fn number(key: &'static str, value: u64) -> KeyValue {
    KeyValue::new(key, i64::try_from(value).unwrap_or(i64::MAX))
}
