//! The stream metadata key `levee.local_retention`, which turns on tiered storage, and the tier's part of stream info.

use serde::{Deserialize, Serialize};

use crate::api::duration_text::parse_duration;
use crate::api::{ApiError, StorageType, StreamConfig};
use crate::ids::Seq;
use crate::time::Nanos;

/// The metadata key.
pub const KEY: &str = "levee.local_retention";
const VALUE_BYTES_MAX: usize = 64;

/// Which messages of a stream stay on the servers' disks. Older ones move to the object store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LocalRetention {
    /// Those that are younger than this.
    Age(Nanos),
    /// The newest ones, up to this many bytes.
    Bytes(u64),
}

impl LocalRetention {
    /// The retention of a configuration that a client sent. `None` if it asks for no tiering.
    pub fn check(config: &StreamConfig) -> Result<Option<Self>, ApiError> {
        let Some(value) = config.metadata.get(KEY) else { return Ok(None) };
        let retention = Self::parse(value.trim()).ok_or_else(|| {
            refused("must be a positive duration such as \"24h\", or a positive size such as \"10GB\"")
        })?;
        conflict(config).map_or(Ok(Some(retention)), |why| Err(refused(why)))
    }

    /// The retention of a stored configuration. An archive or an earlier release may hold an invalid one, which is ignored.
    #[must_use]
    pub fn of(config: &StreamConfig) -> Option<Self> {
        Self::check(config).ok().flatten()
    }

    /// Refuses an update of a tiered stream that would have to read the headers or payloads of its stored messages.
    pub fn check_update(old: &StreamConfig, new: &StreamConfig) -> Result<(), ApiError> {
        if Self::of(old).is_none() {
            return Ok(());
        }
        let has_copies = old.mirror.is_some() || !old.sources.is_empty();
        if new.allow_msg_schedules {
            Err(refused("is set, so message schedules can not be enabled"))
        } else if has_copies && new.allow_msg_ttl && !old.allow_msg_ttl {
            Err(refused("is set, so message TTLs can not be enabled for messages that were already copied"))
        } else if old.mirror.is_some() && !new.sources.is_empty() {
            Err(refused("is set, so the mirror can not become a stream with sources"))
        } else {
            Ok(())
        }
    }

    /// Reads the value of the option.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > VALUE_BYTES_MAX {
            return None;
        }
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
        let age = match unit {
            "d" => number.parse::<i64>().ok()?.checked_mul(Nanos::from_secs(24 * 3600).0).map(Nanos),
            _ => parse_duration(text),
        };
        if let Some(age) = age {
            return (age > Nanos::ZERO).then_some(Self::Age(age));
        }
        let bytes = number.parse::<u64>().ok()?.checked_mul(unit_bytes(unit.trim_start())?)?;
        (bytes > 0).then_some(Self::Bytes(bytes))
    }
}

/// The units of the configuration file. A lowercase `m` was read as minutes before.
fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_uppercase();
    if matches!(unit.as_str(), "" | "B") {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let (power, _) = (1..).zip(["K", "M", "G", "T"]).find(|(_, name)| *name == prefix)?;
    match rest {
        "" => Some(1000_u64.pow(power)),
        "B" | "I" | "IB" => Some(1024_u64.pow(power)),
        _ => None,
    }
}

/// Why a stream with this configuration cannot be tiered.
#[must_use]
pub fn conflict(config: &StreamConfig) -> Option<&'static str> {
    if config.storage == StorageType::Memory {
        Some("needs file storage")
    } else if config.allow_msg_counter {
        Some("can not be used with counters, because each increment reads a stored message")
    } else if config.allow_msg_schedules {
        Some("can not be used with message schedules, because each firing reads a stored message")
    } else {
        None
    }
}

/// The error for a configuration whose key cannot be honored.
#[must_use]
pub fn refused(why: &str) -> ApiError {
    ApiError::stream_invalid_config(format_args!("metadata {KEY} {why}"))
}

impl StreamConfig {
    /// The bytes that `max_bytes` reserves on each server of the stream. A tiered stream reserves only its local size.
    #[must_use]
    pub fn reserved_local_bytes(&self) -> u64 {
        let max_bytes = u64::try_from(self.max_bytes).unwrap_or(0);
        match LocalRetention::of(self) {
            None => max_bytes,
            Some(LocalRetention::Bytes(bytes)) => max_bytes.min(bytes),
            Some(LocalRetention::Age(_)) => 0,
        }
    }
}

/// Where the messages of a tiered stream are.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierInfo {
    /// The bytes of the messages on each server's disk.
    pub local_bytes: u64,
    /// The bytes of the messages in the object store. With `local_bytes` they add up to the stream's bytes.
    pub remote_bytes: u64,
    /// The number of objects.
    pub objects: u64,
    /// Their size, which includes framing and removed messages.
    pub object_bytes: u64,
    /// Messages up to this sequence are in the object store.
    pub last_seq: Seq,
    /// The approximate bytes that are beyond the local retention and not uploaded yet.
    pub upload_lag_bytes: u64,
    /// Objects that wait to be rewritten without their removed messages.
    pub pending_rewrites: u64,
    /// The current failure of the leader's work on the tier, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// The response of `$JS.API.LEVEE.TIER.STATUS` and `.ADOPT`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierStatus {
    /// The cluster's servers, by name.
    pub servers: Vec<TierServer>,
    /// The servers that have used the cluster's objects and are not connected to it, by the responding server's last check.
    pub others: Vec<OtherTierUser>,
}

/// One server of a [`TierStatus`].
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierServer {
    /// The server name.
    pub name: String,
    /// Its `levee.tiering.url`. Empty if it has none.
    pub url: String,
    /// The number of adoptions that it knows to be its cluster's.
    pub epoch: u64,
    /// What it may do in the object store.
    pub access: TierAccess,
    /// Why it is not the owner, or what else is wrong.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

/// What a server may do with its cluster's objects.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TierAccess {
    /// It has not reached the object store, or did not respond.
    #[default]
    Unknown,
    /// It has no `levee.tiering`.
    NotConfigured,
    /// It uploads and deletes.
    Owner,
    /// A recovered or copied cluster refers to the same objects. It uploads, and deletes nothing.
    Shared,
    /// Another cluster has adopted the objects. It neither uploads nor deletes.
    Superseded,
    /// Its URL does not lead to the store that it used before. It neither uploads nor deletes.
    WrongStore,
}

/// A server whose claim is in the object store, and which is not connected to the cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OtherTierUser {
    /// Its server name, or its id if the name is unknown.
    pub name: String,
    /// The time since it last renewed its claim, by the object store's clock.
    pub idle: Nanos,
}

/// The request of `$JS.API.LEVEE.TIER.ADOPT`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TierAdoptRequest {
    /// Adopt the objects even if a server outside the cluster has used them in the last minutes.
    pub force: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::StreamSource;

    fn config(value: &str) -> StreamConfig {
        StreamConfig { metadata: [(KEY.to_owned(), value.to_owned())].into(), ..StreamConfig::default() }
    }

    #[test]
    fn durations_and_sizes_are_told_apart_by_their_units() {
        let age = |secs| LocalRetention::Age(Nanos::from_secs(secs));
        for (value, expected) in [
            ("10m", age(600)),
            (" 1h30m ", age(5400)),
            ("7d", age(7 * 86_400)),
            ("10M", LocalRetention::Bytes(10_000_000)),
            ("10mb", LocalRetention::Bytes(10 << 20)),
            ("2 GiB", LocalRetention::Bytes(2 << 30)),
            ("4096", LocalRetention::Bytes(4096)),
        ] {
            assert_eq!(LocalRetention::check(&config(value)), Ok(Some(expected)), "{value}");
        }
        for value in ["", "0", "0s", "0MB", "-1h", "-5", "soon", "1.5GB", "1é", "99999999999TB", "999999999d"]
        {
            let error = LocalRetention::check(&config(value)).unwrap_err().description;
            assert!(error.contains("levee.local_retention must be a positive duration"), "{value}: {error}");
            assert_eq!(LocalRetention::of(&config(value)), None);
        }
    }

    #[test]
    fn updates_that_would_read_tiered_messages_are_refused() {
        let mirror = StreamConfig { mirror: Some(StreamSource::default()), ..config("1h") };
        let with_ttl = |old: &StreamConfig| StreamConfig { allow_msg_ttl: true, ..old.clone() };
        let sourcing = StreamConfig { sources: vec![StreamSource::default()], ..config("1h") };
        let scheduling = StreamConfig { allow_msg_schedules: true, ..StreamConfig::default() };

        assert_eq!(LocalRetention::check_update(&config("1h"), &with_ttl(&config("1h"))), Ok(()));
        assert_eq!(LocalRetention::check_update(&mirror, &config("2h")), Ok(()));
        assert!(LocalRetention::check_update(&mirror, &with_ttl(&mirror)).is_err());
        assert!(LocalRetention::check_update(&mirror, &sourcing).is_err());
        assert!(LocalRetention::check_update(&config("1h"), &scheduling).is_err());
    }
}
