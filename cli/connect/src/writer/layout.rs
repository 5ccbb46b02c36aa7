//! Predicts which partition of a stream stores a message, because a chain holds only within one of them.
//!
//! Messages with one key get the same prediction even if the number of partitions is outdated, so they keep their order.

use std::time::Duration;

use anyhow::ensure;
use levee_protocol::api::call;
use levee_protocol::subject;
use levee_protocol::topic::{KeyRule, split_partition_name};
use tokio::time::Instant;

use crate::context::Context;
use crate::mapping::Message;

/// A request that gets no response holds up the connector for this long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// The partitioned streams that PubAcks have named.
#[derive(Default)]
pub(super) struct Layout {
    streams: Vec<Partitioned>,
    /// When a lookup last failed, and how long the next one waits.
    failed: Option<(Instant, Duration)>,
}

struct Partitioned {
    name: String,
    subjects: Vec<String>,
    rule: KeyRule,
    count: usize,
    /// Whether a bus with `bindings` uses it. Only the PubAck of a message for which that matters shows it.
    has_event_keys: Option<bool>,
}

impl Layout {
    /// The stream and the index of a message's partition. `None` for a stream that is plain or unknown.
    pub(super) fn destination(&self, message: &Message) -> Option<(&str, u32)> {
        let stream = self.streams.iter().find(|stream| stream.captures(message))?;
        Some((stream.name.as_str(), stream.index(message)?))
    }

    /// Whether a message has two possible keys, so that it is not known which others it has to follow.
    pub(super) fn is_ambiguous(&self, message: &Message) -> bool {
        self.streams.iter().any(|stream| stream.captures(message) && stream.index(message).is_none())
    }

    /// Learns from the stream in a message's PubAck. Returns whether predictions have changed.
    pub(super) async fn observe(&mut self, cx: &Context<'_>, message: &Message, stored_in: &str) -> bool {
        let (actual, predicted) = (split_partition_name(stored_in), self.destination(message));
        if actual == predicted {
            return false;
        }
        let was_known = predicted.is_some();
        self.streams
            .retain(|stream| !stream.captures(message) && actual.is_none_or(|(name, _)| name != stream.name));
        let is_due = self.failed.is_none_or(|(at, delay)| Instant::now() >= at + delay);
        let Some((name, index)) = actual.filter(|_| is_due) else { return was_known };
        match Partitioned::look_up(cx, name, message, index).await {
            Ok(stream) => {
                self.streams.push(stream);
                self.failed = None;
                true
            }
            Err(error) => {
                tracing::warn!(
                    "connector {}: writing to stream {name} is slow, because its partitions can not be predicted: {error}",
                    cx.connector.name
                );
                let delay = self.failed.map_or(LOOKUP_TIMEOUT, |(_, delay)| RETRY_DELAY_MAX.min(delay * 4));
                self.failed = Some((Instant::now(), delay));
                was_known
            }
        }
    }
}

impl Partitioned {
    /// Reads the configuration of the stream whose partition `index` has stored the message.
    async fn look_up(cx: &Context<'_>, name: &str, message: &Message, index: u32) -> anyhow::Result<Self> {
        let config = cx.client.with_timeout(LOOKUP_TIMEOUT).call(call::stream_info(name)).await?.config;
        ensure!(config.subject_transform.is_none(), "the stream transforms subjects");
        let (rule, count) = (KeyRule::of(&config), config.partition_count() as usize);
        let mut stream =
            Self { name: name.to_owned(), subjects: config.subjects, rule, count, has_event_keys: None };
        let [plain, of_event] = stream.candidates(message);
        stream.has_event_keys = (plain != of_event).then_some(index == of_event);
        ensure!(
            stream.captures(message) && stream.index(message) == Some(index),
            "a message went to another partition than its subject and key imply"
        );
        Ok(stream)
    }

    fn captures(&self, message: &Message) -> bool {
        let own = message.subject.as_deref();
        own.is_some_and(|own| {
            self.subjects.iter().any(|filter| subject::matches(filter.as_bytes(), own.as_bytes()))
        })
    }

    /// `None` if it depends on a rule that is not known yet.
    fn index(&self, message: &Message) -> Option<u32> {
        let [plain, of_event] = self.candidates(message);
        match self.has_event_keys {
            Some(true) => Some(of_event),
            Some(false) => Some(plain),
            None => (plain == of_event).then_some(plain),
        }
    }

    /// The partition of a message without and with event keys.
    fn candidates(&self, message: &Message) -> [u32; 2] {
        let subject = message.subject.as_deref().unwrap_or_default().as_bytes();
        let header = message.headers.for_publish(&message.id, None);
        [
            self.rule.partition(subject, &header, self.count) as u32,
            self.rule.partition_of_event(subject, &header, &message.payload, self.count) as u32,
        ]
    }
}
