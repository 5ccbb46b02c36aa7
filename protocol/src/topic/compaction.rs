//! The settings of a compacted topic, and the subjects of its keys.

use data_encoding::HEXLOWER;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use sha2::{Digest as _, Sha256};

use super::{CONFIG_PREFIX, KEY_HEADER, KeyRule, NULL_KEY, decode_key};
use crate::api::{ApiError, StreamConfig};
use crate::record::RecordRef;
use crate::subject;
use crate::time::Nanos;
use crate::wire::headers::HeaderBlock;

const LAG_DEFAULT: Nanos = Nanos::from_secs(600);
const TOMBSTONE_RETENTION_DEFAULT: Nanos = Nanos::from_secs(86_400);
/// Longer keys are hashed, which bounds their cost in the subject index.
const LITERAL_KEY_BYTES_MAX: usize = 64;
const NOT_IN_KEY_TOKENS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// When a compacted stream removes messages.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Compaction {
    /// The stream's first subject and a dot. Only the subjects below it stand for keys.
    pub key_prefix: String,
    /// How long a superseded message stays at least.
    pub lag: Nanos,
    /// How long a tombstone stays after that.
    pub tombstone_retention: Nanos,
}

impl Compaction {
    /// `None` if the stream is not compacted. Fails if it should be and cannot.
    pub fn of(config: &StreamConfig) -> Result<Option<Self>, ApiError> {
        if !config.is_compacted() {
            return Ok(None);
        }
        let refuse = |why: &str| ApiError::stream_invalid_config(format_args!("a compacted stream {why}"));
        if config.deny_delete || config.subject_transform.is_some() {
            return Err(refuse("can not be sealed, deny deletes or transform subjects"));
        }
        let has_keys = |first: &&String| {
            !subject::has_wildcard(first.as_bytes()) && config.subjects.contains(&format!("{first}.>"))
        };
        let first = config.subjects.first().filter(has_keys);
        let first =
            first.ok_or_else(|| refuse("needs subjects like `prices` and `prices.>`, in this order"))?;
        let span = |name: &str, default| match config.topic_config(name).map(str::parse::<i64>) {
            None => Ok(default),
            Some(Ok(millis @ 0..)) => Ok(Nanos(millis.saturating_mul(1_000_000))),
            Some(_) => Err(refuse(&format!("needs a number of milliseconds in {CONFIG_PREFIX}{name}"))),
        };
        let longest = config.topic_number("max.compaction.lag.ms").filter(|millis| *millis > 0);
        let lag =
            longest.map_or(LAG_DEFAULT, |millis| Nanos(millis.saturating_mul(1_000_000)).min(LAG_DEFAULT));
        Ok(Some(Self {
            key_prefix: format!("{first}."),
            lag: span("min.compaction.lag.ms", lag)?,
            tombstone_retention: span("delete.retention.ms", TOMBSTONE_RETENTION_DEFAULT)?,
        }))
    }

    /// The subject of a key, written into `buffer`.
    pub fn subject_of_key<'a>(&self, key: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        self.key_prefix.as_bytes().clone_into(buffer);
        write_key_token(key, buffer);
        buffer
    }

    /// The subject of a stored message's key, or `None` if it has no key. A record from before the topic became compacted is
    /// stored under another subject, so its header decides.
    pub fn key_of<'a>(&self, record: &RecordRef<'a>, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        match HeaderBlock(record.header).get(KEY_HEADER).filter(|key| *key != NULL_KEY) {
            Some(key) => Some(self.subject_of_key(&decode_key(key), buffer)),
            None => record.subject.starts_with(self.key_prefix.as_bytes()).then_some(record.subject),
        }
    }

    /// For a message that is no Kafka record, the subject of the key that Kafka's consumers get, if that is not its own subject.
    pub fn alias_of<'a>(
        &self,
        rule: &KeyRule,
        record: &RecordRef<'_>,
        buffer: &'a mut Vec<u8>,
    ) -> Option<&'a [u8]> {
        let headers = HeaderBlock(record.header);
        if headers.get(KEY_HEADER).is_some() || headers.get("Kafka-Timestamp").is_some() {
            return None;
        }
        let alias = self.subject_of_key(rule.select(record.subject, record.header), buffer);
        (alias != record.subject).then_some(alias)
    }
}

/// Appends a key as one subject token: percent-encoded, or `~` and its SHA-256 if it is empty or longer than 64 bytes.
/// Subjects are stored and compared, so this encoding must never change.
fn write_key_token(key: &[u8], out: &mut Vec<u8>) {
    if !(1..=LITERAL_KEY_BYTES_MAX).contains(&key.len()) {
        let mut digits = [0; 64];
        HEXLOWER.encode_mut(&Sha256::digest(key), &mut digits);
        out.push(b'~');
        return out.extend_from_slice(&digits);
    }
    percent_encode(key, NOT_IN_KEY_TOKENS).for_each(|part| out.extend_from_slice(part.as_bytes()));
}

impl StreamConfig {
    /// A topic config that is set, by Kafka's name for it.
    #[must_use]
    pub fn topic_config(&self, name: &str) -> Option<&str> {
        let mut entries = self.metadata.iter();
        entries.find(|(key, _)| key.strip_prefix(CONFIG_PREFIX) == Some(name)).map(|(_, value)| value.trim())
    }

    /// A topic config that is set to a whole number.
    #[must_use]
    pub fn topic_number(&self, name: &str) -> Option<i64> {
        self.topic_config(name)?.parse().ok()
    }

    /// Whether its cleanup policy includes compaction.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.topic_config("cleanup.policy")
            .is_some_and(|all| all.split(',').any(|one| one.trim() == "compact"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_becomes_one_literal_token() {
        let policy =
            Compaction { key_prefix: "s.".into(), lag: Nanos::ZERO, tombstone_retention: Nanos::ZERO };
        let token = |key: &[u8]| policy.subject_of_key(key, &mut b"earlier".to_vec())[2..].to_vec();

        assert_eq!(token(b"aZ9_-.*> ~%\xff"), b"aZ9_-%2E%2A%3E%20%7E%25%FF");
        assert_eq!(token(b""), b"~e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        assert_eq!(token(&[b'a'; 64]), [b'a'; 64]);
        assert!(token(&[b'a'; 65]).starts_with(b"~635361c4"));
    }
}
