//! A client that resets consumers, or deletes and recreates them under the same name.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::{ConsumerConfig, RetentionPolicy};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::Seq;

use crate::clients::{propose, propose_until_committed};
use crate::consumers;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;

/// Timeout for a reply.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Repeatedly resets or recreates a random consumer.
pub(crate) async fn reset_consumers(world: Arc<World>) {
    let mut rng = Rng::new(world.seed, "keeper");
    let count = world.plan.consumers.len() as u64;
    while !world.is_closing() && count > 0 {
        tokio::time::sleep(rng.millis(100, 4000)).await;
        let at = usize::try_from(rng.below(count)).unwrap_or(0);
        let config = &world.plan.consumers[at];
        if rng.percent(60) {
            reset(&world, &mut rng, config).await;
        } else {
            replace(&world, &mut rng, config).await;
        }
    }
}

/// Resets a consumer to a random sequence or to its ack floor.
async fn reset(world: &World, rng: &mut Rng, config: &ConsumerConfig) {
    let Some((host, process)) = world.target(rng) else { return };
    let stream = process.stream(StreamKind::Origin);
    let (first, last) = stream.replica.read(|machine, _| (machine.first_seq().0, machine.last_seq().0));
    // The model of interest retention does not track ack floors.
    let has_floor = world.plan.stream.retention != RetentionPolicy::Interest;
    let seq = if has_floor && rng.percent(30) {
        Seq::NONE
    } else {
        Seq(rng.between(first.clamp(1, last.max(1)), last + 1))
    };
    world.trace.note(format_args!("{} is to begin again at {seq}", config.name));
    let name = consumers::name(config);
    let command = |now| StreamCommand::ResetConsumer { now, name: name.clone(), seq };
    propose(world, &host, stream, command, TIMEOUT).await;
}

/// Deletes a consumer and recreates it after a delay.
async fn replace(world: &World, rng: &mut Rng, config: &ConsumerConfig) {
    let Some((host, process)) = world.target(rng) else { return };
    world.trace.note(format_args!("{} is to be another", config.name));
    let name = consumers::name(config);
    let command = |now| StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: None };
    propose(world, &host, process.stream(StreamKind::Origin), command, TIMEOUT).await;
    let gone_for = rng.pick(&[0, 0, 300, 2000]);
    tokio::time::sleep(rng.millis(0, gone_for)).await;
    propose_until_committed(world, StreamKind::Origin, |now| consumers::creation(config, now)).await;
}
