//! The replicas of a stream whose request names no count, and its growth to three (broker/design/streams.md).

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_protocol::api::StreamConfig;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::replicas::REPLICAS_DEFAULT;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, NodeId, StreamName};
use levee_upkeep::membership;

use crate::JetStream;
use crate::api::context::Context;
use crate::api::stream_create::{check_replicas, nodes_with_room};

const GROWTH_INTERVAL: Duration = Duration::from_secs(1);
/// No further stream starts to grow while this many are copied to servers that are online.
const MOVES_MAX: usize = 16;

/// What a command says about the count in its configuration.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Count {
    /// It is to be taken as it is.
    Fixed,
    /// It is the stored one, or the default for a new stream.
    Omitted,
}

/// Gives a request without a count that of the stored stream, if there is one.
pub(super) fn keep_stored(cx: &Context<'_>, config: &mut StreamConfig) -> Count {
    cx.jetstream.nodes.meta().read(|meta| {
        // Some libraries send 1 for no count, and repeat their create at each start.
        let repeats_default = cx.request.endpoint == Endpoint::StreamCreate
            && config.num_replicas == 1
            && meta.has_default_replicas(cx.account, config.whole_name());
        if config.num_replicas != 0 && !repeats_default {
            return Count::Fixed;
        }
        config.num_replicas = meta.stored_config(cx.account, config).map_or(0, |stored| stored.num_replicas);
        Count::Omitted
    })
}

/// Completes a request that [`keep_stored`] has seen, with a count that lets it succeed if one replica would.
pub(super) async fn fill_in(cx: &Context<'_>, config: &mut StreamConfig, count: Count) -> Count {
    if count == Count::Fixed {
        return count;
    }
    let kept = config.num_replicas;
    if !config.may_be_replicated() || check_replicas(cx, REPLICAS_DEFAULT).is_err() {
        config.num_replicas = 1;
    } else if cx.request.endpoint == Endpoint::StreamUpdate {
        config.num_replicas = count_after_update(cx, config);
    } else if kept == 0 {
        membership::wait_for_nodes(&cx.jetstream.nodes, REPLICAS_DEFAULT as usize).await;
        config.num_replicas = count_of_new(cx, config);
    }
    if kept == 0 || kept == config.num_replicas { Count::Omitted } else { Count::Fixed }
}

/// The most replicas, up to three, with which a new stream can be created now.
pub(super) fn count_of_new(cx: &Context<'_>, config: &StreamConfig) -> i32 {
    let (jetstream, online) = (&**cx.jetstream, cx.jetstream.nodes.alive());
    let offline = jetstream.nodes.members_except(&online);
    let can_place = |config: &StreamConfig| {
        let [mut nodes, offline] =
            [&online, &offline].map(|nodes| nodes_with_room(jetstream, cx.account, config, nodes, |_, _| 0));
        jetstream.nodes.meta().read(|meta| {
            let added = meta.offline_for_create(config, &nodes, &offline);
            nodes.extend(added.into_iter().flatten());
            meta.can_place_on(config, &nodes)
        })
    };
    highest(config, REPLICAS_DEFAULT, |config| {
        is_within_limits(jetstream, cx.account, config) && can_place(config)
    })
    .unwrap_or(1)
}

/// The stored count. If that is a default, it yields to a new placement, or to a reservation that exceeds its tier.
fn count_after_update(cx: &Context<'_>, config: &StreamConfig) -> i32 {
    let meta = cx.jetstream.nodes.meta();
    let stored = meta.read(|meta| {
        let is_default = meta.has_default_replicas(cx.account, config.whole_name());
        meta.stored_config(cx.account, config).filter(|_| is_default).cloned()
    });
    let Some(stored) = stored else { return config.num_replicas };
    let has_tiers = cx.jetstream.server.accounts().tiers(cx.account).is_some();
    let reserves_more = has_tiers && config.max_bytes > stored.max_bytes.max(0);
    let moves = config.placement.as_ref().is_some_and(|placement| !placement.tags.is_empty())
        && config.placement != stored.placement;
    let fits = |config: &StreamConfig| {
        (!reserves_more || is_within_limits(cx.jetstream, cx.account, config))
            && (!moves || meta.read(|meta| meta.can_place(config)))
    };
    highest(config, config.num_replicas, fits).unwrap_or(config.num_replicas)
}

fn highest(config: &StreamConfig, most: i32, fits: impl Fn(&StreamConfig) -> bool) -> Option<i32> {
    (1..=most).rev().find(|count| fits(&StreamConfig { num_replicas: *count, ..config.clone() }))
}

fn is_within_limits(jetstream: &JetStream, account: &AccountName, config: &StreamConfig) -> bool {
    let (accounts, count) = (jetstream.server.accounts(), config.replica_count());
    let has_tiers = accounts.tiers(account).is_some();
    let is_counted = |other: usize| !has_tiers || other == count;
    accounts.stream_limits(account, count).is_some_and(|limits| {
        jetstream.nodes.meta().read(|meta| meta.is_within_limits(account, config, &limits, is_counted))
    })
}

/// Lets streams grow while this server leads the meta group. It polls, because room in an account appears without an event.
pub async fn grow_streams(jetstream: Weak<JetStream>) {
    loop {
        tokio::time::sleep(GROWTH_INTERVAL).await;
        let Some(jetstream) = jetstream.upgrade() else { return };
        let meta = jetstream.nodes.meta();
        let (leads, alive) =
            (meta.group().is_some_and(|group| group.leadership().borrow().leading), jetstream.nodes.alive());
        if !leads || alive.len() < REPLICAS_DEFAULT as usize {
            continue;
        }
        let (waiting, moves) = meta.read(|meta| (waiting(meta), moves(meta, &alive)));
        let commands =
            waiting.into_iter().filter_map(|(account, name)| growth(&jetstream, account, name, &alive));
        for command in commands.take(MOVES_MAX.saturating_sub(moves)) {
            if let Err(error) = meta.propose(&command).await {
                tracing::debug!("can't add replicas to a stream yet: {error}");
                break;
            }
        }
    }
}

/// The streams that await growth, each partitioned one once.
fn waiting(meta: &MetaMachine) -> BTreeSet<(AccountName, StreamName)> {
    let streams = meta.all_streams().filter(|stream| stream.awaits_growth());
    streams
        .filter_map(|stream| {
            Some((stream.account.clone(), StreamName::parse(stream.config.whole_name()).ok()?))
        })
        .collect()
}

fn moves(meta: &MetaMachine, alive: &[NodeId]) -> usize {
    let moving = meta.all_streams().filter(|stream| stream.moving.is_some());
    moving.filter(|stream| stream.replicas.iter().all(|node| alive.contains(node))).count()
}

/// The command that lets a stream grow, if its account and the servers have room.
fn growth(
    jetstream: &JetStream,
    account: AccountName,
    name: StreamName,
    alive: &[NodeId],
) -> Option<MetaCommand> {
    let meta = jetstream.nodes.meta();
    let (stored, streams) = meta.read(|meta| {
        let stored = meta.whole_config(&account, name.as_str())?;
        meta.can_grow(&account, name.as_str(), alive)
            .then(|| (stored.clone(), meta.streams_named(&account, name.as_str())))
    })?;
    let config = StreamConfig { num_replicas: REPLICAS_DEFAULT, ..stored };
    let with_room = nodes_with_room(jetstream, &account, &config, alive, |_, _| 0);
    let holds = |node: &NodeId| streams.iter().any(|stream| stream.replicas.contains(node));
    let alive: Vec<NodeId> =
        alive.iter().copied().filter(|node| with_room.contains(node) || holds(node)).collect();
    let has_room = is_within_limits(jetstream, &account, &config)
        && jetstream.host.quota().has_room_for_replicas(&streams, REPLICAS_DEFAULT)
        && meta.read(|meta| meta.can_grow(&account, name.as_str(), &alive));
    has_room.then(|| {
        tracing::info!(
            "stream '{account} > {name}' grows to {REPLICAS_DEFAULT} replicas, which is the default"
        );
        MetaCommand::GrowStream { now: jetstream.server.clock().now(), account, name, alive }
    })
}
