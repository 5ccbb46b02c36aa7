//! What a server reports of its replicas beyond `/jsz`.

use std::collections::BTreeMap;

use levee_monitor::Monitor;
use levee_protocol::api::StreamInfo;
use levee_protocol::api::site::Role;
use levee_reports::view::{Extras, Key, Losses};

/// Those of this server's replicas that have any. May block on the disk.
pub(super) fn of_replicas(monitor: &Monitor) -> BTreeMap<Key, Extras> {
    let Some(jetstream) = &monitor.jetstream else { return BTreeMap::new() };
    let found = jetstream.host.replicas().all().into_iter().filter_map(|replica| {
        let now = replica.now(jetstream.server.clock());
        let (site, mut tier) = replica.read_messages(|machine, view| {
            (machine.site().fenced_by().map(str::to_owned), machine.tier_info(now, view))
        });
        if let Some(leader) = tier.as_ref().and_then(|_| replica.leader()) {
            // Only the leader knows why its uploads fail.
            let mut info = StreamInfo { tier, ..StreamInfo::default() };
            leader.describe_origins(&jetstream.server, &mut info);
            tier = info.tier;
        }
        let role = if site.is_some() { Role::Fenced } else { Role::Origin };
        let assignment = replica.assignment();
        let spanning_consumers = assignment.config.partition().map(|_| {
            replica.read(|machine, _| {
                machine.consumers().filter(|(_, ledger)| ledger.config().span().is_some()).count() as u64
            })
        });
        let of_readers = replica.read(|machine, _| machine.losses(now));
        let losses = of_readers.into_iter().filter(|loss| loss.is_consumer).map(|loss| {
            let is_recent = loss.unread.is_recent(now) || loss.dead_letters.is_recent(now);
            (
                loss.reader,
                Losses { unread: loss.unread.count, dead_letters: loss.dead_letters.count, is_recent },
            )
        });
        let exhausted = replica.read(|machine, _| {
            let counts =
                machine.consumers().map(|(name, ledger)| (name, machine.exhausted(ledger).count() as u64));
            counts.filter(|(_, count)| *count > 0).map(|(name, count)| (name.to_string(), count)).collect()
        });
        let extras = Extras { role, site, tier, spanning_consumers, losses: losses.collect(), exhausted };
        let key = || (assignment.account.to_string(), assignment.config.name.clone());
        (extras != Extras::default()).then(|| (key(), extras))
    });
    found.collect()
}
