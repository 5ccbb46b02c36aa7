//! The rules by which a dead letter returns to its original subject. A [`Sender`] follows them.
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

mod sender;

use levee_protocol::api::call::{self, Call};
use levee_protocol::api::consumer_return::{Original, Returned};
use levee_protocol::api::{
    ConsumerConfig, ConsumerInfo, DiscardPolicy, RetentionPolicy, StreamConfig, code, fsync,
};
use levee_protocol::ids::{ConsumerName, Seq, StreamName};
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_protocol::{subject, topic};

pub use self::sender::{Access, Destination, Outcome, Published, Redriven, Sender};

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

/// The start of the message id of a dead letter that is published again.
pub const ID_PREFIX: &str = "levee.redrive.";

/// The reason to skip a dead letter that only [`Destination::Subject`] can send back.
pub const ORIGINAL_IS_GONE: &str =
    "its original is no longer stored, so it can only be published again for all consumers";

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
    /// The consumer that must get it would not.
    #[error("the filters of consumer '{0}' no longer match its subject")]
    FilteredOut(ConsumerName),
    /// The trigger has had the event open for too long after it has stored the letter.
    #[error("its trigger has not finished the event")]
    StillWithTrigger,
    /// Its publish was a duplicate of a message that is gone.
    #[error(
        "it was published before, but that copy is no longer stored; it can be published again after the duplicate window"
    )]
    CopyIsGone,
    /// Its publish was a duplicate of a message that may be gone.
    #[error("its earlier copy cannot be read: {0}")]
    CopyIsUnreadable(String),
    /// The original was near this limit.
    #[error("with the headers that a redrive adds, it exceeds {0}")]
    TooLarge(&'static str),
    /// A client's WebSocket connection cannot send it unchanged.
    #[error("its subject or headers are not UTF-8, so it needs a nats:// or tls:// server")]
    NotText,
}

/// The return of a stored original to the consumer that failed on it.
#[derive(Clone, Debug)]
pub struct Return {
    stream: String,
    consumer: ConsumerName,
    original: Original,
    /// Whether the letter is a trigger's, which is published if its return is not possible or not permitted.
    pub is_optional: bool,
}

impl Return {
    /// The request that carries it out.
    #[must_use]
    pub fn call(&self) -> Call<Returned> {
        call::consumer_return(&self.stream, self.consumer.as_str(), self.original)
    }

    /// The request that gets the same response, and changes nothing.
    #[must_use]
    pub fn check(&self) -> Call<Returned> {
        call::consumer_return_check(&self.stream, self.consumer.as_str(), self.original)
    }
}

/// The reason to skip a dead letter whose [`Return`] has failed. Other errors may affect all of them.
#[must_use]
pub fn skip_after_return(err_code: u16, description: &str) -> Option<&str> {
    match err_code {
        code::NO_MESSAGE_FOUND | code::STREAM_NOT_FOUND => Some(ORIGINAL_IS_GONE),
        code::CONSUMER_NOT_FOUND => Some("its consumer no longer exists"),
        INVALID_RESET => Some(description),
        _ => None,
    }
}

/// Whether a stream can remove a message by itself that a consumer still needs.
fn may_remove_unfinished(config: &StreamConfig) -> bool {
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
    /// The [check](Return::check) has failed, as it does once the original is gone.
    #[error("it is not known whether a worker has finished the original: {0}")]
    Unknown(String),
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
    fn origin(&self) -> Option<StreamName> {
        StreamName::parse(self.header.get_str(STREAM)?).ok()
    }

    /// The consumer without which the message would be lost, given the retention of its [origin](Self::origin), and the reason
    /// to report if that consumer does not exist.
    fn required_consumer(&self, retention: RetentionPolicy) -> Option<(ConsumerName, Skip)> {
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

    /// The return of its original. `None` if publishing is the way to the failed consumer: in a work queue, which has removed the
    /// original and gives a subject to one consumer, for connectors, and for trigger letters from before level 6.
    ///
    /// A letter that `awaits_worker` may be left from an earlier redrive, so its job is not returned if that has finished it.
    #[must_use]
    pub fn to_return(self, origin: Option<&StreamConfig>, awaits_worker: bool) -> Option<Return> {
        let (stream, consumer) = (self.origin()?, ConsumerName::parse(self.header.get_str(CONSUMER)?).ok()?);
        let stream = match origin {
            Some(origin) if origin.retention == RetentionPolicy::WorkQueue => return None,
            // It has got partitions since, and its earlier messages are in the first.
            Some(origin) if origin.is_partitioned() => topic::partition_name(&origin.name, 0),
            _ => stream.as_str().to_owned(),
        };
        let only = Seq(self.header.get_str("Levee-Dead-Sequence")?.parse().ok()?);
        let of_trigger = self.header.get_str(RETURN);
        let (time, letter_mark) = match of_trigger.and_then(|value| value.split_once(' ')) {
            Some((time, mark)) => (time, mark.parse().ok()),
            None => (self.header.get_str("Levee-Dead-Time")?, self.mark().filter(|_| awaits_worker)),
        };
        let original = Original { only, time: Timestamp::parse(time).ok()?, letter_mark };
        Some(Return { stream, consumer, original, is_optional: of_trigger.is_some() })
    }

    /// The id of a letter whose message had been returned ends with `.r` and the mark of that return.
    fn mark(&self) -> Option<u64> {
        let (_, last) = self.header.get_str("Nats-Msg-Id")?.strip_prefix("levee.dead.")?.rsplit_once('.')?;
        last.strip_prefix('r').map_or(Some(0), |mark| mark.parse().ok())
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
    ///
    /// Of the original's `Nats-` headers only its TTL returns. The others were instructions for that one publish.
    fn header(&self, id: &str, origin: Option<&StreamConfig>) -> Vec<u8> {
        let mut header = HeaderBuilder::new();
        header.push("Nats-Msg-Id", id).push(fsync::HEADER, fsync::ALWAYS);
        if let Some(origin) = origin {
            // The message may belong to another partition than the original.
            header.push("Nats-Expected-Stream", origin.whole_name());
            if let Some(ttl) = self.header.get("Levee-Dead-Nats-TTL").filter(|_| origin.allow_msg_ttl) {
                header.push("Nats-TTL", ttl);
            }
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
}

/// Whether a filter matches the subject on which a dead letter is stored, or that of its original.
#[must_use]
pub fn is_selected(filter: &str, stored_on: &[u8], header: &[u8]) -> bool {
    let matches = |candidate: &[u8]| subject::matches(filter.as_bytes(), candidate);
    matches(stored_on) || HeaderBlock(header).get(SUBJECT).is_some_and(matches)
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

    fn origin(allow_msg_ttl: bool) -> StreamConfig {
        StreamConfig { name: "S".to_owned(), allow_msg_ttl, ..StreamConfig::default() }
    }

    #[test]
    fn a_message_returns_with_its_ttl_if_its_stream_allows_one() {
        let stored = block(b"Levee-Dead-Subject: a\r\nLevee-Dead-Nats-TTL: 1h\r\n");
        let letter = DeadLetter::parse(&stored).unwrap();

        for allows in [true, false] {
            let header = letter.header("id", Some(&origin(allows)));
            assert_eq!(HeaderBlock(&header).get_str("Nats-TTL"), allows.then_some("1h"));
        }
    }

    #[test]
    fn a_message_returns_with_its_header_lines_unchanged_and_in_order() {
        let stored = block(
            b"Z: 1\r\nLevee-Dead-Subject: a\r\nN\xe4me:Jos\xe9 \r\nnats-rollup: all\r\nZ:  2\r\n\
              levee-dead-Nats-Msg-Id: mine\r\nNats-Msg-Id: levee.dead.x\r\n",
        );

        let header = DeadLetter::parse(&stored).unwrap().header("id", Some(&origin(false)));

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
}
