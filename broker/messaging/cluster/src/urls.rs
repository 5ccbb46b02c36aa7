//! The client URLs that nodes advertise to each other.

use super::{Identity, PeerEvent, Peers};

impl Peers {
    /// Client listeners of this node, and of the other nodes.
    #[must_use]
    pub fn client_urls(&self) -> (Vec<String>, Vec<String>) {
        self.urls(|identity| &identity.client_urls)
    }

    /// WebSocket listeners of this node, and of the other nodes.
    #[must_use]
    pub fn websocket_urls(&self) -> (Vec<String>, Vec<String>) {
        self.urls(|identity| &identity.websocket_urls)
    }

    /// This node's client listeners, once their ports are known. Empty when it should not be advertised.
    pub fn set_client_urls(&self, urls: Vec<String>) {
        self.change_identity(|own| own.client_urls = urls);
    }

    /// Like [`Self::set_client_urls`], for WebSocket listeners.
    pub fn set_websocket_urls(&self, urls: Vec<String>) {
        self.change_identity(|own| own.websocket_urls = urls);
    }

    /// Applies reloaded URLs, and reports the change as an event of this node.
    pub fn change_urls(&self, client_urls: Vec<String>, websocket_urls: Vec<String>) {
        self.change_identity(|own| (own.client_urls, own.websocket_urls) = (client_urls, websocket_urls));
        // There may be no receiver.
        let _ = self.events.send(PeerEvent::Changed(self.node));
    }

    fn urls(&self, of: fn(&Identity) -> &Vec<String>) -> (Vec<String>, Vec<String>) {
        let own = of(&self.own.lock()).clone();
        let mut others = Vec::new();
        for peer in self.state.lock().peers.values().filter(|peer| peer.is_up) {
            for url in of(&peer.identity) {
                if !own.contains(url) && !others.contains(url) {
                    others.push(url.clone());
                }
            }
        }
        (own, others)
    }
}
