//! `$JS.API.INFO`: the account's streams, from the meta state, and their usage, from their leaders.
//!
//! Clients request it before anything else, so it waits for no election: a leaderless stream's usage comes
//! from the local replica, if any. There may be thousands of streams, so only the needed fields are read.

use levee_protocol::api::account_info::AccountTier;
use levee_protocol::api::{AccountInfo, ApiStats, StorageType, StreamState, level};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::GroupId;
use levee_replica::stream::remote_info;

use crate::ApiCalls;
use crate::api::consumer_tiers::{self, Counts};
use crate::api::context::{ApiResult, Context};

/// The parts of a stream's assignment that count toward its account's usage.
struct Counted {
    group: GroupId,
    storage: StorageType,
    replicas: u64,
    reserved: u64,
}

impl Counted {
    fn of(stream: &StreamAssignment) -> Self {
        let replicas = stream.config.replica_count() as u64;
        let reserved = u64::try_from(stream.config.max_bytes).unwrap_or(0) * replicas;
        Self { group: stream.group, storage: stream.config.storage, replicas, reserved }
    }
}

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let streams: Vec<Counted> =
        cx.jetstream.nodes.meta().read(|machine| machine.streams(cx.account).map(Counted::of).collect());
    let wanted = streams.iter().map(|stream| (stream.group, 0)).collect();
    let has_tiers = cx.jetstream.server.accounts().tiers(cx.account).is_some();
    // Only a replicated stream can have consumers in another tier than its own.
    let mixed: Vec<GroupId> =
        streams.iter().filter(|stream| has_tiers && stream.replicas > 1).map(|stream| stream.group).collect();
    let (mut sizes, mut consumers) = futures::join!(
        remote_info::available_sizes(&cx.jetstream.host, wanted),
        consumer_tiers::counts(cx.jetstream, mixed)
    );
    let ApiCalls { total, errors } = cx.jetstream.api_stats.totals(Some(cx.account));
    let mut account = AccountInfo {
        limits: cx.account_limits(),
        domain: cx.jetstream.nodes.domain().to_owned(),
        api: ApiStats { level: level::API_LEVEL, total, errors, ..ApiStats::default() },
        ..AccountInfo::default()
    };
    if let Some(tiers) = cx.jetstream.server.accounts().tiers(cx.account) {
        let tier = |limits| AccountTier { limits, ..AccountTier::default() };
        account.tiers.extend(tiers.iter().map(|(replicas, limits)| (format!("R{replicas}"), tier(*limits))));
    }
    for Counted { group, storage, replicas, reserved } in streams {
        let held = sizes.remove(&group).or_else(|| local_state(cx, group)).unwrap_or_default();
        if let Some(tier) = account.tiers.get_mut(&format!("R{replicas}")) {
            let (used, reservations) = match storage {
                StorageType::File => (&mut tier.storage, &mut tier.reserved_storage),
                StorageType::Memory => (&mut tier.memory, &mut tier.reserved_memory),
            };
            *used += held.bytes * replicas;
            // Like a tier's limits, its reservations count one replica.
            *reservations += reserved / replicas;
            tier.streams += 1;
        }
        let in_own_tier = || Counts::from([(replicas as usize, held.consumer_count)]);
        for (replicas, count) in consumers.remove(&group).unwrap_or_else(in_own_tier) {
            if let Some(tier) = account.tiers.get_mut(&format!("R{replicas}")) {
                tier.consumers += count;
            }
        }
        account.streams += 1;
        account.consumers += held.consumer_count;
        match storage {
            StorageType::File => {
                account.storage += held.bytes * replicas;
                account.reserved_storage += reserved;
            }
            StorageType::Memory => {
                account.memory += held.bytes * replicas;
                account.reserved_memory += reserved;
            }
        }
    }
    Ok(cx.request.endpoint.success(&account))
}

fn local_state(cx: &Context<'_>, group: GroupId) -> Option<StreamState> {
    let replica = cx.jetstream.host.replica(group)?;
    Some(replica.read(|machine, _| machine.state()))
}
