//! Which diverged messages can be published again, and with which headers.

use anyhow::{Result, bail};
use levee_client::republish::{self, EXPECTED_OF_SUBJECT, ID, ROLLUP};
use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::{DiscardPolicy, Rollup, StoredMessage, StreamConfig, StreamInfo, fsync};
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_protocol::{subject, topic};
use sha2::{Digest as _, Sha256};

/// When the message was first stored. It tells a key's republished value from one that an application has written since.
const TIME: &str = "Levee-Diverged-Time";

/// Fails for a stream whose messages mean something else when they are published later.
pub(super) fn check_stream(config: &StreamConfig) -> Result<()> {
    let reason = if let Some(reason) = republish::obstacle(config) {
        reason
    } else if config.subjects.is_empty() {
        "it only copies other streams"
    } else if config.subject_transform.is_some() {
        "it would transform their subjects a second time"
    } else {
        return Ok(());
    };
    bail!(
        "its messages cannot be published again: {reason}; delete the diverged stream when you no longer need it"
    )
}

/// The message's own id, or else one that every copy of it gets, in whichever site and stream.
pub(super) fn id(stream: &str, message: &Record) -> Vec<u8> {
    let own = HeaderBlock(&message.header).get(ID).filter(|id| !id.is_empty());
    own.map_or_else(
        || format!("levee.diverged.{stream}.{}.{}", message.seq.0, message.timestamp.0).into_bytes(),
        <[u8]>::to_vec,
    )
}

/// What a message shares with its retries. An id alone may be used again after the duplicate window.
pub(super) fn digest(id: &[u8], message: &Record) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in [id, &message.subject[..], &message.payload[..]] {
        hash.update(part.len().to_le_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

/// Whether an erasure would have removed the message, had the stream had it. Its sequence is of another history, so the time
/// decides.
pub(super) fn is_erased(erasures: &[Erasure], message: &Record) -> bool {
    erasures
        .iter()
        .any(|erasure| message.timestamp.0 <= erasure.at && erasure.selection.matches(&message.borrowed()))
}

/// Why a message is never published.
pub(super) fn obstacle(config: &StreamConfig, message: &Record) -> Option<&'static str> {
    let header = HeaderBlock(&message.header);
    if topic::producer_time(&message.header).is_some() {
        Some("it is a Kafka record, whose producer's retry cannot be recognized")
    } else if header.get(ROLLUP).is_some_and(|scope| scope.trim_ascii().eq_ignore_ascii_case(b"all")) {
        Some("its rollup would remove all newer messages")
    } else if Rollup::wildcard(&message.subject, &message.header).is_some() {
        Some("its rollup would remove the newer messages that its wildcard matches")
    } else if ["Nats-Marker-Reason", "Nats-Schedule-Next", "Levee-Schedule"]
        .into_iter()
        .any(|name| header.get(name).is_some())
    {
        Some("it belongs to an expiry or a schedule, which this site runs itself")
    } else if !config.subjects.iter().any(|filter| subject::matches(filter.as_bytes(), &message.subject)) {
        Some("the stream does not capture its subject")
    } else {
        None
    }
}

/// Why a message is published only by force. `fork` is the last sequence that the stream has inherited.
pub(super) fn doubt(
    config: &StreamConfig,
    message: &Record,
    fork: u64,
    now: Timestamp,
) -> Option<&'static str> {
    let has = |names: &[&str]| names.iter().any(|name| HeaderBlock(&message.header).get(name).is_some());
    if message.seq.0 <= fork {
        Some("the stream may have had and removed it")
    } else if has(&["Nats-Batch-Id"]) {
        Some("it is part of an atomic batch")
    } else if has(&[
        "Nats-Expected-Last-Sequence",
        "Nats-Expected-Last-Msg-Id",
        "Nats-Expected-Last-Subject-Sequence-Subject",
    ]) {
        Some("its publisher expected an earlier state of the stream")
    } else if has(&["Nats-Stream-Source", "Nats-Sequence", "Levee-Dead-Subject"]) {
        Some("it is a copy or a dead letter, which its original may cause again")
    } else if has(&["ce-leveehops"]) {
        Some("it comes from a trigger, which may deliver its cause again")
    } else if has(&["Nats-TTL"])
        || (!config.max_age.is_zero() && now.since(message.timestamp) >= config.max_age)
    {
        Some("it would outlive its expiry")
    } else {
        None
    }
}

/// Whether the limits would make room for the diverged messages by removing newer ones. Those up to `fork` are older, and go first.
pub(super) fn displaces_newer(target: &StreamInfo, diverged: &StreamInfo, fork: u64) -> bool {
    let (config, own, added) = (&target.config, &target.state, &diverged.state);
    config.discard == DiscardPolicy::Old
        && (fork + 1).saturating_sub(own.first_seq.0) < added.messages
        && config.exceeded_limit(own.messages + added.messages, own.bytes + added.bytes).is_some()
}

/// Whether the message replaces, or builds on, the last one of its subject.
pub(super) fn has_key(config: &StreamConfig, message: &Record) -> bool {
    let has = |name| HeaderBlock(&message.header).get(name).is_some();
    republish::has_keys(config) || [ROLLUP, EXPECTED_OF_SUBJECT, "Nats-Schedule"].into_iter().any(has)
}

/// Whether `last`, the stream's present value of a key, came before the message. The times that it compares are of one history.
pub(super) fn precedes(last: &StoredMessage, message: &Record, fork: u64) -> bool {
    match HeaderBlock(&last.header).get_str(TIME).and_then(|time| Timestamp::parse(time).ok()) {
        Some(time) => time <= message.timestamp,
        None => last.seq.0 <= fork && last.seq < message.seq && last.time <= message.timestamp,
    }
}

/// The header block to publish. Only `stream` accepts it, and only while `last_of_key` is the last sequence of its subject.
pub(super) fn header(message: &Record, id: &[u8], stream: &str, last_of_key: Option<u64>) -> Vec<u8> {
    let mut added = HeaderBuilder::new();
    added.push(ID, id).push("Nats-Expected-Stream", stream).push(TIME, message.timestamp.to_string());
    added.push(fsync::HEADER, fsync::ALWAYS);
    if let Some(seq) = last_of_key {
        added.push_number(EXPECTED_OF_SUBJECT, seq);
    }
    let mut own = republish::lasting_header(&message.header);
    own.remove(TIME).remove(fsync::HEADER);
    let (mut block, own) = (added.finish(), own.finish());
    // The original lines follow byte for byte, in place of the empty line.
    if let Some(first_end) = own.iter().position(|byte| *byte == b'\n') {
        block.truncate(block.len() - "\r\n".len());
        block.extend_from_slice(&own[first_end + 1..]);
    }
    block
}
