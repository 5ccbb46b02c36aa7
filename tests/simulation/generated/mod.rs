//! Runs whose seed generates a [topology] of streams in two sites and on a [leaf] node, and a few [operations] on it. The
//! operations follow each other without settling, while the standbys lag. See broker/design/structure.md.
//!
//! | check | where |
//! |---|---|
//! | a promoted, recovered or restored stream is a state that its origin had | [`histories`], at the entry that forks it |
//! | a reader has each message of its origin's present history once, or reports an error | [`checks`] |
//! | a queue keeps a message until its readers have it, and no longer | [`checks`] |
//! | a command that succeeds, and a healthy status, mean what they say | [`operations`] and [`checks`] |

pub(crate) mod backup;
mod checks;
mod clients;
pub(crate) mod commands;
pub(crate) mod histories;
mod leaf;
mod operations;
pub(crate) mod topology;

use std::sync::Arc;

use self::operations::Operator;
use crate::world::{World, in_time};

/// Executes a run.
pub(crate) async fn run(world: Arc<World>) -> Result<(), String> {
    let topology = world.plan.topology();
    topology.nodes.iter().for_each(|node| world.trace.note(format_args!("{node:?}")));
    let mut operator = in_time("the start", Operator::start(&world)).await?;
    for operation in &topology.operations {
        world.trace.note(format_args!("OPERATION {operation:?}"));
        let result = in_time("it", operator.perform(*operation)).await;
        result.map_err(|why| format!("{operation:?}: {why}"))?;
    }
    world.trace.note(format_args!("OPERATION none: everything settles"));
    in_time("settling", operator.settle()).await
}
