//! Stores the messages that a merge brings back from a backup (broker/design/backups.md).
//!
//! They have passed the stream's transform and the rules of its bus before, and belong to this partition. So they are not routed,
//! and no subscriber of their subjects gets them.

use levee_broker_core::stream::PublishReply;
use levee_protocol::api::backup::MergedMessage;
use levee_protocol::api::{ApiError, PublishIntent};
use levee_protocol::record::{Block, BlockBuilder, RecordRef};
use levee_protocol::subject::Subject;
use levee_protocol::topic::{GROUPS_STREAM, groups};
use levee_runtime::clock::monotonic;
use levee_runtime::rng::Rng;

use crate::stream::content::Checked;
use crate::stream::ingest::zero_loss::CONFIRM_TIMEOUT;
use crate::stream::write::{Cost, Writer};
use crate::stream::{LeaderHandle, StreamHost};

/// Appends the messages with one commit. Fails, and stores none, if the stream's limits have no room for all of them.
pub async fn store(
    host: &StreamHost,
    LeaderHandle { replica, leader }: &LeaderHandle,
    messages: &Block,
) -> Result<Vec<MergedMessage>, ApiError> {
    let stream = replica.assignment();
    if stream.config.name == GROUPS_STREAM {
        return Err(groups::refusal());
    }
    // A new block, because a client must not choose the flags or the times.
    let (mut block, mut bytes) = (BlockBuilder::with_capacity(messages.plain_bytes().len()), 0);
    for record in (0..messages.count()).map(|at| messages.record(at)) {
        if !is_plain(&record) {
            return Err(ApiError::bad_request());
        }
        block.push(record.subject, record.header, record.payload);
        bytes += record.stored_bytes(stream.config.storage);
    }
    let state = replica.read(|machine, _| machine.role_error().map_or_else(|| Ok(machine.state()), Err))?;
    let total = state.messages + u64::from(messages.count());
    if let Some(limit) = stream.config.exceeded_limit(total, state.bytes + bytes) {
        return Err(ApiError::stream_store_failed(format_args!(
            "its {limit} leaves no room for the messages"
        )));
    }
    let writer = Writer::Internal(&leader.ingest, monotonic() + CONFIRM_TIMEOUT);
    let admitted =
        writer.admit_checked(host, replica, Cost::Bytes(bytes as usize), Some(Checked::NO_NEW_CONTENT))?;
    let block = block.finish(replica.now(host.server.clock()));
    let replies = admitted.write(&block, &mut host.server.router().batch(), &mut Rng::new()).await;
    let unknown =
        || ApiError::stream_store_failed("the stream's leader has changed, so the outcome is unknown");
    let has =
        |seq| replica.read(|machine, _| machine.visible_with_expired().with_uncommitted().may_show(seq));
    let outcomes =
        replies.map_err(|error| error.unwrap_or_else(unknown))?.into_iter().map(|reply| match reply {
            // The duplicate window outlasts its messages.
            PublishReply::Duplicate { seq } if !has(seq) => {
                MergedMessage::Rejected(ApiError::stream_store_failed(
                    "an earlier merge has added it, and its id stays in use until the duplicate window ends",
                ))
            }
            PublishReply::Stored { seq, .. } | PublishReply::Duplicate { seq } => {
                MergedMessage::Stored(seq.0)
            }
            PublishReply::Rejected(error) => MergedMessage::Rejected(error),
            PublishReply::Outdated | PublishReply::Skipped => {
                MergedMessage::Rejected(ApiError::not_available())
            }
        });
    Ok(outcomes.collect())
}

/// Whether a message only adds itself: it is no rollup, schedule, increment or part of a batch.
fn is_plain(record: &RecordRef<'_>) -> bool {
    Subject::parse(record.subject).is_ok()
        && PublishIntent::parse(record.header)
            .is_ok_and(|intent| intent.rollup.is_none() && intent.rare.is_none())
}

#[cfg(test)]
mod tests {
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn a_merge_takes_no_message_that_does_more_than_add_itself() {
        for (subject, line, expected) in [
            ("a.b", "Nats-Msg-Id: 1", true),
            ("a b", "Nats-Msg-Id: 1", false),
            ("a.b", "Nats-Rollup: all", false),
            ("a.b", "Nats-Schedule: @every 1s", false),
            ("a.b", "Nats-Batch-Id: 1", false),
        ] {
            let header = format!("NATS/1.0\r\n{line}\r\n\r\n");
            let (subject, header) = (subject.as_bytes(), header.as_bytes());
            assert_eq!(
                is_plain(&RecordRef { timestamp: Timestamp(0), subject, header, payload: b"" }),
                expected,
                "{line}"
            );
        }
    }
}
