//! Object stores, in the layout of the NATS clients: an object is chunks on `$O.<bucket>.C.<nuid>`, and then a description on
//! `$O.<bucket>.M.<name>`, which rolls up that of the previous version.
//!
//! The Go client sends the description without waiting for the acks of the chunks. From feature level 7 on, a description is
//! therefore stored only if its chunks are. Counting them needs no state, and covers every reason for which one can be missing.

use levee_protocol::api::{ApiError, BucketKind, RetentionPolicy};
use levee_protocol::subject::Filter;
use serde::Deserialize;

use crate::old_rules::{self, Rules};
use crate::stream::StreamMachine;
use crate::stream::publish::Offered;
use crate::stream::state::Settings;

/// The chunks that a description refers to.
#[derive(Debug, Eq, PartialEq)]
pub struct ObjectChunks {
    /// Their subject.
    pub subject: Vec<u8>,
    count: u64,
}

/// What a description says of its object.
pub(super) enum Description {
    Deleted,
    /// A link, or an object of no bytes.
    Empty,
    Chunked(ObjectChunks),
}

impl Description {
    /// `None` if the message is no description.
    pub(super) fn parse(subject: &[u8], payload: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields {
            nuid: String,
            #[serde(default)]
            chunks: u64,
            deleted: Option<bool>,
        }
        let bucket = bucket_of(subject, b"M")?;
        Some(match serde_json::from_slice(payload).ok()? {
            Fields { deleted: Some(true), .. } => Self::Deleted,
            Fields { chunks: 0, .. } => Self::Empty,
            Fields { nuid, chunks: count, .. } => Self::Chunked(ObjectChunks {
                subject: [b"$O.", bucket, b".C.", nuid.as_bytes()].concat(),
                count,
            }),
        })
    }
}

impl ObjectChunks {
    /// `None` unless the message describes an object with chunks. Links and deleted objects have none.
    #[must_use]
    pub fn described_by(subject: &[u8], payload: &[u8]) -> Option<Self> {
        match Description::parse(subject, payload)? {
            Description::Chunked(chunks) => Some(chunks),
            Description::Deleted | Description::Empty => None,
        }
    }

    /// Whether this is the subject of an object's chunks.
    #[must_use]
    pub fn is_subject(subject: &[u8]) -> bool {
        bucket_of(subject, b"C").is_some()
    }
}

/// Matches the descriptions in the bucket of these chunks.
pub(super) fn descriptions_beside(chunks: &[u8]) -> Option<Filter> {
    Filter::parse(&[b"$O.", bucket_of(chunks, b"C")?, b".M.>"].concat()).ok()
}

/// The bucket in `$O.<bucket>.<kind>.>`.
fn bucket_of<'a>(subject: &'a [u8], kind: &[u8]) -> Option<&'a [u8]> {
    let mut tokens = subject.strip_prefix(b"$O.")?.split(|byte| *byte == b'.');
    let bucket = tokens.next()?;
    (tokens.next()? == kind && tokens.next().is_some()).then_some(bucket)
}

impl StreamMachine {
    /// Whether the rules for objects apply.
    pub(super) fn is_object_store(&self, Settings { config, .. }: &Settings) -> bool {
        self.level.guards_objects()
            && old_rules::bucket_kind(config, self.site().origin_config(), self.level)
                == Some(BucketKind::ObjectStore)
            && config.retention == RetentionPolicy::Limits
    }

    /// Whether a subject rollup of this size takes no more room than the description that it replaces. A full store accepts that,
    /// because a client deletes an object by describing it as deleted.
    pub(super) fn fits_in_place(&self, settings: &Settings, offered: &Offered<'_, '_>, bytes: u64) -> bool {
        let replaced = || self.messages.present_subject(offered.record.subject);
        self.is_object_store(settings)
            && offered.batch_effects.is_none()
            && replaced().is_some_and(|entry| entry.count == 1 && bytes <= u64::from(entry.last_bytes))
    }

    /// Refuses a rollup that describes an object whose chunks are not all stored.
    pub(super) fn check_object(
        &self,
        settings: &Settings,
        offered: &Offered<'_, '_>,
    ) -> Result<(), ApiError> {
        if !self.is_object_store(settings) {
            return Ok(());
        }
        let described = ObjectChunks::described_by(offered.record.subject, offered.record.payload);
        let Some(ObjectChunks { subject, count }) =
            described.filter(|chunks| settings.subjects.matches(&chunks.subject))
        else {
            return Ok(());
        };
        let in_batch = offered.batch_effects.and_then(|ahead| ahead.subjects.get(subject.as_slice()));
        let stored = self.messages.present_subject(&subject).map_or(0, |entry| entry.count)
            + in_batch.copied().unwrap_or(0);
        if stored >= count {
            return Ok(());
        }
        Err(ApiError::stream_store_failed(format_args!(
            "the object is incomplete: {stored} of its {count} chunks are stored"
        )))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use crate::stream::{PublishReply, Reply};
    use crate::testing::Bench;

    /// Whether a description is stored after two chunks of the upload `new`, in the same block.
    fn is_stored(level: FeatureLevel, stream: &str, description: &str) -> bool {
        is_stored_with(level, stream, "$O.b.>", description)
    }

    fn is_stored_with(level: FeatureLevel, stream: &str, subjects: &str, description: &str) -> bool {
        let (mut bench, now) = (Bench::default(), Timestamp(1));
        let config = Box::new(StreamConfig {
            name: stream.into(),
            subjects: vec![subjects.into()],
            allow_rollup_hdrs: true,
            ..StreamConfig::default()
        });
        bench.apply(&StreamCommand::RaiseLevel { level });
        bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
        let mut block = BlockBuilder::default();
        block.push(b"$O.b.C.new", b"", b"1");
        block.push(b"$O.b.C.new", b"", b"2");
        block.push(b"$O.b.M.name", b"NATS/1.0\r\nNats-Rollup: sub\r\n\r\n", description.as_bytes());

        let reply = bench.apply(&StreamCommand::Publish(block.finish(now))).reply;

        matches!(reply, Reply::Publish(replies) if matches!(replies[2], PublishReply::Stored { .. }))
    }

    #[test]
    fn only_a_description_that_lacks_chunks_is_refused() {
        for (description, expected) in [
            (r#"{"nuid": "new", "chunks": 2}"#, true),
            (r#"{"nuid": "new", "chunks": 3}"#, false),
            (r#"{"nuid": "other", "chunks": 1, "deleted": false}"#, false),
            (r#"{"nuid": "other", "chunks": 1, "deleted": true}"#, true),
            (r#"{"nuid": "link", "chunks": 0}"#, true),
            ("no JSON", true),
        ] {
            assert_eq!(is_stored(FeatureLevel(7), "OBJ_b", description), expected, "{description}");
        }
    }

    #[test]
    fn other_streams_and_earlier_levels_store_any_description() {
        let incomplete = r#"{"nuid": "new", "chunks": 3}"#;

        assert!(is_stored(FeatureLevel(7), "AUDIT", incomplete));
        assert!(is_stored(FeatureLevel(6), "OBJ_b", incomplete));
    }

    #[test]
    fn from_level_8_on_an_object_store_needs_its_subjects_too() {
        let incomplete = r#"{"nuid": "new", "chunks": 3}"#;
        let stored =
            |subjects| [7, 8].map(|level| is_stored_with(FeatureLevel(level), "OBJ_b", subjects, incomplete));

        assert_eq!(stored("*.b.>"), [false, true]);
        assert_eq!(stored("$O.b.>"), [false, false]);
    }
}
