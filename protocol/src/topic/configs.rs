//! Kafka's topic configs, which a stream's metadata holds behind [`CONFIG_PREFIX`](super::CONFIG_PREFIX).

/// The values that a config takes.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `true` or `false`.
    Boolean,
    /// Any 32-bit number.
    Int,
    /// At least this.
    Long(i64),
    /// From 0 to 1.
    Ratio,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// Any items if there are no words.
    ListOf(&'static [&'static str]),
}

pub(super) const UNLIMITED: &str = "9223372036854775807";

/// The topic configs of Kafka 4.1, with their defaults here.
pub const KNOWN: &[(&str, Kind, &str)] = &[
    ("cleanup.policy", Kind::ListOf(&["delete", "compact"]), "delete"),
    ("compression.gzip.level", Kind::Int, "-1"),
    ("compression.lz4.level", Kind::Int, "9"),
    (
        "compression.type",
        Kind::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
        "producer",
    ),
    ("compression.zstd.level", Kind::Int, "3"),
    ("delete.retention.ms", Kind::Long(0), "86400000"),
    ("file.delete.delay.ms", Kind::Long(0), "60000"),
    ("flush.messages", Kind::Long(1), "1"),
    ("flush.ms", Kind::Long(0), "0"),
    ("follower.replication.throttled.replicas", Kind::ListOf(&[]), ""),
    ("index.interval.bytes", Kind::Int, "4096"),
    ("leader.replication.throttled.replicas", Kind::ListOf(&[]), ""),
    ("local.retention.bytes", Kind::Long(-2), "-2"),
    ("local.retention.ms", Kind::Long(-2), "-2"),
    ("max.compaction.lag.ms", Kind::Long(1), UNLIMITED),
    ("max.message.bytes", Kind::Long(0), "1048588"),
    ("message.timestamp.after.max.ms", Kind::Long(0), UNLIMITED),
    ("message.timestamp.before.max.ms", Kind::Long(0), UNLIMITED),
    ("message.timestamp.type", Kind::OneOf(&["CreateTime", "LogAppendTime"]), "CreateTime"),
    ("min.cleanable.dirty.ratio", Kind::Ratio, "0.5"),
    ("min.compaction.lag.ms", Kind::Long(0), "600000"),
    ("min.insync.replicas", Kind::Int, "1"),
    ("preallocate", Kind::Boolean, "false"),
    ("remote.log.copy.disable", Kind::Boolean, "false"),
    ("remote.log.delete.on.disable", Kind::Boolean, "false"),
    ("remote.storage.enable", Kind::Boolean, "false"),
    ("retention.bytes", Kind::Long(i64::MIN), "-1"),
    ("retention.ms", Kind::Long(-1), "604800000"),
    ("segment.bytes", Kind::Int, "1073741824"),
    ("segment.index.bytes", Kind::Int, "10485760"),
    ("segment.jitter.ms", Kind::Long(0), "0"),
    ("segment.ms", Kind::Long(1), "604800000"),
    ("unclean.leader.election.enable", Kind::Boolean, "false"),
];

impl Kind {
    /// Whether the value is one of them.
    #[must_use]
    pub fn accepts(self, value: &str) -> bool {
        match self {
            Self::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            Self::Int => value.parse::<i32>().is_ok(),
            Self::Long(least) => value.parse().is_ok_and(|number: i64| number >= least),
            Self::Ratio => value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)),
            Self::OneOf(words) => words.contains(&value),
            Self::ListOf(words) => words.is_empty() || items(value).all(|item| words.contains(&item)),
        }
    }

    /// Its number in DescribeConfigs.
    #[must_use]
    pub fn number(self) -> i8 {
        match self {
            Self::Boolean => 1,
            Self::OneOf(_) => 2,
            Self::Int => 3,
            Self::Long(_) => 5,
            Self::Ratio => 6,
            Self::ListOf(_) => 7,
        }
    }
}

/// The items of a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
