//! Who may publish to the stream of groups. Its coordinator, standbys and restores write it in other ways.

use super::GROUPS_STREAM;
use crate::api::endpoints::Endpoint;
use crate::api::{ApiError, StreamConfig};
use crate::permission::Permissions;

/// A migration publishes committed offsets. It needs a permission with which a user could replace all of the stream anyway.
#[must_use]
pub fn may_import(subject: &[u8], permissions: Option<&Permissions>) -> bool {
    let is_offset = subject
        .strip_prefix(b"$KAFKA.offset.")
        .is_some_and(|rest| !rest.starts_with(b"~transactions.") && !rest.starts_with(b"~epochs."));
    is_offset && permissions.is_none_or(|permissions| permissions.may_publish(import_permission().as_bytes()))
}

/// The error for any other publish.
#[must_use]
pub fn refusal() -> ApiError {
    ApiError::stream_store_failed(format_args!(
        "only the coordinator writes to {GROUPS_STREAM}; importing offsets needs the permission to publish to {}",
        import_permission()
    ))
}

/// Refuses a configuration that adds a way for other messages to reach the coordinator's subjects.
pub fn check_config(config: &StreamConfig, old: Option<&StreamConfig>) -> Result<(), ApiError> {
    if config.name != GROUPS_STREAM || config.standby_of().is_some() {
        return Ok(());
    }
    let none = StreamConfig::default();
    let old = old.unwrap_or(&none);
    let added = [
        (config.sources.iter().any(|source| !old.sources.contains(source)), "sources"),
        (
            config.subject_transform.is_some() && config.subject_transform != old.subject_transform,
            "subject_transform",
        ),
        (config.allow_msg_schedules && !old.allow_msg_schedules, "allow_msg_schedules"),
    ];
    added.into_iter().find(|(is_added, _)| *is_added).map_or(Ok(()), |(_, setting)| {
        Err(ApiError::stream_invalid_config(format_args!(
            "only the coordinator writes to {GROUPS_STREAM}, so it can not have {setting}"
        )))
    })
}

fn import_permission() -> String {
    Endpoint::StreamUpdate.target(&[GROUPS_STREAM]).subject()
}
