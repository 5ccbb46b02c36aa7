//! A client that resets consumers, or deletes and recreates them under the same name.

use std::sync::Arc;

use levee_protocol::api::{RetentionPolicy, call};

use crate::connection::Client;
use crate::consumers;
use crate::rng::Rng;
use crate::streams::StreamKind;
use crate::world::World;

const STREAM: &str = StreamKind::Origin.name();

/// Repeatedly resets or recreates a random consumer.
pub(crate) async fn reset_consumers(world: Arc<World>) {
    let (client, mut rng) = (Client::new(&world), Rng::new(world.seed, "keeper"));
    while let Some(config) = rng.choose(world.plan.consumers.iter().collect()) {
        tokio::time::sleep(rng.millis(100, 3000)).await;
        if world.is_closing() {
            return;
        }
        if rng.percent(60) {
            let _ =
                client.call(&call::consumer_reset(STREAM, &config.name, draw_start(&world, &mut rng))).await;
        } else {
            let _ = client.call(&call::consumer_delete(STREAM, &config.name)).await;
            let gone_for = rng.pick(&[0, 0, 300, 2000]);
            tokio::time::sleep(rng.millis(0, gone_for)).await;
            let _ = client.insist(&consumers::creation(STREAM, config)).await;
        }
    }
}

/// A random sequence, or 0 for the ack floor.
fn draw_start(world: &World, rng: &mut Rng) -> u64 {
    // The model of interest retention does not track ack floors.
    if world.plan.stream.retention != RetentionPolicy::Interest && rng.percent(30) {
        return 0;
    }
    let totals = world.oracle.model().totals();
    rng.between(totals.first.clamp(1, totals.last.max(1)), totals.last + 1)
}
