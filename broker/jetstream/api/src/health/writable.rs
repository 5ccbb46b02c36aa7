//! Whether a publish through this server would be stored, as far as the server knows without trying one.

use levee_protocol::api::StorageType;
use levee_protocol::api::site::DIVERGED_FROM_KEY;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;
use levee_replica::stream::members;
use levee_storage::SpaceClass;

use super::DISK_FULL;
use crate::JetStream;

/// Why this server cannot store messages in a stream, or without `stream` in any of the account's. One stream that is down must not
/// keep the clients of the others out.
pub fn write_failure(jetstream: &JetStream, account: &AccountName, stream: Option<&str>) -> Option<String> {
    let (storage, meta) = (jetstream.server.storage(), jetstream.nodes.meta());
    if let Some(reason) = storage.failed() {
        return Some(reason);
    }
    if !storage.has_space(SpaceClass::Messages) {
        return Some(DISK_FULL.to_owned());
    }
    // Without one, the server may also have missed that another site has taken over.
    if meta.group().and_then(|group| group.leader_seen()).is_none() {
        return Some("the server has no contact with a meta leader".to_owned());
    }
    let links = jetstream.server.links().status();
    let is_linked = |site: &str| links.iter().any(|link| link.site == site && link.connected);
    let failure = |stream: &StreamAssignment| {
        let reason = stream_failure(jetstream, stream, is_linked)?;
        Some(format!("stream {} {reason}", stream.config.name))
    };
    meta.read(|meta| {
        if let Some(name) = stream {
            return meta.streams_named(account, name).iter().find_map(failure);
        }
        // No client publishes to diverged messages, or to the copy of a deleted stream.
        let used = meta.streams(account).filter(|stream| {
            !stream.config.metadata.contains_key(DIVERGED_FROM_KEY) && stream.config.origin_loss().is_none()
        });
        let mut first = None;
        for stream in used {
            let reason = failure(stream)?;
            first.get_or_insert(reason);
        }
        first
    })
}

fn stream_failure(
    jetstream: &JetStream,
    stream: &StreamAssignment,
    is_linked: impl Fn(&str) -> bool,
) -> Option<&'static str> {
    let config = &stream.config;
    if jetstream.server.directory().is_passive(stream.group) {
        Some("is fenced or a standby")
    } else if !members::has_quorum(&jetstream.nodes, stream) {
        Some("has no quorum that this server reaches")
    } else if config.sync_site().is_some_and(|site| !is_linked(site)) {
        Some("is in zero-loss mode, and the site of its standby is not reachable")
    } else if stream.replicas.contains(&jetstream.nodes.node())
        && !jetstream.host.quota().has_room(config.storage)
    {
        Some(match config.storage {
            StorageType::File => "has no room under this server's max_file_store",
            StorageType::Memory => "has no room under this server's max_memory_store",
        })
    } else {
        None
    }
}
