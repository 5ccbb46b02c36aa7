//! An account's limits on consumers, and the consumers' share of its tiers.
//!
//! Every consumer is replicated with its stream. As on nats-server, it still belongs to the tier of its own replica
//! count, which is 1 for most ephemeral consumers. If the account lacks that tier, it belongs to its stream's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::stream::StreamMachine;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_config::account::Accounts;
use levee_protocol::api::{ApiError, ConsumerConfig, StreamConfig};
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId};

use crate::JetStream;
use crate::api::context::Context;

const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The replica count whose limits apply to a consumer.
pub(super) fn tier_of(
    accounts: &Accounts,
    account: &AccountName,
    consumer: &ConsumerConfig,
    stream: &StreamConfig,
) -> usize {
    let own = usize::try_from(consumer.effective_replicas(stream)).ok();
    let has_tier =
        |replicas: &usize| accounts.tiers(account).is_some_and(|tiers| tiers.contains_key(replicas));
    own.filter(has_tier).unwrap_or_else(|| stream.replica_count())
}

/// Checks that a tier has room for a consumer, unless that exists, and returns `default_max` for its command.
///
/// Apply compares that with the number of all the stream's consumers. So a tier's limit is raised by the consumers of the
/// other tiers, and the stream's log still orders concurrent requests.
pub(super) fn default_max(
    cx: &Context<'_>,
    machine: &StreamMachine,
    name: &ConsumerName,
    config: &ConsumerConfig,
    tier: usize,
) -> Result<i64, ApiError> {
    let accounts = cx.jetstream.server.accounts();
    let max = accounts.stream_limits(cx.account, tier).map_or(0, |limits| limits.max_consumers);
    let is_counted = |config: &ConsumerConfig| !config.direct && !config.sourcing;
    let is_limited = max > 0 && is_counted(config) && machine.consumer(name).is_none();
    let Some(stream) = machine.config().filter(|_| is_limited) else {
        return Ok(cx.limits(tier).default_max_consumers);
    };
    let other_tiers = match accounts.tiers(cx.account) {
        Some(_) => {
            let counted =
                machine.consumers().map(|(_, ledger)| ledger.config()).filter(|other| is_counted(other));
            counted.filter(|other| tier_of(&accounts, cx.account, other, stream) != tier).count() as i64
        }
        None => 0,
    };
    let same_tier = machine.limited_consumers() as i64 - other_tiers;
    // Apply ignores `default_max` if the stream has a limit, which may be above the account's.
    if stream.max_consumers > 0 && same_tier >= max {
        return Err(ApiError::maximum_consumers_reached());
    }
    Ok(max.saturating_add(other_tiers))
}

/// The number of consumers in each tier.
pub(super) type Counts = BTreeMap<usize, u64>;

/// Fetches the counts of streams from their leaders. A stream is missing if its leader does not report them.
pub(super) async fn counts(jetstream: &JetStream, groups: Vec<GroupId>) -> BTreeMap<GroupId, Counts> {
    let mut by_leader: BTreeMap<NodeId, Vec<GroupId>> = BTreeMap::new();
    for group in groups {
        if let Some(leader) = jetstream.server.directory().leader(group) {
            by_leader.entry(leader).or_default().push(group);
        }
    }
    let call = |(leader, groups)| {
        jetstream.nodes.peers().call(leader, ConsumerTiersRpc, Json(groups), COUNT_TIMEOUT)
    };
    let responses = join_all(by_leader.into_iter().map(call)).await;
    responses.into_iter().filter_map(Result::ok).flat_map(|Json(counts)| counts).collect()
}

struct ConsumerTiersRpc;

impl Rpc for ConsumerTiersRpc {
    const CALL: Call = Call::ConsumerTiers;
    type Request = Json<Vec<GroupId>>;
    type Response = Json<Vec<(GroupId, Counts)>>;
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(ConsumerTiersRpc, jetstream, answer_counts);
}

async fn answer_counts(
    jetstream: Arc<JetStream>,
    Json(groups): Json<Vec<GroupId>>,
) -> Json<Vec<(GroupId, Counts)>> {
    let accounts = jetstream.server.accounts();
    let count = |group| {
        let replica = jetstream.host.replica(group)?;
        let assignment = replica.assignment();
        let mut counts = Counts::new();
        replica.read(|machine, _| {
            for (_, ledger) in machine.consumers() {
                *counts
                    .entry(tier_of(&accounts, &assignment.account, ledger.config(), &assignment.config))
                    .or_default() += 1;
            }
        });
        Some((group, counts))
    };
    Json(groups.into_iter().filter_map(count).collect())
}
