//! A partition other than the first makes its parts match their definitions.
//!
//! It fetches them itself, one call at a time, so a delayed request can never bring back an older state. A part is deleted only if
//! its definition says so. One without a definition is reported instead, because a promotion or a restore may have set the first
//! partition back.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use levee_protocol::api::{ApiError, ConsumerConfig, SpanState};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_replica::stream::LeaderHandle;
use serde::{Deserialize, Serialize};

use super::duty;
use super::parts::{self, NAMES_MAX, Operation, Partitioned};
use crate::JetStream;
use crate::api::consumer_delete::driver_ended;

/// The parts that do not match a definition afterwards.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Copied {
    pub(super) rejected: Vec<(ConsumerName, ApiError)>,
    /// Those that have none.
    pub(super) orphans: Vec<ConsumerName>,
}

/// Copies these definitions, or all.
pub(super) async fn copy(
    jetstream: &JetStream,
    led: &LeaderHandle,
    names: Option<Vec<ConsumerName>>,
) -> Result<Copied, ApiError> {
    parts::check_writable(led)?;
    let stream = Partitioned::of(jetstream, &led.replica.assignment());
    let first = stream.and_then(|stream| stream.first()).ok_or_else(ApiError::not_available)?;
    let names = match names {
        Some(names) => names,
        None => {
            let join = Operation::Join(led.replica.group_id());
            let mut names: BTreeSet<ConsumerName> = parts::call(jetstream, first, &join).await?;
            names.extend(parts::part_names(led));
            names.into_iter().collect()
        }
    };
    let mut copied = Copied::default();
    for names in names.chunks(NAMES_MAX) {
        let _turn = duty::of(led).copying.lock().await;
        let definitions: Vec<(ConsumerName, ConsumerConfig)> =
            parts::call(jetstream, first, &Operation::Definitions(names.to_vec())).await?;
        // A successor fetches the definitions when it starts, which is after this.
        parts::confirm(led).await?;
        let mut own: BTreeMap<ConsumerName, ConsumerConfig> =
            parts::configs(led, names).into_iter().collect();
        let mut changes = Vec::new();
        for (name, definition) in &definitions {
            changes.push(follow(jetstream, led, name, definition, own.remove(name)));
        }
        for ((name, _), outcome) in definitions.iter().zip(join_all(changes).await) {
            match outcome {
                Ok(()) => {}
                Err(error) if error == ApiError::not_available() => return Err(error),
                Err(error) => copied.rejected.push((name.clone(), error)),
            }
        }
        copied.orphans.extend(own.into_keys());
    }
    Ok(copied)
}

/// Returns when the part, and its driver, match the definition.
async fn follow(
    jetstream: &JetStream,
    led: &LeaderHandle,
    name: &ConsumerName,
    definition: &ConsumerConfig,
    part: Option<ConsumerConfig>,
) -> Result<(), ApiError> {
    let now = jetstream.server.clock().now();
    if definition.span() == Some(SpanState::Deleting) {
        if part.is_some() {
            parts::propose(
                led,
                &StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: None },
            )
            .await?;
            driver_ended(led, name).await;
        }
        return Ok(());
    }
    if part.is_some_and(|part| part.shared() == definition.shared()) {
        return Ok(());
    }
    let config = Box::new(definition.for_part(SpanState::Active, None));
    parts::propose(led, &StreamCommand::CopyConsumer { now, name: name.clone(), config }).await?;
    if let Some(driver) = led.leader.driver(name) {
        driver.apply_config(&led.replica);
    }
    Ok(())
}
