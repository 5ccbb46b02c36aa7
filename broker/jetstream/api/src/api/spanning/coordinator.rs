//! The first partition's leader has the others copy its definitions, and then completes what the state of each one asks for.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use levee_meta::{advisory, unavailable};
use levee_protocol::api::advisory::Action;
use levee_protocol::api::{ApiError, ConsumerConfig, SpanState};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, GroupId};
use levee_replica::stream::LeaderHandle;

use super::copying::Copied;
use super::parts::{self, NAMES_MAX, Operation, Partitioned};
use crate::JetStream;
use crate::api::consumer_delete::driver_ended;

/// The outcome of one round.
#[derive(Default)]
pub(super) struct Round {
    /// Why some partition has not copied anything. The round must be repeated.
    pub(super) failure: Option<ApiError>,
    /// The consumers that some partition could not copy.
    pub(super) rejected: BTreeMap<ConsumerName, ApiError>,
    /// New definitions, from parts that had none. They need another round.
    pub(super) adopted: Vec<ConsumerName>,
    /// Whether the parts of at least one other partition all have definitions now.
    pub(super) has_compared: bool,
}

/// Propagates these definitions, or all.
pub(super) async fn propagate(
    jetstream: &JetStream,
    led: &LeaderHandle,
    names: Option<Vec<ConsumerName>>,
) -> Round {
    // Read first: a state that is reached during the round may have been copied by only some partitions.
    let own = names.clone().unwrap_or_else(|| parts::part_names(led));
    let definitions: Vec<(ConsumerName, SpanState, u64)> = led.replica.read(|machine, _| {
        let read = |name: &ConsumerName| {
            Some((name.clone(), machine.span(name)?, machine.consumer(name)?.incarnation()))
        };
        own.iter().filter_map(read).collect()
    });
    let mut round = Round::default();
    let Some(others) = Partitioned::of(jetstream, &led.replica.assignment()).map(Partitioned::others) else {
        return Round { failure: Some(ApiError::not_available()), ..round };
    };
    let responses = others.call_all::<Copied>(jetstream, &Operation::Copy(names)).await;
    for (partition, (_, copied)) in others.partitions.iter().zip(responses) {
        let adopted = match copied {
            Ok(Copied { rejected, orphans }) => {
                round.rejected.extend(rejected);
                adopt(jetstream, led, partition.group, &orphans, &mut round).await
            }
            Err(error) => Err(error),
        };
        round.has_compared |= adopted.is_ok();
        round.failure = round.failure.or_else(|| adopted.err());
    }
    if round.failure.is_none() {
        let mut completions = Vec::new();
        for (name, state, incarnation) in definitions {
            if !round.rejected.contains_key(&name) {
                completions.push(complete(jetstream, led, name, state, incarnation));
            }
        }
        round.failure = join_all(completions).await.into_iter().find_map(Result::err);
    }
    round
}

/// Makes definitions of another partition's parts.
async fn adopt(
    jetstream: &JetStream,
    led: &LeaderHandle,
    group: GroupId,
    orphans: &[ConsumerName],
    round: &mut Round,
) -> Result<(), ApiError> {
    let is_missing = |name: &&ConsumerName| led.replica.read(|machine, _| machine.span(name).is_none());
    let missing: Vec<ConsumerName> = orphans.iter().filter(is_missing).cloned().collect();
    for names in missing.chunks(NAMES_MAX) {
        let configs: Vec<(ConsumerName, ConsumerConfig)> =
            parts::call(jetstream, group, &Operation::Definitions(names.to_vec())).await?;
        for (name, config) in configs {
            let (now, config) =
                (jetstream.server.clock().now(), Box::new(config.for_part(SpanState::Creating, None)));
            match parts::propose(led, &StreamCommand::CopyConsumer { now, name: name.clone(), config }).await
            {
                Ok(()) => round.adopted.push(name),
                Err(error) if error == ApiError::not_available() => return Err(error),
                Err(error) => drop(round.rejected.insert(name, error)),
            }
        }
    }
    Ok(())
}

/// Ends a creation or a deletion that all other partitions have followed.
async fn complete(
    jetstream: &JetStream,
    led: &LeaderHandle,
    name: ConsumerName,
    state: SpanState,
    incarnation: u64,
) -> Result<(), ApiError> {
    let now = jetstream.server.clock().now();
    // A reset has changed the incarnation, and the next round reads the new one.
    let retry = |error: ApiError| unavailable::because("completing a change of a spanning consumer", error);
    match state {
        SpanState::Active => Ok(()),
        SpanState::Creating => {
            let command = StreamCommand::AdvanceConsumer { now, name, incarnation, state: SpanState::Active };
            parts::propose(led, &command).await.map_err(retry)
        }
        SpanState::Deleting => {
            let command =
                StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: Some(incarnation) };
            parts::propose(led, &command).await.map_err(retry)?;
            driver_ended(led, &name).await;
            let assignment = led.replica.assignment();
            if let Some(partition) = assignment.partition() {
                let (server, account) = (&jetstream.server, &assignment.account);
                advisory::consumer_action(server, account, partition.stream, name.as_str(), Action::Delete);
            }
            Ok(())
        }
    }
}

/// Begins to delete those of these consumers that are in use in no partition, and returns them. A partition that does not respond
/// may have clients. The drivers report the others again.
pub(super) async fn expire(
    jetstream: &JetStream,
    led: &LeaderHandle,
    mut names: BTreeSet<ConsumerName>,
) -> Vec<ConsumerName> {
    let Some(stream) = Partitioned::of(jetstream, &led.replica.assignment()) else { return Vec::new() };
    let operation = Operation::InUse(names.iter().cloned().collect());
    for (_, in_use) in stream.call_all::<BTreeSet<ConsumerName>>(jetstream, &operation).await {
        names.retain(|name| in_use.as_ref().is_ok_and(|in_use| !in_use.contains(name)));
    }
    let mut expired = Vec::new();
    for name in names {
        // A consumer that was created again meanwhile is not inactive.
        let Some(incarnation) = super::incarnation(led, &name).ok().filter(|_| !parts::is_in_use(led, &name))
        else {
            continue;
        };
        let (now, state) = (jetstream.server.clock().now(), SpanState::Deleting);
        let command = StreamCommand::AdvanceConsumer { now, name: name.clone(), incarnation, state };
        // A failed proposal may still commit, so the round looks at the consumer either way.
        if let Err(error) = parts::propose(led, &command).await {
            tracing::debug!("the expiry of consumer '{name}' may have failed: {}", error.description);
        }
        expired.push(name);
    }
    expired
}
