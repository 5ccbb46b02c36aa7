//! Publishing of dead letters, as in the broker: each goes to the leader of the dead-letter stream, and the
//! request or the reply may be lost.

use std::time::Duration;

use levee_broker_core::consumer::{DeadLetter, DeadLetterResult};
use levee_broker_core::stream::{PublishReply, Reply};
use levee_protocol::command::StreamCommand;
use levee_protocol::record::BlockBuilder;

use crate::clients::{Told, propose};
use crate::plan::Breakage;
use crate::streams::Which;
use crate::world::World;

/// The subject of dead letters.
pub(crate) const SUBJECT: &str = "dead.letters";
/// Timeout for a reply.
const PATIENCE: Duration = Duration::from_secs(5);

/// Publishes one dead letter.
pub(crate) async fn publish(world: &World, letter: &DeadLetter) -> DeadLetterResult {
    if world.plan.breakage == Breakage::LettersAreLost {
        return DeadLetterResult::Stored;
    }
    let Some(there) = world.post.fate() else {
        tokio::time::sleep(PATIENCE).await;
        return DeadLetterResult::Failed;
    };
    tokio::time::sleep(there).await;
    let Some((host, process)) = world.leading(Which::Dead) else { return DeadLetterResult::Failed };
    let command = |now| {
        let mut block = BlockBuilder::default();
        block.push(&letter.subject, &letter.header, &letter.payload);
        StreamCommand::Publish(block.finish(now))
    };
    let told = propose(world, &host, process.stream(Which::Dead), command, PATIENCE).await;
    // The reply may be lost although the dead letter is stored.
    let Some(back) = world.post.fate() else { return DeadLetterResult::Failed };
    tokio::time::sleep(back).await;
    let Told::Answer(reply) = told else { return DeadLetterResult::Failed };
    match *reply {
        Reply::Publish(replies) => match replies.as_slice() {
            [PublishReply::Stored { .. } | PublishReply::Duplicate { .. }] => DeadLetterResult::Stored,
            _ => DeadLetterResult::Failed,
        },
        _ => DeadLetterResult::Failed,
    }
}
