//! The configured routes, and how many nodes they imply. Often only dialing reveals that a route leads to
//! this node: in a container, the host's address is not local. A route counts as another node unless it is
//! known to be this one, because a node that undercounts bootstraps a second cluster.

use std::collections::HashSet;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use futures::future::join_all;

use crate::cluster::Peers;
use crate::net::tcp;

/// The configured routes with the addresses that they have.
pub struct Routes<'a> {
    peers: &'a Peers,
    port: u16,
    routes: Vec<(String, Vec<SocketAddr>)>,
}

impl<'a> Routes<'a> {
    /// Nothing is looked up yet. `port` is the one that this node listens on for others.
    #[must_use]
    pub fn new(peers: &'a Peers, port: u16) -> Self {
        let mut routes = Self { peers, port, routes: Vec::new() };
        routes.follow();
        routes
    }

    /// Looks names up, which can take many seconds, and counts the nodes, this one included, whether it is among its own
    /// routes or not.
    pub async fn count_nodes(&mut self) -> usize {
        self.follow();
        let lookups = self.routes.iter().map(|(route, _)| look_up(route.clone()));
        let found = join_all(lookups).await;
        self.found(found);
        self.nodes()
    }

    /// Adopts the current routes, keeping their known addresses.
    fn follow(&mut self) {
        let mut before = std::mem::take(&mut self.routes);
        for route in self.peers.configured.load().iter() {
            let at = before.iter().position(|(known, _)| known == route);
            let known = at.map(|at| before.swap_remove(at).1);
            self.routes.push((route.clone(), known.unwrap_or_default()));
        }
    }

    /// A failed or partial lookup never reduces the node count.
    fn found(&mut self, found: Vec<Vec<SocketAddr>>) {
        for ((_, known), found) in self.routes.iter_mut().zip(found) {
            if found.len() >= known.len() {
                *known = found;
            }
        }
    }

    fn nodes(&self) -> usize {
        self.routes.iter().map(|(route, addresses)| self.others(route, addresses)).sum::<usize>() + 1
    }

    /// A name that leads to this node and to others stands for all of them. Any other route is one node.
    fn others(&self, route: &str, addresses: &[SocketAddr]) -> usize {
        let others: Vec<SocketAddr> = addresses.iter().copied().filter(|at| !self.is_own(*at)).collect();
        let has_led_here = self.peers.state.lock().answers.here.contains(route);
        if addresses.is_empty() || (others.len() == addresses.len() && !has_led_here) {
            return 1;
        }
        // A node may have an address of each family.
        let v6 = others.iter().filter(|at| at.is_ipv6()).count();
        v6.max(others.len() - v6)
    }

    fn is_own(&self, at: SocketAddr) -> bool {
        let answer = self.peers.state.lock().answers.is_own(&at.to_string());
        answer.unwrap_or_else(|| at.port() == self.port && tcp::is_local(at.ip()))
    }
}

/// The addresses at which this node or others responded. One address may balance several nodes.
#[derive(Default)]
pub(super) struct Answers {
    here: HashSet<String>,
    elsewhere: HashSet<String>,
}

impl Answers {
    /// Whether only this node is at an address; `None` if no node has responded there.
    fn is_own(&self, address: &str) -> Option<bool> {
        if self.elsewhere.contains(address) {
            return Some(false);
        }
        self.here.contains(address).then_some(true)
    }
}

impl Peers {
    /// Begins to dial the configured routes.
    pub fn start(&self) {
        // A node learned from gossip meanwhile is dialed already.
        let routes: HashSet<String> = self.configured.load().iter().cloned().collect();
        for address in routes {
            self.spawn_dial(address);
        }
    }

    /// Replaces the configured routes. Other addresses are dialed as long as they are useful.
    pub fn set_routes(&self, routes: Vec<String>) {
        self.configured.store(Arc::new(routes.clone()));
        let mut state = self.state.lock();
        for peer in state.peers.values_mut() {
            peer.is_configured = routes.contains(&peer.address);
        }
        let new: Vec<String> =
            routes.into_iter().filter(|route| state.dialed.insert(route.clone())).collect();
        drop(state);
        for address in new {
            self.spawn_dial(address);
        }
    }

    /// Adds a configured route.
    #[cfg(test)]
    pub(crate) fn add_route(&self, address: &str) {
        let mut routes = self.configured.load().to_vec();
        routes.push(address.to_owned());
        self.set_routes(routes);
    }

    /// Whether the configuration names an address.
    pub(super) fn is_configured(&self, address: &str) -> bool {
        self.configured.load().iter().any(|route| route == address)
    }

    /// Whether this node may still bootstrap a cluster, and so must know the other nodes.
    pub(super) fn may_bootstrap(&self) -> bool {
        let own = self.own.lock();
        own.jetstream && own.cluster_uid.is_empty()
    }

    /// Records which node responded at a dialed address. Matters only while this node may bootstrap a
    /// cluster.
    pub(crate) fn answered(&self, address: &str, is_this_node: bool) {
        if !self.may_bootstrap() {
            return;
        }
        // Normalize it to the form that a lookup returns.
        let address = address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |at| at.to_string());
        let mut state = self.state.lock();
        let same = if is_this_node { &mut state.answers.here } else { &mut state.answers.elsewhere };
        same.insert(address);
    }
}

/// The addresses of a route; none if its name is not known now.
async fn look_up(route: String) -> Vec<SocketAddr> {
    let found = tokio::task::spawn_blocking(move || {
        let mut found: Vec<SocketAddr> = route.to_socket_addrs().into_iter().flatten().collect();
        found.sort_unstable();
        found.dedup();
        found
    });
    found.await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;

    use super::*;
    use crate::jetstream::meta::testing;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn a_route_is_another_node_until_it_has_led_to_this_one_alone() {
        let (route, other) = ("198.51.100.1:6222", "198.51.100.2:6222");
        let peers = testing::peers(NodeId(1), "", vec![route.to_owned(), other.to_owned()]);
        let mut routes = Routes::new(&peers, 6222);
        assert_eq!(routes.count_nodes().await, 3);

        peers.answered(route, true);
        assert_eq!(routes.count_nodes().await, 2);

        peers.answered(route, false);
        assert_eq!(routes.count_nodes().await, 3, "it leads to several nodes in turn");
    }

    #[tokio::test]
    async fn routes_may_change() {
        let routes_of = |hosts: &[u8]| hosts.iter().map(|host| format!("127.0.0.{host}:1")).collect();
        let peers = testing::peers(NodeId(1), "", routes_of(&[1]));
        let mut routes = Routes::new(&peers, 6222);
        assert_eq!(routes.count_nodes().await, 2);

        peers.set_routes(routes_of(&[2, 3]));

        assert_eq!(routes.count_nodes().await, 3);
        assert!(peers.is_configured("127.0.0.3:1") && !peers.is_configured("127.0.0.1:1"));
        assert!(peers.state.lock().dialed.contains("127.0.0.3:1"));
    }

    #[tokio::test]
    async fn a_name_for_all_nodes_stands_for_those_that_were_ever_found_there() {
        let all = ["127.0.0.1:6222", "198.51.100.2:6222", "198.51.100.3:6222"].map(address);
        let peers = testing::peers(NodeId(1), "", vec!["levee:6222".to_owned()]);
        let mut routes = Routes::new(&peers, 6222);

        routes.found(vec![all.to_vec()]);
        assert_eq!(routes.nodes(), 3);

        for fewer in [&all[..1], &all[..0]] {
            routes.found(vec![fewer.to_vec()]);
            assert_eq!(routes.nodes(), 3);
        }
    }

    #[tokio::test]
    async fn a_name_that_led_here_stands_for_all_even_if_none_of_its_addresses_is_this_machines() {
        let all = ["198.51.100.1:6222", "198.51.100.2:6222", "198.51.100.3:6222"].map(address);
        let peers = testing::peers(NodeId(1), "", vec!["levee:6222".to_owned()]);
        let mut routes = Routes::new(&peers, 6222);
        routes.found(vec![all.to_vec()]);
        peers.answered("levee:6222", true);
        assert_eq!(routes.nodes(), 4, "which address is its own is not known yet");

        peers.answered("198.51.100.1:6222", true);

        assert_eq!(routes.nodes(), 3);
    }
}
