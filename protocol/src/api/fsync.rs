//! The option that lets a stream acknowledge publishes before they are synced (broker/design/early-acks.md). Feature level 7.

use std::borrow::Cow;
use std::time::Duration;

use crate::api::site::SYNC_SITE_KEY;
use crate::api::site::resources::MQTT_PREFIX;
use crate::api::{ApiError, PersistMode, StorageType, StreamConfig};
use crate::topic::GROUPS_STREAM;
use crate::wire::headers::{HeaderBlock, HeaderBuilder};

/// [`ALWAYS`], which is the default, or [`BACKGROUND`].
pub const KEY: &str = "levee.fsync";
/// A PubAck waits until a quorum has synced the message.
pub const ALWAYS: &str = "always";
/// A PubAck waits only until every replica has written the message.
pub const BACKGROUND: &str = "background";
/// With [`BACKGROUND`], a power cut takes the messages of at most this time.
pub const UNSYNCED_SPAN_MAX: Duration = Duration::from_millis(100);

/// A message that has this header, with the value [`ALWAYS`], is synced before its PubAck in every file stream. It is for a
/// publisher that forgets the message afterwards, such as a connector that saves its position. It concerns only that publish, so the
/// stream's leader [removes](take_request) it.
pub const HEADER: &str = "Levee-Fsync";

/// Whether the stream asks for acks before the sync, and can have them. A stored configuration may have the key in spite of a
/// conflict: a standby copies it, and earlier releases took it for ordinary metadata.
#[must_use]
pub fn is_background(config: &StreamConfig) -> bool {
    asks_for_background(config) && conflict(config).is_none()
}

/// Whether the rest of the configuration allows [`BACKGROUND`].
#[must_use]
pub fn allows_background(config: &StreamConfig) -> bool {
    conflict(config).is_none()
}

/// Validates the option in a request. A value or a conflict that `old` has already may stay.
pub fn check(config: &StreamConfig, old: Option<&StreamConfig>) -> Result<(), ApiError> {
    let Some(value) = config.metadata.get(KEY) else { return Ok(()) };
    let unchanged = old.filter(|old| old.metadata.get(KEY) == Some(value));
    let refuse =
        |problem: String| Err(ApiError::stream_invalid_config(format_args!("metadata {KEY}{problem}")));
    match (value.as_str(), conflict(config)) {
        (BACKGROUND, Some(found)) if unchanged.is_none_or(|old| conflict(old) != Some(found)) => {
            refuse(format!("={BACKGROUND} {}", found.explanation()))
        }
        (ALWAYS | BACKGROUND, _) => Ok(()),
        _ if unchanged.is_some() => Ok(()),
        _ => refuse(format!(" must be {ALWAYS:?} or {BACKGROUND:?}")),
    }
}

/// A hint for the owner of a stream that asks for acks before the sync in nats-server's way, and has not decided on the option.
#[must_use]
pub fn advice(config: &StreamConfig) -> Option<String> {
    let is_open = !config.metadata.contains_key(KEY) && allows_background(config);
    (config.persist_mode == PersistMode::Async && is_open).then(|| {
        format!(
            "persist_mode async has no effect, so each PubAck waits for a sync; for acks before the sync, run `levee option set {} \
             fsync={BACKGROUND}`",
            config.whole_name()
        )
    })
}

/// Whether a message with this header block must be synced before its PubAck.
#[must_use]
pub fn is_required(header: &[u8]) -> bool {
    !header.is_empty() && HeaderBlock(header).get(HEADER) == Some(ALWAYS.as_bytes())
}

/// Removes the request for a sync from a header block, and returns whether there was one.
pub fn take_request(header: &mut Cow<'_, [u8]>) -> bool {
    let is_requested = is_required(header);
    if is_requested {
        let mut rest = HeaderBuilder::from_block(header);
        rest.remove(HEADER);
        *header = Cow::Owned(rest.finish());
    }
    is_requested
}

fn asks_for_background(config: &StreamConfig) -> bool {
    config.metadata.get(KEY).is_some_and(|value| value == BACKGROUND)
}

/// What keeps a stream from acknowledging before the sync.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Conflict {
    Memory,
    OwnStream,
    Mirror,
    ZeroLoss,
}

impl Conflict {
    fn explanation(self) -> String {
        match self {
            Self::Memory => {
                "needs file storage: the acks of a memory stream never wait for a sync".to_owned()
            }
            Self::OwnStream => {
                "can not be set on the streams in which MQTT, Kafka and connectors keep their state"
                    .to_owned()
            }
            Self::Mirror => {
                "can not be set on a mirror, which takes no publishes; set it on the origin".to_owned()
            }
            Self::ZeroLoss => format!(
                "can not be combined with {SYNC_SITE_KEY}: zero-loss mode promises that no acknowledged message is lost"
            ),
        }
    }
}

fn conflict(config: &StreamConfig) -> Option<Conflict> {
    if config.storage != StorageType::File {
        Some(Conflict::Memory)
    } else if config.name == GROUPS_STREAM
        || config.name.starts_with(MQTT_PREFIX)
        || config.is_connector_bucket()
    {
        Some(Conflict::OwnStream)
    } else if config.mirror.is_some() {
        Some(Conflict::Mirror)
    } else {
        config.sync_site().map(|_| Conflict::ZeroLoss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::site::standby_config;

    fn with(value: &str) -> StreamConfig {
        let metadata = [(KEY.to_owned(), value.to_owned())].into();
        StreamConfig { name: "S".to_owned(), metadata, ..StreamConfig::default() }
    }

    fn zero_loss(mut config: StreamConfig) -> StreamConfig {
        config.metadata.insert(SYNC_SITE_KEY.to_owned(), "west".to_owned());
        config
    }

    #[test]
    fn a_conflict_is_refused_and_a_stored_one_stays_without_effect() {
        for (config, reason) in [
            (with("Background"), "must be"),
            (StreamConfig { storage: StorageType::Memory, ..with(BACKGROUND) }, "file storage"),
            (StreamConfig { name: GROUPS_STREAM.to_owned(), ..with(BACKGROUND) }, "their state"),
            (standby_config(&with(BACKGROUND), "east", 1), "mirror"),
            (zero_loss(with(BACKGROUND)), "zero-loss"),
        ] {
            assert!(check(&config, None).unwrap_err().description.contains(reason), "{reason}");
            assert_eq!(check(&config, Some(&config)), Ok(()), "{reason}");
            assert!(!is_background(&config), "{reason}");
        }
    }

    #[test]
    fn zero_loss_mode_is_refused_in_both_orders() {
        let both = zero_loss(with(BACKGROUND));

        assert!(check(&both, Some(&with(BACKGROUND))).is_err());
        assert!(check(&both, Some(&zero_loss(with(ALWAYS)))).is_err());
        assert_eq!(check(&zero_loss(with(ALWAYS)), Some(&with(BACKGROUND))), Ok(()));
    }
}
