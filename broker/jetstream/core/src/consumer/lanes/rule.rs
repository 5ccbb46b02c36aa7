//! Which lane a message belongs to.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};

use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::api::{ConsumerConfig, Extensions, KeySource};
use levee_protocol::record::RecordRef;
use levee_protocol::subject::Filter;
use levee_protocol::topic::event_key;
use levee_protocol::wire::headers::HeaderBlock;

const LEVEL_BITS: u64 = 0x1f;
const HAS_KEY_BIT: u64 = 0x20;
/// A lane takes at most this many slots of `max_ack_pending` for each one that stays free.
pub(super) const SLOTS_PER_FREE: u32 = 4;

/// A level, and the hash of a key. Keys whose hashes collide share a lane, which is slower but still correct.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct LaneId(u64);

impl LaneId {
    /// Lower levels go first.
    pub(super) fn level(self) -> u8 {
        (self.0 & LEVEL_BITS) as u8
    }

    pub(super) fn has_key(self) -> bool {
        self.0 & HAS_KEY_BIT != 0
    }
}

/// The options of a consumer that divide its messages into lanes.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct Rule {
    source: Option<KeySource>,
    /// Whether [`event_key::of`] replaces the source.
    has_event_keys: bool,
    /// Whether a key has at most one message in flight.
    pub(crate) is_exclusive: bool,
    /// Whether the lane with the oldest message goes first. A trigger needs that to save events before a limit removes them. Its
    /// dispatcher takes many at a time, so one key cannot keep it busy.
    pub(super) is_oldest_first: bool,
    levels: Vec<Filter>,
    /// The most messages that one lane has in flight. Delayed ones count, so a lane that keeps failing stops by itself, and
    /// leaves slots free when they all come back. Only a lane with delayed messages reaches it, because later levels then go first.
    pub(super) in_flight_max: Option<u32>,
}

impl Rule {
    /// Without `has_lanes`, only `levee.key` counts. A stream's defaults can bring the other options at any feature level.
    pub(crate) fn of(extensions: &Extensions, config: &ConsumerConfig, has_lanes: bool) -> Self {
        match &extensions.key {
            Some(key) => Self {
                source: Some(key.clone()),
                has_event_keys: config.metadata.contains_key(event_key::CONSUMER_MARK),
                is_exclusive: true,
                is_oldest_first: config.durable_name.starts_with(TRIGGER_PREFIX),
                ..Self::default()
            },
            None if has_lanes && extensions.takes_turns() => Self {
                source: extensions.fair.clone(),
                levels: extensions.priority.clone(),
                in_flight_max: u32::try_from(config.max_ack_pending)
                    .ok()
                    .filter(|max| *max > 0 && !extensions.nak_delay_frees_slot)
                    .map(|max| max - (max / (SLOTS_PER_FREE + 1)).saturating_sub(1)),
                ..Self::default()
            },
            None => Self::default(),
        }
    }

    /// Whether all messages are in one lane.
    pub(crate) fn is_plain(&self) -> bool {
        self.source.is_none() && self.levels.is_empty()
    }

    /// Whether the last message of the stream may have to go before all others.
    pub(crate) fn compares_all(&self) -> bool {
        !self.is_exclusive && !self.is_plain()
    }

    /// Whether the subject does not suffice to find a message's lane.
    pub(crate) fn needs_contents(&self) -> bool {
        self.has_event_keys || matches!(self.source, Some(KeySource::Header(_)))
    }

    pub(crate) fn key<'a>(&self, record: RecordRef<'a>) -> Option<Cow<'a, [u8]>> {
        let key = match self.source.as_ref()? {
            _ if self.has_event_keys => event_key::of(record.subject, record.header, record.payload),
            KeySource::Token(number) => {
                record.subject.split(|byte| *byte == b'.').nth(number - 1).map(Cow::Borrowed)
            }
            KeySource::Header(name) => HeaderBlock(record.header).get(name).map(Cow::Borrowed),
        };
        key.filter(|key| !key.is_empty())
    }

    pub(crate) fn lane(&self, record: RecordRef<'_>) -> LaneId {
        let level = self.levels.iter().position(|filter| filter.matches(record.subject));
        let key = self.key(record).map_or(0, |key| {
            let mut hasher = DefaultHasher::new();
            key.hash(&mut hasher);
            (hasher.finish() & !LEVEL_BITS) | HAS_KEY_BIT
        });
        LaneId(key | level.unwrap_or(self.levels.len()) as u64)
    }

    /// The filter of a lane's level, unless that is the last one.
    pub(crate) fn filter_of(&self, lane: LaneId) -> Option<&Filter> {
        self.levels.get(usize::from(lane.level()))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn a_key_is_a_token_or_a_header() {
        let lane = |source: &KeySource, subject: &str, header: &str| {
            let (subject, header) = (subject.as_bytes(), header.as_bytes());
            let rule = Rule { source: Some(source.clone()), ..Rule::default() };
            rule.lane(RecordRef { timestamp: Timestamp::ZERO, subject, header, payload: b"" })
        };
        let token = |subject| lane(&KeySource::Token(2), subject, "");
        let header = |header| lane(&KeySource::Header("Id".into()), "a", header);

        assert_eq!(token("a.x.1"), token("b.x"));
        assert_ne!(token("a.x"), token("a.y"));
        assert!(header("NATS/1.0\r\nId: 7\r\n\r\n").has_key());
        assert_eq!(header("NATS/1.0\r\nId: 7\r\n\r\n"), header("NATS/1.0\r\nX: y\r\nId:7\r\n\r\n"));
        assert_eq!([token("a"), header("NATS/1.0\r\nId: \r\n\r\n"), header("")], [LaneId::default(); 3]);
    }
}
