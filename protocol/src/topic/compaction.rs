//! The settings of a compacted topic.

use super::CONFIG_PREFIX;
use crate::api::{ApiError, StreamConfig};
use crate::subject;
use crate::time::Nanos;

const LAG_DEFAULT: Nanos = Nanos::from_secs(600);
const TOMBSTONE_RETENTION_DEFAULT: Nanos = Nanos::from_secs(86_400);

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
        Ok(Some(Self {
            key_prefix: format!("{first}."),
            lag: span("min.compaction.lag.ms", LAG_DEFAULT)?,
            tombstone_retention: span("delete.retention.ms", TOMBSTONE_RETENTION_DEFAULT)?,
        }))
    }
}

impl StreamConfig {
    /// A topic config that is set, by Kafka's name for it.
    #[must_use]
    pub fn topic_config(&self, name: &str) -> Option<&str> {
        let mut entries = self.metadata.iter();
        entries.find(|(key, _)| key.strip_prefix(CONFIG_PREFIX) == Some(name)).map(|(_, value)| value.trim())
    }

    /// Whether its cleanup policy includes compaction.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.topic_config("cleanup.policy")
            .is_some_and(|all| all.split(',').any(|one| one.trim() == "compact"))
    }
}
