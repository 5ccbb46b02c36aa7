//! Answers to publishes that get no PubAck from a leader, and the rule for which of them are resent instead.

use std::time::Duration;

use levee_meta::directory::PublishSettings;
use levee_protocol::api::{ApiError, PubAck, PublishIntent, Rollup, fast_batch};
use levee_protocol::ids::{AccountName, GroupId};
use levee_router::{ClientInfo, Inbound, InboundItem, no_responders};
use levee_runtime::clock::monotonic;
use levee_runtime::metric_names::COPIES_DROPPED;
use tokio::time::Instant;

use crate::stream::forward::pending::Batch;
use crate::stream::forwarder::Forwarder;

/// How long a stream must still remember a message id for the message to be resent: the hold time, and the wait in the
/// next leader's queue.
const RESEND_MARGIN: Duration = Duration::from_secs(10);
/// Longer than a republished copy waits for its confirmation.
const DROP_MEMORY: Duration = Duration::from_secs(60);

impl Forwarder {
    /// Answers publishes that reached no log with "no responders", as nats-server does for a stream without a leader.
    /// Clients may send them again.
    pub(crate) fn answer_unavailable(&self, account: &AccountName, group: GroupId, batch: &Inbound) {
        // Where a stream sends no acks, a subscriber may answer.
        if self.directory.publish_settings(group).is_some_and(|stream| stream.no_ack) {
            return;
        }
        let mut route = self.router.batch();
        for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
            no_responders(&mut route, account, batch.reply(item), batch.subject(item));
        }
    }

    /// Answers publishes with an error in place of their PubAcks.
    pub(crate) fn answer_error(
        &self,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
        error: &ApiError,
    ) {
        let stream = self.directory.publish_settings(group);
        if stream.as_ref().is_some_and(|stream| stream.no_ack) {
            return;
        }
        let mut text = Vec::new();
        PubAck::encode_rejection(stream.as_ref().map_or("", |stream| &stream.name), error, &mut text);
        let mut route = self.router.batch();
        for to in batch.items.iter().map(|item| batch.reply(item)).filter(|to| !to.is_empty()) {
            route.answer(account, to, &text);
        }
    }

    /// Answers and removes the rollups that reach beyond an import, or beyond the permissions of a user or a leaf link. The
    /// router knows neither the stream's subjects nor the import's.
    pub(super) fn refuse_wide_rollups(&self, group: GroupId, from: &ClientInfo, batch: &mut Inbound) {
        if !from.has_limited_subjects() {
            return;
        }
        let Inbound { chunk, items } = batch;
        let may_publish_all = |filter: &[u8]| self.router.may_publish_all(from, filter);
        let is_wide = |item: &mut InboundItem| {
            if Rollup::is_of_stream(item.header.of(chunk)) {
                let subjects = self.directory.subjects(group).map(|stream| stream.subjects);
                // A stream that has just lost its subjects still has their messages.
                return subjects.is_none_or(|all| {
                    all.is_empty() || !all.iter().all(|one| may_publish_all(one.as_bytes()))
                });
            }
            Rollup::wildcard(item.subject.of(chunk), item.header.of(chunk))
                .is_some_and(|filter| !may_publish_all(filter.as_bytes()))
        };
        let items: Vec<_> = items.extract_if(.., is_wide).collect();
        if !items.is_empty() {
            let error = Rollup::too_wide();
            self.answer_error(&from.account, group, &Inbound { chunk: chunk.clone(), items }, &error);
        }
    }

    /// Answers a batch that is not sent again.
    pub(super) fn fail(&self, group: GroupId, batch: &Batch) {
        if batch.is_unattended && !self.directory.is_gone(group) {
            self.note_dropped(group, batch.messages.items.len());
        }
        if batch.is_in_doubt {
            self.answer_error(&batch.account, group, &batch.messages, &ApiError::publish_outcome_unknown());
        } else {
            self.answer_unavailable(&batch.account, group, &batch.messages);
        }
    }

    /// Keeps the messages of a batch that can be resent although they may be stored, and answers the others.
    pub(super) fn keep_resendable(&self, group: GroupId, batch: &mut Batch) {
        let (stream, age) = (self.directory.publish_settings(group), batch.accepted_at.elapsed());
        let messages = &mut batch.messages;
        let (kept, items) = std::mem::take(&mut messages.items).into_iter().partition(|item| {
            stream.as_ref().is_some_and(|stream| is_resendable(stream, age, messages, item))
        });
        messages.items = kept;
        let others = Inbound { chunk: messages.chunk.clone(), items };
        if batch.is_unattended && !others.items.is_empty() {
            self.note_dropped(group, others.items.len());
        }
        self.answer_error(&batch.account, group, &others, &ApiError::publish_outcome_unknown());
    }

    /// Whether the stream may have lost a publish of this node itself since `time`.
    pub(crate) fn has_dropped_since(&self, group: GroupId, time: Instant) -> bool {
        self.dropped_at.lock().get(&group).is_some_and(|at| *at >= time)
    }

    fn note_dropped(&self, group: GroupId, count: usize) {
        metrics::counter!(COPIES_DROPPED).increment(count as u64);
        let (now, mut dropped_at) = (monotonic(), self.dropped_at.lock());
        if dropped_at.insert(group, now).is_none() {
            dropped_at.retain(|_, at| now < *at + DROP_MEMORY);
        }
    }
}

/// Whether the stream would recognize a second copy of this message and answer it with the sequence of the first.
fn is_resendable(stream: &PublishSettings, age: Duration, batch: &Inbound, item: &InboundItem) -> bool {
    let Ok(intent) = PublishIntent::parse(batch.header(item)) else { return false };
    // The state of an atomic or fast batch ends with its leader, so the next one would reject what may be stored.
    let is_batched = fast_batch::is_fast(batch.reply(item))
        || intent.rare.as_ref().is_some_and(|rare| rare.batch_id.is_some());
    // A stream with one replica checks expectations before ids, and the first copy would make them fail.
    let has_expectation = intent.expected_last_seq.is_some() || intent.expected_last_subject_seq.is_some();
    intent.msg_id.is_some()
        && age + RESEND_MARGIN <= stream.duplicate_window
        && !is_batched
        && (stream.is_replicated || !has_expectation)
}

#[cfg(test)]
mod tests {
    use levee_router::MessageRef;

    use super::*;

    #[test]
    fn only_a_message_that_the_stream_would_recognize_is_resent() {
        let duplicate_window = Duration::from_secs(120);
        let replicated =
            PublishSettings { name: "S".into(), no_ack: false, duplicate_window, is_replicated: true };
        let single = PublishSettings { is_replicated: false, ..replicated.clone() };
        let check = |stream: &PublishSettings, age: u64, reply: &str, headers: &str| {
            let header = format!("NATS/1.0\r\n{headers}\r\n");
            let (reply, header) = (reply.as_bytes(), header.as_bytes());
            let batch = Inbound::one(MessageRef { subject: b"s", reply, header, payload: b"" });
            is_resendable(stream, Duration::from_secs(age), &batch, &batch.items[0])
        };
        let id = "Nats-Msg-Id: 1\r\n";
        let expecting = format!("{id}Nats-Expected-Last-Sequence: 4\r\n");

        assert!(check(&replicated, 0, "inbox", id) && check(&single, 0, "", id));
        assert!(!check(&replicated, 0, "inbox", ""));
        assert!(!check(&replicated, 115, "inbox", id), "the id may be forgotten when it arrives");
        assert!(check(&replicated, 0, "inbox", &expecting) && !check(&single, 0, "inbox", &expecting));
        assert!(!check(&replicated, 0, "inbox", &format!("{id}Nats-Batch-Id: b\r\n")));
        assert!(!check(&replicated, 0, "inbox.b.5.fail.1.0.$FI", id));
    }
}
