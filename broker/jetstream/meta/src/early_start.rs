//! Lets a server join a cluster although it was started once without a `cluster` block, which made it a cluster of its own
//! (broker/design/membership.md).

use std::sync::Arc;

use levee_broker_core::meta::{MetaMachine, MetaReply};
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::GroupId;
use levee_storage::{Error, LogEntry, Storage, Sync, kind};

use crate::bootstrap::{Membership, Origin};
use crate::machine;

/// Unbinds the store from its cluster, if it has run only without a `cluster` block and has never held user data. Returns whether it
/// did. No group may be open.
pub fn unbind_if_unused(storage: &Arc<Storage>) -> Result<bool, Error> {
    // A store that cannot be read proves nothing. The start reports or repairs it.
    if !is_unused(storage).unwrap_or(false) {
        return Ok(false);
    }
    // After a crash between these two, the store is still unused.
    levee_raft::remove_unopened(storage, GroupId::META)?;
    Membership::Fresh.save(storage)?;
    Ok(true)
}

/// Replays the whole meta log, because the checkpoint may be older than the first stream.
fn is_unused(storage: &Arc<Storage>) -> Result<bool, levee_raft::Error> {
    let Membership::Member { origin: Origin::Founded { founders }, .. } = Membership::load(storage)? else {
        return Ok(false);
    };
    if founders.len() > 1
        || storage.groups()?.iter().any(|group| *group != GroupId::META)
        || storage.replaced()?.is_some()
        || levee_raft::may_lack_entries(storage, GroupId::META)?
    {
        return Ok(false);
    }
    let log = storage.entry_log(GroupId::META, Sync::Always)?;
    if log.purged().is_some() {
        return Ok(false);
    }
    let Some(last) = log.last() else { return Ok(machine::load(storage)?.is_new()) };
    let mut replayed = MetaMachine::new();
    for index in 0..=last.index {
        if !log.read(index, index + 1, 1)?.first().is_some_and(|entry| leaves_unused(&mut replayed, entry)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Applies an entry. Whatever a single server does not write by itself counts as use, unless it was rejected.
fn leaves_unused(machine: &mut MetaMachine, entry: &LogEntry) -> bool {
    match entry.kind {
        kind::BLANK => true,
        kind::MEMBERSHIP => entry.id.index == 0,
        _ => MetaCommand::decode(&entry.payload).is_ok_and(|command| {
            let reply = machine.apply(entry.id.index, &command);
            matches!(reply, MetaReply::LevelRaised | MetaReply::Rejected(_))
                || matches!(&command, MetaCommand::RegisterNode { node, .. } if node.cluster_address.is_empty())
        }),
    }
}
