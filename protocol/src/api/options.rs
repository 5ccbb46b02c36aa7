//! The table of options: the `levee.` keys in the metadata of streams and consumers.
//!
//! Validation, `levee option`, the console's forms and `deploy/docs/reference/options.md` come from it. The rule that an option turns on
//! parses its value, and checks it against the rest of the configuration.

use crate::api::backup::RESTORING_KEY;
use crate::api::consumer_extension::{self, DEAD_LETTER, NAK_DELAY_FREES_SLOT};
use crate::api::site::{
    DIVERGED_FROM_KEY, ORIGIN_LOSS_KEY, STANDBY_KEY, SUSPENDED_SYNC_SITE_KEY, SYNC_SITE_KEY,
};
use crate::api::{compression, confirmation, consumer_policy, fsync, leader_tags, republish, tiering};
use crate::spelling;
use crate::topic::{KEY_RULE_KEY, PARTITIONS_KEY};

/// The start of every option's key.
pub const PREFIX: &str = "levee.";
/// With the value `false`, a request removes the options that it omits.
pub const KEEP_KEY: &str = "levee.keep_options";
/// Turns compaction on.
pub const CLEANUP_POLICY_KEY: &str = "levee.kafka.cleanup.policy";
/// The keys that servers and commands set. They are not options.
pub const INTERNAL: [&str; 4] = [DIVERGED_FROM_KEY, ORIGIN_LOSS_KEY, RESTORING_KEY, SUSPENDED_SYNC_SITE_KEY];

const KEY_RULE: Values = Values::Text("token:N or header:Name");
const FAIR_RULE: Values = Values::Text("token:N, header:Name or none");
const LEVELS: Values = Values::Text("subject filters, such as jobs.*.urgent,jobs.*.high, or none");
const DELIVERIES: Values = Values::Text("a number, or -1 for no limit");
const DELAYS: Values = Values::Text("durations, such as 1s,30s,5m");
const KEEP: Definition = Definition {
    key: KEEP_KEY,
    label: "Keep options",
    values: Values::FLAG,
    meaning: "With false, an update removes the options that it omits. The default is true.",
    protects_data: false,
};

const OF_STREAMS: &[Definition] = &[
    Definition {
        key: compression::KEY,
        label: "Compression",
        values: Values::OneOf(&["zstd", "s2"]),
        meaning: "Compresses new messages on disk.",
        protects_data: false,
    },
    Definition {
        key: confirmation::KEY,
        label: "MQTT waits for storage",
        values: Values::FLAG,
        meaning: "An MQTT publish is acknowledged only when the stream has it, unless this is false.",
        protects_data: false,
    },
    Definition {
        key: consumer_policy::DEFAULT_DEAD_LETTER,
        label: "Default dead-letter subject",
        values: Values::Text("a subject"),
        meaning: "The default dead_letter of its durable consumers.",
        protects_data: true,
    },
    Definition {
        key: "levee.consumer.disconnect_grace",
        label: "Default grace after a disconnect",
        values: Values::Text("a duration"),
        meaning: "The default disconnect_grace of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: "levee.consumer.fair",
        label: "Default fair key",
        values: FAIR_RULE,
        meaning: "The default fair of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: "levee.consumer.max_deliver",
        label: "Default delivery limit",
        values: DELIVERIES,
        meaning: "The default max_deliver of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: "levee.consumer.nak_delay_frees_slot",
        label: "Delayed naks free their slots by default",
        values: Values::FLAG,
        meaning: "The default nak_delay_frees_slot of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: "levee.consumer.nak_delays",
        label: "Default delays after a nak",
        values: DELAYS,
        meaning: "The default nak_delays of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: "levee.consumer.priority",
        label: "Default priorities",
        values: LEVELS,
        meaning: "The default priority of its durable consumers.",
        protects_data: false,
    },
    Definition {
        key: fsync::KEY,
        label: "Sync to disk",
        values: Values::OneOf(&[fsync::ALWAYS, fsync::BACKGROUND]),
        meaning: "With background, a publish is acknowledged before it is synced, so a power cut can lose it.",
        protects_data: false,
    },
    Definition {
        key: CLEANUP_POLICY_KEY,
        label: "Cleanup policy",
        values: Values::OneOf(&["delete", "compact", "compact,delete"]),
        meaning: "Compaction keeps the last message of each key. The stream's limits still apply.",
        protects_data: true,
    },
    Definition {
        key: "levee.kafka.delete.retention.ms",
        label: "Tombstone lifetime",
        values: Values::Number("milliseconds"),
        meaning: "How long compaction keeps a tombstone. The default is a day.",
        protects_data: true,
    },
    Definition {
        key: "levee.kafka.min.compaction.lag.ms",
        label: "Compaction lag",
        values: Values::Number("milliseconds"),
        meaning: "How long compaction keeps a superseded message. The default is ten minutes.",
        protects_data: true,
    },
    KEEP,
    Definition {
        key: KEY_RULE_KEY,
        label: "Partition key",
        values: KEY_RULE,
        meaning: "Where a message has the key that selects its partition.",
        protects_data: false,
    },
    Definition {
        key: leader_tags::KEY,
        label: "Leader tags",
        values: Values::Text("tags, such as az:1,az:2"),
        meaning: "The servers that should lead the stream, most preferred first.",
        protects_data: false,
    },
    Definition {
        key: tiering::KEY,
        label: "Keep on local disks",
        values: Values::Text("a duration or a size"),
        meaning: "Older messages move to the object store.",
        protects_data: false,
    },
    Definition {
        key: PARTITIONS_KEY,
        label: "Partitions",
        values: Values::Number("1 to 1024"),
        meaning: "The number of partitions, which can only grow.",
        protects_data: false,
    },
    Definition {
        key: republish::KEY,
        label: "Republishing",
        values: Values::OneOf(&[republish::CONFIRMED, republish::UNCONFIRMED]),
        meaning: "Whether a publish fails unless its republished copy is stored. By default, it does if a stream captures the copy.",
        protects_data: true,
    },
    Definition {
        key: STANDBY_KEY,
        label: "Standby",
        values: Values::FLAG,
        meaning: "The mirror can take over from its origin. The site commands set this.",
        protects_data: false,
    },
    Definition {
        key: SYNC_SITE_KEY,
        label: "Zero-loss site",
        values: Values::Text("the name of a site"),
        meaning: "A publish is acknowledged only when the standby in that site has it.",
        protects_data: true,
    },
];

const OF_CONSUMERS: &[Definition] = &[
    Definition {
        key: DEAD_LETTER,
        label: "Dead-letter subject",
        values: Values::Text("a subject"),
        meaning: "A message whose last delivery fails is stored there.",
        protects_data: true,
    },
    Definition {
        key: consumer_extension::DISCONNECT_GRACE,
        label: "Grace after a disconnect",
        values: Values::Text("a duration"),
        meaning: "A worker's messages are redelivered this long after its connection closes.",
        protects_data: false,
    },
    Definition {
        key: consumer_extension::FAIR,
        label: "Fair key",
        values: FAIR_RULE,
        meaning: "Keys take turns, and the one with the fewest messages in flight goes first.",
        protects_data: false,
    },
    KEEP,
    Definition {
        key: consumer_extension::KEY,
        label: "Ordering key",
        values: KEY_RULE,
        meaning: "One message of each key is in flight at a time. It is fixed at the creation.",
        protects_data: false,
    },
    Definition {
        key: consumer_extension::MAX_DELIVER,
        label: "Delivery limit",
        values: DELIVERIES,
        meaning: "The most deliveries of one message. It overrides the field of that name.",
        protects_data: false,
    },
    Definition {
        key: NAK_DELAY_FREES_SLOT,
        label: "Delayed nak frees its slot",
        values: Values::FLAG,
        meaning: "A message does not count as pending while the delay of its nak lasts.",
        protects_data: false,
    },
    Definition {
        key: consumer_extension::NAK_DELAYS,
        label: "Delays after a nak",
        values: DELAYS,
        meaning: "How long a nak without a delay waits, by attempt. The last one repeats.",
        protects_data: false,
    },
    Definition {
        key: consumer_extension::NAK_USES_BACKOFF,
        label: "Nak follows the backoff",
        values: Values::FLAG,
        meaning: "A nak without a delay waits for the consumer's backoff.",
        protects_data: false,
    },
    Definition {
        key: consumer_extension::PRIORITY,
        label: "Priorities",
        values: LEVELS,
        meaning: "Messages that match an earlier filter go first, and all others last.",
        protects_data: false,
    },
];

/// What an option is set on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scope {
    /// A stream, with all its partitions.
    Stream,
    /// A consumer.
    Consumer,
}

impl Scope {
    /// Its options, in the order of their keys.
    #[must_use]
    pub const fn options(self) -> &'static [Definition] {
        match self {
            Self::Stream => OF_STREAMS,
            Self::Consumer => OF_CONSUMERS,
        }
    }

    /// The option with this key.
    #[must_use]
    pub fn find(self, key: &str) -> Option<&'static Definition> {
        self.options().iter().find(|option| option.key == key)
    }

    /// The name of the option that a mistyped name resembles.
    #[must_use]
    pub fn closest(self, name: &str) -> Option<&'static str> {
        spelling::closest(name, self.options().iter().map(Definition::name))
    }
}

/// One option.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// Its key in the metadata.
    pub key: &'static str,
    /// Its title in a form.
    pub label: &'static str,
    /// Its type.
    pub values: Values,
    /// What it does, in plain text.
    pub meaning: &'static str,
    /// Whether messages can be lost without it, so that the console asks before it removes it.
    pub protects_data: bool,
}

impl Definition {
    /// Its key without [`PREFIX`].
    #[must_use]
    pub fn name(&self) -> &'static str {
        &self.key[PREFIX.len()..]
    }
}

/// The values that an option takes.
#[derive(Clone, Copy, Debug)]
pub enum Values {
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A whole number that is not negative, with this unit or range.
    Number(&'static str),
    /// Text of this form.
    Text(&'static str),
}

impl Values {
    /// On or off.
    pub const FLAG: Self = Self::OneOf(&["true", "false"]);

    /// Whether a value has this type. The option's own rule may still refuse it.
    #[must_use]
    pub fn accepts(self, value: &str) -> bool {
        match self {
            Self::OneOf(words) => words.contains(&value),
            Self::Number(_) => value.parse().is_ok_and(|number: i64| number >= 0),
            Self::Text(_) => !value.trim().is_empty(),
        }
    }

    /// The type in words.
    #[must_use]
    pub fn describe(self) -> String {
        match self {
            Self::OneOf(words) => words.join(" or "),
            Self::Number(text) | Self::Text(text) => text.to_owned(),
        }
    }
}
