//! Deletes consumers whose reader no longer exists. A reader deregisters when it stops, but cannot if its
//! stream or its origin has no leader then. So the origin's leader periodically checks that its readers still
//! exist.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use levee_broker_core::mirror::pushed::represents_reader;
use levee_broker_core::mirror::readers;
use levee_meta::Meta;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, GroupId, StreamName};
use levee_protocol::time::Nanos;
use levee_raft::Group;
use levee_replica::stream::{Replica, StreamHost};
use levee_runtime::clock::Clock;

/// The check interval. A reader missing in two consecutive checks is gone: this node's view of the cluster
/// may lag, but not that long.
const INTERVAL: Duration = Duration::from_secs(30);

/// The grace period after a restore, because an origin may be restored before its readers.
const RESTORED_GRACE_PERIOD: Nanos = Nanos::from_secs(60 * 60);

/// Checks periodically until the node stops.
pub async fn run(host: Weak<StreamHost>) {
    let mut missing = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        let before = std::mem::take(&mut missing);
        // A node without contact to the meta leader learns of no new readers, however long it waits.
        let is_current = |meta: &Group| meta.leader_seen().is_some() && meta.is_current();
        if !host.nodes.meta().group().is_some_and(is_current) {
            continue;
        }
        for replica in host.replicas().all() {
            if replica.leader().is_none() {
                continue;
            }
            for name in orphans(host.nodes.meta(), host.server.clock(), &replica) {
                let orphan: (GroupId, ConsumerName) = (replica.group_id(), name);
                if before.contains(&orphan) {
                    let (now, name) = (replica.now(host.server.clock()), orphan.1.clone());
                    tracing::warn!(
                        "stream '{}' deletes consumer '{name}' and no longer keeps messages for it: its mirror or source is not in this site",
                        replica.assignment().config.name
                    );
                    // A failure means that leadership is being lost; the next leader runs the same check.
                    let _ =
                        replica.commit(&StreamCommand::DeleteConsumer { now, name, incarnation: None }).await;
                }
                missing.insert(orphan);
            }
        }
    }
}

fn orphans(meta: &Meta, clock: &Clock, replica: &Replica) -> Vec<ConsumerName> {
    let assignment = replica.assignment();
    let is_fresh = clock.now().since(assignment.created) < RESTORED_GRACE_PERIOD;
    if is_fresh && replica.read(|machine, _| machine.restored_to() > 0) {
        return Vec::new();
    }
    // Collected first, so that the meta state machine's lock is not taken under the stream's.
    let sourcing: Vec<_> = replica.read(|machine, _| {
        let sourcing = machine.consumers().filter(|(_, ledger)| represents_reader(ledger.config()));
        sourcing.map(|(name, ledger)| (name.clone(), ledger.config().clone())).collect()
    });
    if sourcing.is_empty() {
        return Vec::new();
    }
    meta.read(|meta| {
        let find = |name: &str| {
            let name = StreamName::parse(name).ok()?;
            meta.stream(&assignment.account, &name).map(|stream| &stream.config)
        };
        let is_orphan =
            |(_, config): &(ConsumerName, _)| readers::is_orphan(config, &assignment.config.name, find);
        sourcing.iter().filter(|consumer| is_orphan(consumer)).map(|(name, _)| name.clone()).collect()
    })
}
