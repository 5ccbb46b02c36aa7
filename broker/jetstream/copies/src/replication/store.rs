//! Proposes an update to a standby's log.

use std::fmt::Display;

use levee_broker_core::feed::{seed, standby};
use levee_broker_core::stream::{PublishReply, ReadFailed, Reply};
use levee_meta::local_api::LocalApi;
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::SiteCommand;
use levee_protocol::feed::{Runs, Update};
use levee_protocol::record::Block;
use levee_raft::ProposeError;
use levee_replica::stream::write::{Cost, Writer};
use levee_replica::stream::{Replica, StreamHost};
use parking_lot::Mutex;

use crate::replication::seed::trim;

/// Lets a full standby reach a state of its origin that fits. A purge frees its space only at the next cut, and the messages
/// that lead there must be stored first. Meanwhile the standby may grow to twice the size at which it was full.
#[derive(Default)]
pub(super) struct Overdraft {
    /// The standby's bytes when a limit first refused a block.
    full_at: Mutex<Option<u64>>,
}

impl Overdraft {
    fn covers(&self, replica: &Replica, update: &Update) -> bool {
        let known = replica.read(|machine, _| standby::position(machine, Runs::default()).origin_removed);
        let removed = update.cut.as_ref().map_or(known, |cut| cut.origin_removed.max(known));
        // The average is rounded down.
        let origin_bytes = update
            .answer
            .last_seq
            .saturating_sub(removed)
            .saturating_mul(update.average_bytes.saturating_add(1));
        let bytes = replica.bytes();
        let full_at = *self.full_at.lock().get_or_insert(bytes);
        origin_bytes <= full_at && bytes < full_at.saturating_mul(2)
    }

    fn clear(&self) {
        *self.full_at.lock() = None;
    }
}

/// Where the room for a block comes from.
#[derive(Clone, Copy)]
enum Room<'a> {
    /// The limits of the account and the server.
    Limited(Option<&'a Overdraft>),
    /// The seed, which gives up the same messages before the next block. Only those that the origin has sent need more.
    FromSeed { sent_bytes: usize },
}

/// Returns when the standby has committed the update. After a failure it may have committed a part.
pub(super) async fn store(
    host: &StreamHost,
    api: &LocalApi,
    replica: &Replica,
    mut update: Update,
    overdraft: Option<&Overdraft>,
) -> Result<(), ApiError> {
    let messages = update.answer.messages().map_err(ApiError::replication_refused)?;
    if let Some(changes) = replica.read(|machine, _| standby::take_changes(machine, &mut update)) {
        let (now, command) = (replica.now(host.server.clock()), SiteCommand::Follow(changes));
        if let Reply::Rejected(error) = replica
            .commit(&StreamCommand::Site { now, command })
            .await
            .map_err(|error| failed(replica, &error))?
        {
            return Err(error);
        }
    }
    if update.seeded.is_empty() {
        trim(host, api, replica, &update.answer).await;
        return store_messages(host, replica, &update, messages.as_ref(), Room::Limited(overdraft)).await;
    }
    let seed = replica.assignment().seed.and_then(|seed| host.replica(seed.group));
    // The next subscription lists only what the seed still has.
    let seed = seed.ok_or_else(ApiError::not_available)?;
    let unreadable = |error: &dyn Display| {
        ApiError::stream_general(format_args!("stream '{}': {error}", seed.assignment().config.name))
    };
    // Keeps a fetched message cached until it is read.
    let mut _fetch;
    while let last = replica.read(|machine, _| machine.last_seq().0)
        && last < update.answer.through
    {
        let from = update.answer.from.max(last + 1);
        let part = seed
            .read_messages(|machine, view| seed::resolve(&update, messages.as_ref(), from, machine, view));
        if let Err(ReadFailed::Tiered(seq)) = part {
            _fetch = seed.fetch_tiered(seq).await.map_err(|error| unreadable(&error))?;
            continue;
        }
        let part = part.map_err(|error| unreadable(&error))?;
        debug_assert!(
            part.answer.through <= update.answer.through,
            "a seed supplies nothing beyond the origin's update"
        );
        let sent_bytes = messages.as_ref().map_or(0, |sent| bytes_in_part(&update, sent, &part));
        let room = if trim(host, api, replica, &part.answer).await {
            Room::FromSeed { sent_bytes }
        } else {
            Room::Limited(None)
        };
        let messages = part.answer.messages().map_err(ApiError::stream_general)?;
        store_messages(host, replica, &part, messages.as_ref(), room).await?;
    }
    Ok(())
}

/// The size of the messages in `sent`, the block of `update`, that belong to a part of it.
fn bytes_in_part(update: &Update, sent: &Block, part: &Update) -> usize {
    (0..sent.count())
        .zip(update.answer.seqs.iter().copied())
        .filter(|(_, seq)| (part.answer.from..=part.answer.through).contains(seq))
        .map(|(position, _)| sent.record(position).framed_bytes())
        .sum()
}

async fn store_messages(
    host: &StreamHost,
    replica: &Replica,
    update: &Update,
    messages: Option<&Block>,
    room: Room<'_>,
) -> Result<(), ApiError> {
    loop {
        let now = replica.now(host.server.clock());
        let next = replica.read(|machine, _| standby::next_block(machine, update, messages, now))?;
        let Some(block) = next else { return Ok(()) };
        // A block without messages may complete a cut whose removals free a full standby.
        let bytes = match room {
            Room::Limited(_) => messages.map_or(0, |_| block.as_bytes().len()),
            Room::FromSeed { sent_bytes } => sent_bytes,
        };
        let is_charged = bytes > 0;
        let cost = if is_charged { Cost::Bytes(bytes) } else { Cost::Free };
        let mut admitted = Writer::Replay.admit(host, replica, cost);
        if let Room::Limited(Some(overdraft)) = room
            && is_charged
        {
            if admitted.is_ok() {
                overdraft.clear();
            } else if overdraft.covers(replica, update) {
                admitted = Writer::Replay.admit(host, replica, Cost::Free);
            }
        }
        let mut proposed = admitted?.propose(&block)?;
        let (_, reply) = proposed.outcome().await.map_err(|error| failed(replica, &error))?;
        // A block whose claim is outdated changes nothing, and the next one starts from what the log has.
        if let Some(Reply::Publish(replies)) = reply.downcast_ref::<Reply>()
            && let Some(PublishReply::Rejected(error)) =
                replies.iter().find(|reply| matches!(reply, PublishReply::Rejected(_)))
        {
            return Err(error.clone());
        }
    }
}

fn failed(replica: &Replica, error: &ProposeError) -> ApiError {
    match error {
        ProposeError::NoSpace => ApiError::insufficient_resources(),
        _ => replica.failed("storing its origin's update", error),
    }
}
