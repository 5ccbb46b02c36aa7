//! The problems of tiered storage.

use levee_copies::tiering;
use levee_protocol::api::skip::name_sequences;
use levee_protocol::api::tiering::TierAccess;
use levee_replica::stream::{LeaderHandle, StreamHost};
use levee_reports::problemz::{Affected, Problem, kinds};

/// A stream that is further behind its local retention gets a warning, even if its uploads succeed.
const UPLOAD_LAG_BYTES_MAX: u64 = 1 << 30;

/// What the latest check of the object store has found.
pub(super) fn add_server(host: &StreamHost, found: &mut Vec<Problem>) {
    let standing = host.tier_ownership().standing.borrow().clone();
    if host.server.tier().is_none() || standing.attempted_at.is_none() {
        return;
    }
    let (report, server) = (&standing.report, || Affected::server(&host.nodes.identity().name));
    match report.access {
        TierAccess::Shared => {
            let cause = "its cluster is not the only owner of its tiered objects, and deletes none";
            found.push(kinds::TIER_DELETIONS_SUSPENDED.of(server(), cause));
        }
        TierAccess::Superseded => {
            let cause = "another cluster has adopted its tiered objects, and may delete them";
            found.push(kinds::TIER_NOT_OWNED.of(server(), cause));
        }
        TierAccess::WrongStore => {
            let cause = "the object store is not the one that it used before, or was emptied";
            found.push(kinds::TIER_NOT_OWNED.of(server(), cause));
        }
        TierAccess::Owner | TierAccess::Unknown | TierAccess::NotConfigured => {}
    }
    // The wrong store cannot be read either, although its check succeeds.
    if !report.can_read && report.access != TierAccess::WrongStore {
        let cause = format!("cannot use the object store: {}", report.problem);
        found.push(kinds::TIER_UNREACHABLE.of(server(), cause));
    }
    if !standing.differing.is_empty() {
        let names: Vec<String> = standing.differing.iter().map(|node| host.nodes.name(*node)).collect();
        let cause = format!("its object store is not that of {}", names.join(", "));
        found.push(kinds::TIER_SETTINGS_DIFFER.of(server(), cause));
    }
}

/// Only the leader reads objects, so what a follower knows of damage may be outdated.
pub(super) fn add_stream(
    host: &StreamHost,
    LeaderHandle { replica, leader }: &LeaderHandle,
    stream: &Affected,
    found: &mut Vec<Problem>,
) {
    let now = replica.now(host.server.clock());
    let Some(info) = replica.read_messages(|machine, view| machine.tier_info(now, view)) else { return };
    if host.server.tier().is_none() && replica.has_tiered_messages() {
        let cause = "its leader has no levee.tiering, and cannot read its tiered messages";
        return found.push(kinds::TIER_UNREACHABLE.of(stream.clone(), cause));
    }
    let lost: Vec<_> = replica.tier_damage().iter().map(|unreadable| unreadable.range).collect();
    if !lost.is_empty() {
        let cause = format!("the object store has no good copy of {}", name_sequences(&lost));
        found.push(kinds::TIER_OBJECT_DAMAGED.of(stream.clone(), cause));
    }
    // A server that cannot use the store at all has a problem of its own.
    let read_failure = tiering::read_failure(leader);
    if !read_failure.is_empty() && host.tier_ownership().standing.borrow().report.can_read {
        found.push(kinds::TIER_UNREACHABLE.of(stream.clone(), read_failure));
    }
    let failures = tiering::failures(leader);
    if !failures.is_empty() {
        found.push(kinds::TIER_UPLOADS_LAGGING.of(stream.clone(), failures));
    } else if info.upload_lag_bytes > UPLOAD_LAG_BYTES_MAX {
        let cause = format!("{} MiB wait to be uploaded to the object store", info.upload_lag_bytes >> 20);
        found.push(kinds::TIER_UPLOADS_LAGGING.of(stream.clone(), cause));
    }
}
