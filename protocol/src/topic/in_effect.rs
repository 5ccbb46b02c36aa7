//! The topic configs whose effect differs from what is set.
//!
//! Only those that promise something about the data are judged. The others tune Kafka's files, and stay as they are set, because
//! tools compare them with what they have asked for.

use std::fmt;

use super::Compaction;
use super::configs::UNLIMITED;
use crate::api::tiering::LocalRetention;
use crate::api::{StreamConfig, fsync};

const UNSYNCED_MILLIS_MAX: i64 = fsync::UNSYNCED_SPAN_MAX.as_millis() as i64;
const BACKGROUND: &str =
    "the stream has fsync=background, and `levee option set STREAM fsync=always` syncs each record";

/// A config whose value is another than the one that is set, or than its default.
#[derive(Debug, Eq, PartialEq)]
pub struct Overruled {
    /// Kafka's name for it.
    pub name: &'static str,
    /// The value that is in effect.
    pub value: String,
    /// Why, and what to do about it.
    pub reason: &'static str,
}

impl fmt::Display for Overruled {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the topic config {} is not in effect: {}", self.name, self.reason)
    }
}

/// The configs of a stream that are overruled, whether they are set or not.
#[must_use]
pub fn overruled(stream: &StreamConfig) -> Vec<Overruled> {
    let mut found = Vec::new();
    let mut add = |name, value: &dyn ToString, reason| {
        found.push(Overruled { name, value: value.to_string(), reason });
    };
    let is_on = |name| stream.topic_config(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if fsync::is_background(stream) {
        if stream.topic_number("flush.messages") != Some(i64::MAX) {
            add("flush.messages", &UNLIMITED, BACKGROUND);
        }
        if stream.topic_number("flush.ms").is_none_or(|millis| millis < UNSYNCED_MILLIS_MAX) {
            add("flush.ms", &UNSYNCED_MILLIS_MAX, BACKGROUND);
        }
    }
    if let Ok(Some(Compaction { lag, .. })) = Compaction::of(stream)
        && let Some(longest) = stream.topic_number("max.compaction.lag.ms")
    {
        let lag = lag.0 / 1_000_000;
        if lag > longest {
            add("max.compaction.lag.ms", &lag, "min.compaction.lag.ms is longer, so lower that");
        } else if stream.topic_config("min.compaction.lag.ms").is_none() {
            add("min.compaction.lag.ms", &lag, "max.compaction.lag.ms is shorter");
        }
    }
    if is_on("remote.storage.enable") && LocalRetention::of(stream).is_none() {
        add("remote.storage.enable", &false, "records move to an object store by the option local_retention");
    }
    if is_on("unclean.leader.election.enable") {
        let reason = "a partition without a quorum has no leader until `levee recover` is run";
        add("unclean.leader.election.enable", &false, reason);
    }
    found
}

/// The configs that are set on a stream and overruled. Their owner counts on something that does not happen.
#[must_use]
pub fn ignored(stream: &StreamConfig) -> Vec<Overruled> {
    let mut found = overruled(stream);
    found.retain(|config| stream.topic_config(config.name).is_some());
    found
}
