//! Advisories for a new leader or lost quorum of a stream and its consumers. As in nats-server, only
//! replicated ones have them.

use std::sync::Arc;

use levee_meta::advisory;
use levee_meta::server::Server;
use levee_protocol::api::advisory::Advisory;
use levee_protocol::ids::ConsumerName;
use levee_runtime::tasks;

use crate::stream::Replica;

/// Consumer advisories published between yields to other tasks.
const ADVISORIES_PER_YIELD: usize = 256;

/// Announces that this node leads the stream, or has stepped down for lack of a quorum.
pub(super) fn leadership(server: &Arc<Server>, replica: &Arc<Replica>, leads: bool) {
    let stream = &replica.assignment().config;
    if stream.num_replicas < 2 {
        return;
    }
    stream_leadership(server, replica, leads);
    let names: Vec<ConsumerName> = replica.read(|machine, _| {
        let shared = machine.consumers().filter(|(_, ledger)| ledger.config().effective_replicas(stream) > 1);
        shared.map(|(name, _)| name.clone()).collect()
    });
    if names.is_empty() {
        return;
    }
    let (server, replica) = (Arc::clone(server), Arc::clone(replica));
    tasks::spawn("advisories of consumers", async move {
        for names in names.chunks(ADVISORIES_PER_YIELD) {
            for name in names {
                consumer_leadership(&server, &replica, name.as_str(), leads);
            }
            tokio::task::yield_now().await;
        }
    });
}

/// A consumer was created on this node, which leads its stream.
pub(super) fn new_consumer(server: &Server, replica: &Replica, name: &ConsumerName) {
    let stream = &replica.assignment().config;
    let is_shared = replica.read(|machine, _| {
        machine.consumer(name).is_some_and(|ledger| ledger.config().effective_replicas(stream) > 1)
    });
    if is_shared {
        consumer_leadership(server, replica, name.as_str(), true);
    }
}

/// Reports a stream's new leader, or its loss of quorum.
pub(crate) fn stream_leadership(server: &Server, replica: &Replica, leads: bool) {
    let assignment = replica.assignment();
    advisory::publish_to_account_and_system(
        server,
        &assignment.account,
        replica.group(),
        |account, replicas| {
            let stream = assignment.config.name.clone();
            if leads {
                let leader = server.nodes.identity().name.clone();
                Advisory::StreamLeaderElected { account, stream, leader, replicas }
            } else {
                Advisory::StreamQuorumLost { account, stream, replicas }
            }
        },
    );
}

/// Reports a consumer's new leader, or its loss of quorum.
pub(crate) fn consumer_leadership(server: &Server, replica: &Replica, consumer: &str, leads: bool) {
    let assignment = replica.assignment();
    advisory::publish_to_account_and_system(
        server,
        &assignment.account,
        replica.group(),
        |account, replicas| {
            let (stream, consumer) = (assignment.config.name.clone(), consumer.to_owned());
            if leads {
                let leader = server.nodes.identity().name.clone();
                Advisory::ConsumerLeaderElected { account, stream, consumer, leader, replicas }
            } else {
                Advisory::ConsumerQuorumLost { account, stream, consumer, replicas }
            }
        },
    );
}
