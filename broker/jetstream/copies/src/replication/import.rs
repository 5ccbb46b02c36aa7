//! Takes a standby's updates from a client, as `levee migrate` and `levee backup restore` send them.

use std::collections::HashMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use levee_protocol::api::ApiError;
use levee_protocol::api::site::{IMPORT_SITE, ImportResponse};
use levee_protocol::archive::consumer::ArchivedConsumer;
use levee_protocol::feed::{ConsumerState, ImportPart, UPDATE_BYTES_MAX, Update};
use levee_protocol::ids::GroupId;
use levee_protocol::subject;
use levee_replica::stream::Replica;
use levee_runtime::clock;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::backup::restore::{self, Spanning};
use crate::replication::store::store;
use crate::replication::{Replicator, records};

/// Incomplete updates that one server holds.
const PARTS_BYTES_MAX: usize = 256 << 20;
/// An update whose next part does not come within this time is dropped.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// The incomplete updates of the streams that this server leads.
#[derive(Default)]
pub(super) struct Imports(Mutex<HashMap<GroupId, (BytesMut, Instant)>>);

impl Imports {
    /// Adds a part. Returns the update if it is complete.
    fn add(&self, group: GroupId, part: ImportPart) -> Result<Option<Bytes>, ApiError> {
        let refuse = |why: String| Err(ApiError::replication_refused(why));
        let end = part.offset.saturating_add(part.data.len() as u64);
        if part.total_bytes > UPDATE_BYTES_MAX as u64 || end > part.total_bytes {
            return refuse(format!(
                "an update has at most {UPDATE_BYTES_MAX} bytes, and its parts must lie within it"
            ));
        }
        let mut incomplete = self.0.lock();
        incomplete.retain(|_, (_, at)| at.elapsed() < PART_TIMEOUT);
        let mut update = incomplete.remove(&group).map(|(update, _)| update).unwrap_or_default();
        if part.offset > update.len() as u64 {
            return Err(ApiError::import_parts_missing(part.offset));
        }
        if part.offset == 0 && end == part.total_bytes {
            return Ok(Some(part.data));
        }
        // A part that is sent again replaces itself.
        update.truncate(usize::try_from(part.offset).unwrap_or(usize::MAX));
        update.extend_from_slice(&part.data);
        if end == part.total_bytes {
            return Ok(Some(update.freeze()));
        }
        if update.len() + incomplete.values().map(|(other, _)| other.len()).sum::<usize>() > PARTS_BYTES_MAX {
            return Err(ApiError::too_many_requests());
        }
        incomplete.insert(group, (update, clock::monotonic()));
        Ok(None)
    }
}

/// Takes an encoded [`ImportPart`] for a stream that this server leads. `spanning` is awaited only for an update with consumers.
pub async fn take(
    replicator: &Replicator,
    replica: &Replica,
    body: &[u8],
    spanning: impl Future<Output = Result<Spanning, ApiError>>,
) -> Result<ImportResponse, ApiError> {
    if replica.assignment().config.standby_of() != Some(IMPORT_SITE) {
        return Err(ApiError::replication_refused("the stream is not the target of a migration"));
    }
    let part = ImportPart::decode(body).map_err(ApiError::replication_refused)?;
    if let Some(bytes) = replicator.shared.imports.add(replica.group_id(), part)? {
        let mut update = Update::decode(bytes).map_err(ApiError::replication_refused)?;
        if let Some(changes) = update.changes.as_mut().filter(|changes| !changes.consumers.is_empty()) {
            join(&spanning.await?, &mut changes.consumers);
        }
        if let Some(origin) = update.changes.as_mut().and_then(|changes| changes.origin.as_mut()) {
            records::inherit(replicator, &replica.assignment(), origin);
        }
        check(replica, &update)?;
        store(&replicator.host, &replicator.api, replica, update, None).await?;
    }
    let state = replica.read(|machine, _| machine.state());
    Ok(ImportResponse { first_seq: state.first_seq.0, last_seq: state.last_seq.0, messages: state.messages })
}

/// Gives the consumers of a partition the configurations that they have in the stream which it joins.
fn join(spanning: &Spanning, consumers: &mut [ConsumerState]) {
    for consumer in consumers.iter_mut().filter(|_| !spanning.is_empty()) {
        // The check that follows reports a damaged document.
        if let Ok(mut archived) = serde_json::from_slice::<ArchivedConsumer>(&consumer.document) {
            restore::join(spanning, &consumer.name, &mut archived);
            *consumer = ConsumerState::new(&consumer.name, &archived);
        }
    }
}

/// Checks what an origin's server would have checked when it stored these.
fn check(replica: &Replica, update: &Update) -> Result<(), ApiError> {
    if !update.seeded.is_empty()
        || update.cut.is_some()
        || update.changes.as_ref().is_some_and(|changes| changes.cut.is_some())
        || !update.removed_ids.is_sorted_by(|one, next| one.seq < next.seq)
    {
        return Err(ApiError::replication_refused("the update is malformed"));
    }
    update
        .changes
        .iter()
        .try_for_each(|changes| replica.read(|machine, _| machine.site().check_changes(changes)))?;
    let Some(block) = update.answer.messages().map_err(ApiError::replication_refused)? else { return Ok(()) };
    let mut messages = (0..block.count()).zip(&update.answer.seqs);
    match messages.find(|(position, _)| !subject::is_valid_filter(block.record(*position).subject)) {
        Some((_, seq)) => {
            Err(ApiError::replication_refused(format_args!("message {seq} has an invalid subject")))
        }
        None => Ok(()),
    }
}
