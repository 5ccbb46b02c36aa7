//! Rewrites that the leader applies to a publish before proposing it, for streams that do not store messages
//! verbatim.
//!
//! The bytes of a block are final, because they serve as both log entry and stored data. Any change to a
//! message is therefore made here, on the leader, using the configuration it knows. Applying the block then
//! decides whether the message is stored. Most streams need no rewrites and have no [`Composition`].

use std::borrow::Cow;

use levee_protocol::api::{ApiError, PublishIntent, Republish, StreamConfig, SubjectTransform, Ttl};
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::subject::{Subject, Transform};
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBuilder;

use super::{counter, schedules};
use crate::stream::StreamMachine;
use crate::stream::mirror::SOURCE_HEADER;
use crate::stream::retention::limits::Limits;

/// The longest subject a transform may produce, in bytes: about what a client can send in one protocol line.
const SUBJECT_BYTES_MAX: usize = 4096;

/// A stream's message rewrites, and the other processing that its leader does on publishes.
#[derive(Clone, Debug)]
pub struct Composition {
    name: String,
    transform: Option<Transform>,
    /// The minimum TTL.
    ttl_min: Option<Nanos>,
    republish: Option<(Transform, Body)>,
    limits: Limits,
    schedules: bool,
    /// Whether messages are counter increments.
    pub counts: bool,
    /// Whether atomic batches are allowed.
    pub batches: bool,
    /// Whether fast batches are allowed.
    pub fast_batches: bool,
}

/// Whether a republished message carries the payload or only its size.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Body {
    Whole,
    Size,
}

/// A message to republish.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Republished {
    /// The destination subject.
    pub subject: Vec<u8>,
    /// The original headers, plus headers that say where the message was stored.
    pub header: Vec<u8>,
    /// Whether the payload is included.
    pub with_body: bool,
}

impl Composition {
    pub(crate) fn of(config: &StreamConfig, ttl_min: Option<Nanos>, limits: Limits) -> Option<Self> {
        // Transforms were validated before they were proposed. One that does not parse has no effect.
        let transform = config.subject_transform.as_ref().and_then(|SubjectTransform { src, dest }| {
            if dest.is_empty() { None } else { Transform::parse(src, dest).ok() }
        });
        let republish = config.republish.as_ref().and_then(|Republish { src, dest, headers_only }| {
            let transform = if dest.is_empty() { None } else { Transform::parse(src, dest).ok() };
            transform.map(|transform| (transform, if *headers_only { Body::Size } else { Body::Whole }))
        });
        let (counts, batches) = (config.allow_msg_counter, config.allow_atomic);
        let fast_batches = config.allow_batched;
        let schedules = config.allow_msg_schedules;
        let is_needed = transform.is_some()
            || ttl_min.is_some()
            || republish.is_some()
            || counts
            || batches
            || fast_batches
            || schedules;
        is_needed.then(|| Self {
            name: config.name.clone(),
            transform,
            ttl_min,
            republish,
            limits,
            schedules,
            counts,
            batches,
            fast_batches,
        })
    }

    /// The subject under which a message is stored: the original, unless a transform produces a valid one.
    pub fn subject<'a>(&self, subject: &'a [u8], draw: &mut dyn FnMut() -> u64) -> Cow<'a, [u8]> {
        let changed = self
            .transform
            .as_ref()
            .and_then(|transform| transform.apply(subject, draw))
            .filter(|changed| is_valid_subject(changed));
        changed.map_or(Cow::Borrowed(subject), Cow::Owned)
    }

    /// The header block with which a message is stored.
    #[must_use]
    pub fn header<'a>(&self, header: Cow<'a, [u8]>, intent: &PublishIntent<'_>) -> Cow<'a, [u8]> {
        let header = if self.counts { counter::without_totals(header) } else { header };
        let is_schedule = self.schedules && intent.rare.as_ref().is_some_and(|rare| rare.schedule.is_some());
        let rolling = if is_schedule { schedules::with_rollup(&header) } else { None };
        let header = rolling.map_or(header, Cow::Owned);
        match (intent.ttl, self.ttl_min) {
            (Some(Ttl::After(span)), Some(least)) if span < least => {
                let seconds = (least.0 / 1_000_000_000).to_string();
                let mut raised = HeaderBuilder::from_block(&header);
                raised.set("Nats-TTL", seconds);
                Cow::Owned(raised.finish())
            }
            _ => header,
        }
    }

    /// Checks a message against the size limits.
    pub fn check_size(&self, record: &RecordRef<'_>) -> Result<(), ApiError> {
        self.limits.check_size(record)
    }

    /// Whether stored messages are republished.
    #[must_use]
    pub fn republishes(&self) -> bool {
        self.republish.is_some()
    }

    /// The subject on which a message that is stored under `subject` is republished, if it is.
    pub fn republished_subject(&self, subject: &[u8], draw: &mut dyn FnMut() -> u64) -> Option<Vec<u8>> {
        self.republish.as_ref()?.0.apply(subject, draw).filter(|subject| is_valid_subject(subject))
    }

    /// The republished form of a stored message, if any. Configurations that would form a loop are rejected
    /// beforehand.
    pub fn republished(
        &self,
        record: &RecordRef<'_>,
        seq: Seq,
        before: Seq,
        draw: &mut dyn FnMut() -> u64,
    ) -> Option<Republished> {
        let (_, body) = self.republish.as_ref()?;
        let subject = self.republished_subject(record.subject, draw)?;
        let mut header = HeaderBuilder::from_block(record.header);
        header
            // These headers were meant for this stream. A stream that captures the copy would reject it.
            .remove_prefix("Nats-Expected-")
            .remove_prefix("Nats-Batch-")
            .remove_prefix("Nats-Schedule")
            .remove(SOURCE_HEADER)
            .push("Nats-Stream", &self.name)
            .push("Nats-Subject", record.subject)
            .push_number("Nats-Sequence", seq.0)
            .push("Nats-Time-Stamp", record.timestamp.to_string())
            .push_number("Nats-Last-Sequence", before.0);
        if *body == Body::Size {
            header.push_number("Nats-Msg-Size", record.payload.len() as u64);
        }
        Some(Republished { subject, header: header.finish(), with_body: *body == Body::Whole })
    }
}

/// Whether a generated subject is valid.
pub(crate) fn is_valid_subject(subject: &[u8]) -> bool {
    subject.len() <= SUBJECT_BYTES_MAX && Subject::parse(subject).is_ok()
}

impl StreamMachine {
    /// The leader's rewrites of publishes; `None` if messages are stored verbatim.
    #[must_use]
    pub fn composition(&self) -> Option<&std::sync::Arc<Composition>> {
        self.settings.as_ref()?.composition.as_ref()
    }

    /// A composition that rewrites nothing, for a stream that has none.
    #[must_use]
    pub fn verbatim_composition(&self) -> Option<Composition> {
        self.settings.as_ref().map(|settings| Composition {
            name: settings.config.name.clone(),
            transform: None,
            ttl_min: None,
            republish: None,
            limits: settings.limits,
            schedules: false,
            counts: false,
            batches: false,
            fast_batches: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::time::Timestamp;

    use super::*;

    fn composition(config: StreamConfig) -> Option<Composition> {
        let settings = crate::stream::state::Settings::of(&StreamConfig { name: "S".into(), ..config });
        settings.composition.map(|composition| Composition::clone(&composition))
    }

    fn header(text: &str) -> Vec<u8> {
        format!("NATS/1.0\r\n{text}\r\n\r\n").into_bytes()
    }

    #[test]
    fn a_stream_that_stores_messages_verbatim_needs_no_rewrites() {
        assert!(composition(StreamConfig { allow_msg_ttl: true, ..StreamConfig::default() }).is_none());
    }

    #[test]
    fn a_time_to_live_is_raised_to_that_of_markers() {
        let config = StreamConfig {
            subject_delete_marker_ttl: Nanos(3_500_000_000),
            max_msgs_per_subject: -1,
            ..StreamConfig::default()
        };
        let check = |config: &StreamConfig, before: &str, after: &str| {
            let before = header(before);
            let intent = PublishIntent::parse(&before).unwrap();
            let stored = match composition(config.clone()) {
                Some(composition) => composition.header(Cow::Borrowed(&before), &intent),
                None => Cow::Borrowed(&before[..]),
            };
            assert_eq!(String::from_utf8_lossy(&stored), String::from_utf8_lossy(&header(after)));
        };

        check(&config, "Nats-TTL: 1s\r\nA: b", "A: b\r\nNats-TTL: 3");
        check(&config, "Nats-TTL: 4s", "Nats-TTL: 4s");
        check(&config, "Nats-TTL: never", "Nats-TTL: never");
        check(&config, "A: b", "A: b");
        check(&StreamConfig { max_msgs_per_subject: 1, ..config }, "Nats-TTL: 1s", "Nats-TTL: 1s");
    }

    #[test]
    fn counter_totals_from_a_client_are_stripped() {
        let counter = composition(StreamConfig { allow_msg_counter: true, ..StreamConfig::default() });
        let published = header("Nats-Incr: 5\r\nNats-Counter-Sources: null\r\nA: b");
        let intent = PublishIntent::parse(&published).unwrap();

        let stored = counter.unwrap().header(Cow::Borrowed(&published), &intent);

        assert_eq!(
            String::from_utf8_lossy(&stored),
            String::from_utf8_lossy(&header("Nats-Incr: 5\r\nA: b"))
        );
    }

    #[test]
    fn a_subject_that_would_not_be_valid_is_not_made() {
        let long = "x".repeat(SUBJECT_BYTES_MAX / 2);
        let dest = String::from("d.$1.$1");
        let config = StreamConfig {
            subject_transform: Some(SubjectTransform { src: "s.*".into(), dest: dest.clone() }),
            republish: Some(Republish { src: "s.*".into(), dest, headers_only: false }),
            ..StreamConfig::default()
        };
        let composition = composition(config).unwrap();
        let check = |subject: &str, made: Option<&str>| {
            let stored = composition.subject(subject.as_bytes(), &mut || 0);
            assert_eq!(stored, made.unwrap_or(subject).as_bytes());
            let record =
                RecordRef { timestamp: Timestamp(0), subject: subject.as_bytes(), header: b"", payload: b"" };
            let again = composition.republished(&record, Seq(1), Seq(0), &mut || 0);
            assert_eq!(again.map(|again| again.subject), made.map(|made| made.as_bytes().to_vec()));
        };

        check("s.a", Some("d.a.a"));
        check(&format!("s.{long}"), None);
    }

    #[test]
    fn a_stored_message_is_republished_with_its_location() {
        let republish = |headers_only| {
            let republish = Republish { src: "t.*".into(), dest: "r.$1".into(), headers_only };
            composition(StreamConfig { republish: Some(republish), ..StreamConfig::default() }).unwrap()
        };
        let own = header(
            "Nats-Expected-Stream: S\r\nNats-Expected-Last-Subject-Sequence: 3\r\nNats-Batch-Id: one\r\n\
             Nats-Schedule-Next: purge\r\nNats-Scheduler: t.plan\r\nNats-Stream-Source: O 1 > > t.a\r\nA: b",
        );
        let record =
            RecordRef { timestamp: Timestamp(1_000), subject: b"t.a", header: &own, payload: b"hello" };

        let whole = republish(false).republished(&record, Seq(7), Seq(3), &mut || 0).unwrap();
        assert_eq!(whole.subject, b"r.a");
        assert!(whole.with_body);
        assert_eq!(
            String::from_utf8(whole.header).unwrap(),
            "NATS/1.0\r\nA: b\r\nNats-Stream: S\r\nNats-Subject: t.a\r\nNats-Sequence: 7\r\n\
             Nats-Time-Stamp: 1970-01-01T00:00:00.000001Z\r\nNats-Last-Sequence: 3\r\n\r\n"
        );
        let size = republish(true).republished(&record, Seq(7), Seq(3), &mut || 0).unwrap();
        assert!(!size.with_body);
        assert!(String::from_utf8(size.header).unwrap().ends_with("Nats-Msg-Size: 5\r\n\r\n"));
        let other = RecordRef { subject: b"u.a", ..record };
        assert_eq!(republish(false).republished(&other, Seq(7), Seq(3), &mut || 0), None);
    }
}
