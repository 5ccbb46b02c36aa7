//! The node's side of MQTT, whose protocol is a crate of its own.

use std::sync::Arc;

use arc_swap::ArcSwap;
use levee_cluster::Peers;
use levee_config::Mqtt;
use levee_frontend::mqtt::MqttParts;
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;

pub(super) fn parts(
    settings: &Mqtt,
    sessions: &Arc<Sessions>,
    peers: &Arc<Peers>,
    jetstream: Option<Arc<JetStream>>,
) -> MqttParts {
    let own = jetstream.clone();
    let level = Box::new(move || own.as_ref().map(|own| own.meta().read(|machine| machine.level())));
    // A server without JetStream does not know the links of its site.
    let links = jetstream.as_ref().map(|own| Arc::clone(own.links()));
    let may_be_linked = Box::new(move || links.as_ref().is_none_or(|links| links.has_remotes()));
    // A server that is down counts, and so does one that is still joining: the streams keep their replicas for good.
    let counted = Arc::clone(peers);
    let jetstream_servers = Box::new(move || {
        let registered =
            jetstream.as_ref().map_or(0, |own| own.meta().read(|machine| machine.nodes().count()));
        let connected = counted.peers().iter().filter(|peer| peer.jetstream).count();
        registered.max(connected + usize::from(jetstream.is_some()))
    });
    MqttParts {
        sessions: Arc::clone(sessions),
        settings: Arc::new(ArcSwap::from_pointee(settings.clone())),
        jetstream_servers,
        may_be_linked,
        level,
        peers: Arc::clone(peers),
    }
}
