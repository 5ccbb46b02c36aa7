//! The header of a message that comes back. It names the original, by which a later merge finds that the stream has it.

use levee_client::republish::{self, EXPECTED_OF_SUBJECT, ID, ROLLUP};
use levee_protocol::api::PublishIntent;
use levee_protocol::api::publish::Ttl;
use levee_protocol::record::RecordRef;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;

use super::live::Live;

const SEQUENCE: &str = "Levee-Merged-Sequence";
const TIME: &str = "Levee-Merged-Time";
/// The duplicate window may still have the original's id, so that cannot stay in its place.
const ORIGINAL_ID: &str = "Levee-Merged-Nats-Msg-Id";
const TTL: &str = "Nats-TTL";

/// When a message was first stored, and under which sequence. That is the order of first publishes.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct Origin {
    pub(super) time: i64,
    seq: u64,
}

impl Origin {
    pub(super) fn of(seq: u64, record: RecordRef<'_>) -> Self {
        Self::named_by(record).unwrap_or(Self { time: record.timestamp.0, seq })
    }

    /// `None` unless a merge has added the message.
    pub(super) fn named_by(record: RecordRef<'_>) -> Option<Self> {
        let header = HeaderBlock(record.header);
        let seq = header.get_str(SEQUENCE)?.parse().ok()?;
        Some(Self { time: Timestamp::parse(header.get_str(TIME)?).ok()?.0, seq })
    }
}

/// The header block with which a message returns to `live`. With `last_of_key`, it is stored only while that is the last sequence
/// of its subject.
///
/// The new lines come last, because a Kafka record must begin with its time.
pub(super) fn header(
    origin: Origin,
    record: RecordRef<'_>,
    live: &Live,
    last_of_key: Option<u64>,
) -> Vec<u8> {
    let mut lines = republish::lasting_header(record.header);
    lines.remove(ROLLUP).remove(TTL).remove("Nats-Incr").remove_prefix("Nats-Schedule");
    if Origin::named_by(record).is_none() {
        lines.set(SEQUENCE, origin.seq.to_string()).set(TIME, Timestamp(origin.time).to_string());
        if let Some(id) = HeaderBlock(record.header).get(ID) {
            lines.set(ORIGINAL_ID, id);
        }
    }
    // Concurrent merges give a message the same id. After another removal it needs a new one. The number of removals would not
    // do, because a restore starts it again and keeps the duplicate window.
    let removed_at = live.log.entries.last().map_or(0, |removal| removal.at);
    lines.push(ID, format!("levee.merged.{}.{}.{removed_at}", origin.seq, origin.time));
    let ttl = PublishIntent::parse(record.header).ok().and_then(|intent| intent.ttl);
    match ttl.filter(|_| live.config.allow_msg_ttl) {
        Some(Ttl::After(span)) => {
            let left = record.timestamp.plus(span).since(live.now).max(Nanos::from_secs(1));
            lines.push_number(TTL, left.to_std().as_secs());
        }
        Some(Ttl::Never) => {
            lines.push(TTL, "never");
        }
        Some(Ttl::Invalid) | None => {}
    }
    if let Some(seq) = last_of_key {
        lines.push_number(EXPECTED_OF_SUBJECT, seq);
    }
    lines.finish()
}
