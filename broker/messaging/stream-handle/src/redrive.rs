//! The rules by which a dead letter returns to its original subject. `levee redrive` and the web console both follow them.
//!
//! A redrive publishes the message, waits for the PubAck, and then deletes the dead letter. The message's id depends only on the
//! dead letter, so a redrive that was interrupted before the deletion may be repeated, by any program.
//!
//! A redrive for the failed consumer publishes nothing: that consumer delivers the stored original again. The original
//! keeps its age, so if its stream has limits, the dead letter is deleted only when the consumer is done with it. The consumer
//! remembers that, so a later redrive deletes a letter that was kept, and does not repeat its job.
//!
//! A trigger's original is always returned if that is possible. Otherwise its letter is published, and other triggers skip it.
//! A letter whose event the trigger itself would skip by now stays where it is.

use levee_protocol::api::call::{self, Call};
use levee_protocol::api::consumer_return::{Original, Returned};
use levee_protocol::api::{
    ConsumerConfig, ConsumerInfo, DiscardPolicy, RetentionPolicy, StreamConfig, code, fsync,
};
use levee_protocol::ids::{ConsumerName, Seq, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_protocol::{subject, topic};

const CRLF: &[u8] = b"\r\n";
const SUBJECT: &str = "Levee-Dead-Subject";
const STREAM: &str = "Levee-Dead-Stream";
const CONSUMER: &str = "Levee-Dead-Consumer";
/// Marks a trigger's dead letter. No other trigger takes such a message.
const TRIGGER: &str = "Levee-Trigger";
/// The starts of the names of the headers that a dead letter adds to the original message, in any case.
const ADDED: [&str; 3] = ["Levee-Dead-", "Nats-", fsync::HEADER];
/// The code of a refused reset.
const INVALID_RESET: u16 = 10204;

/// In a trigger's dead letter whose original can be returned: the original's time, a space, and the mark of its last return or 0.
pub const RETURN: &str = "Levee-Dead-Return";

/// The reason to skip a dead letter that is [ahead of its trigger](DeadLetter::is_ahead) for too long.
pub const STILL_WITH_TRIGGER: &str = "its trigger has not finished the event";

/// The reason to skip a dead letter whose publish was a duplicate of a message that is gone.
pub const COPY_IS_GONE: &str = "it was published before, but that copy is no longer stored; it can be published again after the duplicate window";

/// A stored message that names its original subject.
#[derive(Clone, Copy, Debug)]
pub struct DeadLetter<'a> {
    header: HeaderBlock<'a>,
    subject: &'a [u8],
}

/// Why a dead letter stays in its stream. The redrive continues with the next one.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Skip {
    /// The message is not a dead letter, or is a truncated one.
    #[error("it has no {SUBJECT}")]
    NoSubject,
    /// No stream can have stored a message on this subject.
    #[error("its {SUBJECT} is not a subject that a stream stores: '{0}'")]
    InvalidSubject(String),
    /// The stream has interest retention, so it would acknowledge the message and drop it.
    #[error("its stream would not keep it without consumer '{0}'")]
    ConsumerDeleted(ConsumerName),
    /// Other triggers would pass over the event.
    #[error("only its trigger would take it, and consumer '{0}' does not exist")]
    TriggerDeleted(ConsumerName),
    /// The subject belongs to a stream other than the original one.
    #[error("another stream captures '{0}'")]
    OtherStream(String),
    /// The subject belongs to no stream.
    #[error("no stream captures '{0}'")]
    NoStream(String),
}

/// The `Nats-Msg-Id` of the redriven message. `created` is that of the stream of dead letters, because a stream that is created
/// again uses the same sequences.
#[must_use]
pub fn message_id(stream: &str, created: Timestamp, seq: Seq) -> String {
    format!("levee.redrive.{stream}.{}.{}", created.0, seq.0)
}

/// The values of `Nats-Expected-Stream` to try in turn, while the publish is refused with [`Skip::OtherStream`].
///
/// A message may belong to another partition by now, so the whole stream's name is first. Below feature level 4, a partition
/// accepts only its own.
#[must_use]
pub fn expected_streams(origin: Option<&StreamConfig>) -> Vec<Option<StreamName>> {
    let Some(origin) = origin else { return vec![None] };
    let mut names = vec![StreamName::parse(origin.whole_name()).ok(), StreamName::parse(&origin.name).ok()];
    names.dedup();
    names
}

/// The reason to skip a dead letter whose [return](DeadLetter::return_call) has failed. Other errors may affect all of them.
#[must_use]
pub fn skip_after_return(err_code: u16, description: &str) -> Option<&str> {
    match err_code {
        code::NO_MESSAGE_FOUND | code::STREAM_NOT_FOUND => {
            Some("its original is no longer stored, so it can only be published again for all consumers")
        }
        code::CONSUMER_NOT_FOUND => Some("its consumer no longer exists"),
        INVALID_RESET => Some(description),
        _ => None,
    }
}

/// Whether a stream can remove a message by itself that a consumer still needs.
#[must_use]
pub fn may_remove_unfinished(config: &StreamConfig) -> bool {
    let evicts = config.discard == DiscardPolicy::Old && (config.max_msgs > 0 || config.max_bytes > 0);
    let replaces = config.max_msgs_per_subject > 0 && !config.discard_new_per_subject;
    let expires = !config.max_age.is_zero() || config.allow_msg_ttl;
    evicts || replaces || expires || config.allow_rollup_hdrs || config.is_compacted()
}

/// The state of a job whose original was returned. Its dead letter stays unless it is done.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Unfinished {
    /// The consumer still has it.
    #[error("no worker has finished it yet, and its stream's limits can remove the original")]
    Pending,
    /// The consumer has no receipt for the return.
    #[error("it has failed again without a new dead letter, or its consumer was reset or created again")]
    Unrecorded,
    /// The [check](DeadLetter::check_call) has failed, as it does once the original is gone.
    #[error("it is not known whether a worker has finished the original: {0}")]
    Unknown(String),
}

impl Unfinished {
    /// Reads the result of a check. `None` if the consumer has settled the original, which was still stored.
    #[must_use]
    pub fn after_check(result: Result<Returned, impl std::fmt::Display>) -> Option<Self> {
        match result {
            Ok(Returned { finished: true, .. }) => None,
            Ok(Returned { duplicate: true, .. }) => Some(Self::Pending),
            Ok(_) => Some(Self::Unrecorded),
            Err(error) => Some(Self::Unknown(error.to_string())),
        }
    }
}

impl<'a> DeadLetter<'a> {
    /// Reads the header block of a stored message.
    pub fn parse(header: &'a [u8]) -> Result<Self, Skip> {
        let header = HeaderBlock(header);
        let letter = Self { header, subject: header.get(SUBJECT).ok_or(Skip::NoSubject)? };
        if is_storable(letter.subject) {
            Ok(letter)
        } else {
            Err(Skip::InvalidSubject(letter.subject_text()))
        }
    }

    /// The subject to publish to. It has no white space.
    #[must_use]
    pub const fn subject(&self) -> &'a [u8] {
        self.subject
    }

    /// The subject for display.
    #[must_use]
    pub fn subject_text(&self) -> String {
        String::from_utf8_lossy(self.subject).replace(char::is_control, "\u{fffd}")
    }

    /// The stream that had the message. It may have been deleted since.
    #[must_use]
    pub fn origin(&self) -> Option<StreamName> {
        StreamName::parse(self.header.get_str(STREAM)?).ok()
    }

    /// The consumer without which the message would be lost, given the retention of its [origin](Self::origin), and the reason
    /// to report if that consumer does not exist.
    #[must_use]
    pub fn required_consumer(&self, retention: RetentionPolicy) -> Option<(ConsumerName, Skip)> {
        let consumer = ConsumerName::parse(self.header.get_str(CONSUMER)?).ok()?;
        if self.header.get(TRIGGER).is_some() {
            return Some((consumer.clone(), Skip::TriggerDeleted(consumer)));
        }
        (retention == RetentionPolicy::Interest).then(|| (consumer.clone(), Skip::ConsumerDeleted(consumer)))
    }

    /// The consumer of the trigger that has written it, if one has.
    #[must_use]
    pub fn trigger(&self) -> Option<&'a str> {
        self.header.get_str(TRIGGER)
    }

    /// Whether it is a trigger's, and its original is returned even if the user has not asked for that.
    #[must_use]
    pub fn prefers_return(&self) -> bool {
        self.header.get(RETURN).is_some()
    }

    /// Whether a return with this response must be repeated. A trigger acknowledges an event after it has stored the letter, so
    /// an event that is still open may never be delivered again.
    #[must_use]
    pub fn is_ahead(&self, returned: Returned) -> bool {
        self.prefers_return() && returned.duplicate && !returned.finished
    }

    /// The request that returns the original to the failed consumer. `None` if publishing is the way to that consumer: in a work
    /// queue, which has removed the original and gives a subject to one consumer, for connectors, and for triggers below level 6.
    ///
    /// A letter that `awaits_worker` may be left from an earlier redrive, so its job is not returned if that has finished it.
    #[must_use]
    pub fn return_call(&self, origin: Option<&StreamConfig>, awaits_worker: bool) -> Option<Call<Returned>> {
        let (stream, consumer, original) = self.original(origin, awaits_worker)?;
        Some(call::consumer_return(&stream, consumer.as_str(), original))
    }

    /// The request that gets the same response as the [return](Self::return_call), and changes nothing.
    #[must_use]
    pub fn check_call(&self, origin: Option<&StreamConfig>, awaits_worker: bool) -> Option<Call<Returned>> {
        let (stream, consumer, original) = self.original(origin, awaits_worker)?;
        Some(call::consumer_return_check(&stream, consumer.as_str(), original))
    }

    fn original(
        &self,
        origin: Option<&StreamConfig>,
        awaits_worker: bool,
    ) -> Option<(String, ConsumerName, Original)> {
        let (stream, consumer) = (self.origin()?, ConsumerName::parse(self.header.get_str(CONSUMER)?).ok()?);
        let stream = match origin {
            Some(origin) if origin.retention == RetentionPolicy::WorkQueue => return None,
            // It has got partitions since, and its earlier messages are in the first.
            Some(origin) if origin.is_partitioned() => topic::partition_name(&origin.name, 0),
            _ => stream.as_str().to_owned(),
        };
        let only = Seq(self.header.get_str("Levee-Dead-Sequence")?.parse().ok()?);
        if let Some((time, mark)) = self.header.get_str(RETURN).and_then(|value| value.split_once(' ')) {
            let (time, letter_mark) = (Timestamp::parse(time).ok()?, mark.parse().ok());
            return Some((stream, consumer, Original { only, time, letter_mark }));
        }
        let time = Timestamp::parse(self.header.get_str("Levee-Dead-Time")?).ok()?;
        Some((stream, consumer, Original { only, time, letter_mark: self.mark().filter(|_| awaits_worker) }))
    }

    /// The id of a letter whose message had been returned ends with `.r` and the mark of that return.
    fn mark(&self) -> Option<u64> {
        let (_, last) = self.header.get_str("Nats-Msg-Id")?.strip_prefix("levee.dead.")?.rsplit_once('.')?;
        last.strip_prefix('r').map_or(Some(0), |mark| mark.parse().ok())
    }

    /// The reason to skip this dead letter if its [required consumer](Self::required_consumer) would not get it.
    #[must_use]
    pub fn skip_for(&self, consumer: &ConsumerInfo) -> Option<String> {
        (!self.matches(consumer.config.as_ref()?))
            .then(|| format!("the filters of consumer '{}' no longer match its subject", consumer.name))
    }

    fn matches(&self, config: &ConsumerConfig) -> bool {
        config.filters().next().is_none()
            || config.filters().any(|filter| subject::matches(filter.as_bytes(), self.subject))
    }

    /// The names of those consumers, other than the failed one, that would get the published message.
    #[must_use]
    pub fn also_reaches(&self, consumers: &[ConsumerInfo]) -> Vec<String> {
        // Other triggers pass over a trigger's dead letter. Their consumers have the same description as its own.
        let trigger = consumers.iter().find(|info| self.header.get_str(TRIGGER) == Some(info.name.as_str()));
        let of_triggers = trigger.and_then(|info| info.config.as_ref()).map(|config| &config.description);
        let mut names = Vec::new();
        for info in consumers.iter().filter(|info| self.header.get_str(CONSUMER) != Some(info.name.as_str()))
        {
            let Some(config) = &info.config else { continue };
            if self.matches(config) && of_triggers != Some(&config.description) {
                names.push(info.name.clone());
            }
        }
        names
    }

    /// The header block to publish: the id, and then the original header lines, byte for byte and in their order.
    ///
    /// `origin` is the original stream if it still exists. No other stream then accepts the message: its subject may have been
    /// made by a transform, or be that of a stream from which it was copied.
    #[must_use]
    pub fn header(&self, id: &str, origin: Option<&StreamName>) -> Vec<u8> {
        let mut header = HeaderBuilder::new();
        header.push("Nats-Msg-Id", id).push(fsync::HEADER, fsync::ALWAYS);
        if let Some(origin) = origin {
            header.push("Nats-Expected-Stream", origin.as_str());
        }
        let mut block = header.finish();
        // The empty line that ends the block moves behind the original lines.
        block.truncate(block.len() - CRLF.len());
        for line in lines(self.header.0).skip(1).filter(|line| !line.is_empty() && !is_added(line)) {
            block.extend_from_slice(line);
            block.extend_from_slice(CRLF);
        }
        block.extend_from_slice(CRLF);
        block
    }

    /// The reason to skip this dead letter if a stream has rejected it with this error. Other errors may affect all dead letters.
    #[must_use]
    pub fn skip_after(&self, err_code: u16) -> Option<Skip> {
        (err_code == code::STREAM_NOT_MATCH).then(|| Skip::OtherStream(self.subject_text()))
    }
}

/// The lines of a header block, without their ends.
fn lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memmem::find_iter(block, CRLF).map(move |end| {
        let line = &block[start..end];
        start = end + CRLF.len();
        line
    })
}

fn is_added(line: &[u8]) -> bool {
    ADDED.iter().any(|start| {
        line.get(..start.len()).is_some_and(|found| found.eq_ignore_ascii_case(start.as_bytes()))
    })
}

/// Any client that may publish to the stream of dead letters can write the header. It must not make the user who redrives send a
/// request to a server's API.
fn is_storable(subject: &[u8]) -> bool {
    let starts_with = |start: &str| subject.starts_with(start.as_bytes());
    let is_request = starts_with("$SYS.REQ.")
        || starts_with("$LEVEE.API.")
        || (starts_with("$JS.") && !starts_with("$JS.EVENT."));
    !subject.is_empty() && !is_request && !subject.iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(lines: &[u8]) -> Vec<u8> {
        [b"NATS/1.0\r\n", lines, b"\r\n"].concat()
    }

    #[test]
    fn a_message_returns_with_its_header_lines_unchanged_and_in_order() {
        let stored = block(
            b"Z: 1\r\nLevee-Dead-Subject: a\r\nN\xe4me:Jos\xe9 \r\nnats-rollup: all\r\nZ:  2\r\n\
              levee-dead-Nats-Msg-Id: mine\r\nNats-Msg-Id: levee.dead.x\r\n",
        );
        let origin = StreamName::parse("S").unwrap();

        let header = DeadLetter::parse(&stored).unwrap().header("id", Some(&origin));

        let expected = b"Nats-Msg-Id: id\r\nLevee-Fsync: always\r\nNats-Expected-Stream: S\r\nZ: 1\r\nN\xe4me:Jos\xe9 \r\nZ:  2\r\n";
        assert_eq!(header, block(expected));
    }

    #[test]
    fn only_a_subject_that_a_stream_can_store_is_published_to() {
        let parse = |subject: &str| {
            DeadLetter::parse(&block(format!("{SUBJECT}: {subject}\r\n").as_bytes())).map(drop)
        };

        for subject in ["a.b", "$KV.B.k", "$JS.EVENT.ADVISORY.API"] {
            assert_eq!(parse(subject), Ok(()));
        }
        for subject in
            ["", "a b", "a\nPUB", "$JS.API.STREAM.DELETE.S", "$JS.hub.API.INFO", "$SYS.REQ.SERVER.PING"]
        {
            assert!(matches!(parse(subject), Err(Skip::InvalidSubject(_))), "{subject:?}");
        }
        assert_eq!(DeadLetter::parse(b"").map(drop), Err(Skip::NoSubject));
    }

    #[test]
    fn the_consumer_is_required_by_interest_retention_and_by_triggers() {
        let reason = |lines: &str, retention| {
            let stored = block(format!("{SUBJECT}: a\r\n{CONSUMER}: c\r\n{lines}").as_bytes());
            DeadLetter::parse(&stored).unwrap().required_consumer(retention).map(|(_, reason)| reason)
        };
        let name = || ConsumerName::parse("c").unwrap();

        assert_eq!(reason("", RetentionPolicy::Limits), None);
        assert_eq!(reason("", RetentionPolicy::Interest), Some(Skip::ConsumerDeleted(name())));
        assert_eq!(
            reason("Levee-Trigger: c\r\n", RetentionPolicy::Limits),
            Some(Skip::TriggerDeleted(name()))
        );
    }

    #[test]
    fn only_a_rejection_by_another_stream_is_a_reason_to_skip() {
        let stored = block(b"Levee-Dead-Subject: a\r\n");
        let letter = DeadLetter::parse(&stored).unwrap();

        assert_eq!(letter.skip_after(code::STREAM_NOT_MATCH), Some(Skip::OtherStream("a".to_owned())));
        assert_eq!(letter.skip_after(code::WRONG_LAST_SEQUENCE), None);
    }
}
