//! Advisories for a new leader or lost quorum of a stream and its consumers. As in nats-server, only
//! replicated ones have them.

use std::sync::Arc;

use levee_protocol::ids::ConsumerName;
use levee_runtime::tasks;

use crate::stream::Replica;
use crate::{JetStream, advisory};

/// Consumer advisories published between yields to other tasks.
const ADVISORIES_PER_YIELD: usize = 256;

/// Announces that this node leads the stream, or has stepped down for lack of a quorum.
pub(super) fn leadership(jetstream: &Arc<JetStream>, replica: &Arc<Replica>, leads: bool) {
    let stream = &replica.assignment().config;
    if stream.num_replicas < 2 {
        return;
    }
    advisory::stream_leadership(jetstream, replica, leads);
    let names: Vec<ConsumerName> = replica.read(|machine, _| {
        let shared = machine.consumers().filter(|(_, ledger)| ledger.config().effective_replicas(stream) > 1);
        shared.map(|(name, _)| name.clone()).collect()
    });
    if names.is_empty() {
        return;
    }
    let (jetstream, replica) = (Arc::clone(jetstream), Arc::clone(replica));
    tasks::spawn("advisories of consumers", async move {
        for names in names.chunks(ADVISORIES_PER_YIELD) {
            for name in names {
                advisory::consumer_leadership(&jetstream, &replica, name.as_str(), leads);
            }
            tokio::task::yield_now().await;
        }
    });
}

/// A consumer was created on this node, which leads its stream.
pub(super) fn new_consumer(jetstream: &JetStream, replica: &Replica, name: &ConsumerName) {
    let stream = &replica.assignment().config;
    let is_shared = replica.read(|machine, _| {
        machine.consumer(name).is_some_and(|ledger| ledger.config().effective_replicas(stream) > 1)
    });
    if is_shared {
        advisory::consumer_leadership(jetstream, replica, name.as_str(), true);
    }
}
