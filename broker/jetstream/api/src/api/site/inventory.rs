//! Lists a stream's contents, from its leader.

use levee_meta::unavailable;
use levee_protocol::api::site::inventory::{InventoryRequest, RANGES_MAX};
use levee_protocol::api::{ApiError, StorageType};
use levee_replica::stream::{Replica, usage};
use levee_runtime::blocking::run_blocking;
use levee_storage::SpaceClass;

use crate::api::context::{ApiResult, Context};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    let InventoryRequest { ends, after_seq } = cx.decode()?;
    if ends.len() > RANGES_MAX || !ends.is_sorted_by(|one, next| one < next) {
        return Err(ApiError::replication_refused(format_args!(
            "an inventory takes at most {RANGES_MAX} sequences, in ascending order"
        )));
    }
    // A deposed leader would list messages that its standby has rightly removed.
    let confirmed = replica.group().read_barrier().await;
    confirmed.map_err(|error| unavailable::because("confirming a leader for an inventory", error))?;
    let mut inventory = replica.read(|machine, _| machine.blank_inventory(ends, after_seq));
    run_blocking(|| {
        let mut first = 1;
        for range in &mut inventory.ranges {
            *range = replica.read_messages(|machine, view| machine.range_digest(first, range.last, view));
            first = range.last.saturating_add(1);
        }
    });
    inventory.reached_limit = reached_limit(cx, &replica).map(str::to_owned);
    Ok(cx.request.endpoint.success(&inventory))
}

/// What keeps a standby from storing one more message of its average size.
fn reached_limit(cx: &Context<'_>, replica: &Replica) -> Option<&'static str> {
    let (host, stream) = (&cx.jetstream.host, replica.assignment());
    stream.config.standby_of()?;
    let storage = stream.config.storage;
    if storage == StorageType::File && !cx.jetstream.server.storage().has_space(SpaceClass::Messages) {
        return Some("its server's disk is full");
    }
    let state = replica.read(|machine, _| machine.state());
    let bytes = state.bytes / state.messages.max(1);
    usage::admit(host, &stream, usize::try_from(bytes).unwrap_or(usize::MAX).max(1)).err()?;
    Some(if host.quota().has_room(storage) {
        "its account has reached its storage limit"
    } else {
        "its server has reached its storage limit"
    })
}
