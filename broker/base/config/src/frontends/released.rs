//! The frontends that have released fields in [`Config`] and [`Addresses`]. A new frontend has none.

use super::{AnyBlock, FrontendBlock};
use crate::{Addresses, Config, Listen, Mqtt};

pub(super) fn blocks(config: &Config) -> impl Iterator<Item = &dyn AnyBlock> {
    let mqtt = config.mqtt.iter().map(|block| block as &dyn AnyBlock);
    mqtt.chain(config.levee.event_gateway.iter().map(|block| block as &dyn AnyBlock))
}

impl Addresses {
    /// The addresses of a node with a client port and the ports of frontends, which `bound` finds by the key of their block.
    #[must_use]
    pub fn new(client: Listen, bound: impl Fn(&str) -> Option<Listen>) -> Self {
        let mqtt = bound(Mqtt::KEY);
        Self { client, mqtt, http: None, https: None, ws: None, wss: None, cluster: None, leafnodes: None }
    }
}
