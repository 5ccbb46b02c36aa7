//! Streams without a replica on any connected server. No server can report on them, so `/jsz` names them from the meta
//! state.

use levee_jetstream::JetStream;
use levee_protocol::ids::REMOVED_SERVER;
use levee_replica::stream::members::holders;

/// A stream whose servers are all offline.
#[derive(Clone, Debug, Default)]
pub struct OfflineStream {
    /// Its account.
    pub account: String,
    /// Its name.
    pub name: String,
    /// The names of the servers that hold it.
    pub servers: Vec<String>,
}

pub(super) fn find(jetstream: &JetStream) -> Vec<OfflineStream> {
    let reachable = jetstream.nodes.reachable();
    jetstream.nodes.meta().read(|machine| {
        let offline =
            machine.all_streams().filter(|stream| !holders(stream).any(|node| reachable.contains(node)));
        let name = |node| machine.node(node).map_or(REMOVED_SERVER, |known| known.name.as_str()).to_owned();
        let streams = offline.map(|stream| OfflineStream {
            account: stream.account.to_string(),
            name: stream.config.name.clone(),
            servers: stream.replicas.iter().copied().map(name).collect(),
        });
        streams.collect()
    })
}
