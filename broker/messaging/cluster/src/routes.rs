//! The configured routes, and how many nodes they imply. Often only dialing reveals that a route leads to
//! this node: in a container, the host's address is not local. A route counts as another node unless it is
//! known to be this one, because a node that undercounts bootstraps a second cluster.
//! For the same reason a node counts as having JetStream until it has said otherwise.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use futures::future::join_all;
use levee_runtime::net::tcp;
use levee_runtime::tasks;

use crate::Peers;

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

    /// Looks names up, which can take many seconds, and counts the nodes with JetStream, this one included, whether it is
    /// among its own routes or not.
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

    /// A name that leads to this node and to others stands for all of them. Any other route is one node at most.
    fn others(&self, route: &str, addresses: &[SocketAddr]) -> usize {
        let mut others: Vec<SocketAddr> =
            addresses.iter().copied().filter(|at| !self.is_own(*at, addresses)).collect();
        let has_led_here = self.peers.state.lock().answers.here.contains(route);
        let stands_for_all = !addresses.is_empty() && (others.len() < addresses.len() || has_led_here);
        if !stands_for_all && most_of_one_family(addresses) <= 1 && self.lacks_jetstream(route) {
            return 0;
        }
        others.retain(|at| !self.lacks_jetstream(&at.to_string()));
        if stands_for_all {
            most_of_one_family(&others)
        } else {
            usize::from(addresses.is_empty() || !others.is_empty())
        }
    }

    fn is_own(&self, at: SocketAddr, of_name: &[SocketAddr]) -> bool {
        let answer = self.peers.state.lock().answers.is_own(&at.to_string());
        answer.unwrap_or_else(|| at.port() == self.port && self.peers.is_own_host(at.ip(), of_name))
    }

    /// Whether only nodes without JetStream have responded at an address, or advertise it.
    fn lacks_jetstream(&self, address: &str) -> bool {
        let state = self.peers.state.lock();
        let Answers { here, elsewhere, without_jetstream, .. } = &state.answers;
        let there = || state.peers.values().filter(|peer| peer.address == address);
        let is_known = without_jetstream.contains(address) || there().next().is_some();
        is_known
            && !here.contains(address)
            && !elsewhere.contains(address)
            && there().all(|peer| !peer.identity.jetstream)
    }
}

/// The number of nodes that these addresses imply: a node may have one of each family.
fn most_of_one_family(addresses: &[SocketAddr]) -> usize {
    let v6 = addresses.iter().filter(|at| at.is_ipv6()).count();
    v6.max(addresses.len() - v6)
}

/// The node that responded at a dialed address.
#[derive(Clone, Copy, Debug)]
pub enum Responder {
    /// This node itself.
    ThisNode,
    /// A node that has no JetStream.
    WithoutJetStream,
    /// Another node that has JetStream, or may have.
    Other,
}

/// The addresses at which this node or others responded. One address may balance several nodes.
#[derive(Default)]
pub(super) struct Answers {
    /// The address that the cluster port is bound to; `None` if it is bound to all of this machine's.
    bound: Option<IpAddr>,
    here: HashSet<String>,
    /// Where another node responded that has JetStream, or may have.
    elsewhere: HashSet<String>,
    without_jetstream: HashSet<String>,
}

impl Answers {
    /// Whether this is the only node with JetStream at an address; `None` if no such node has responded there.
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
    #[cfg(any(test, feature = "testing"))]
    pub fn add_route(&self, address: &str) {
        let mut routes = self.configured.load().to_vec();
        routes.push(address.to_owned());
        self.set_routes(routes);
    }

    /// Whether the configuration names an address.
    pub(super) fn is_configured(&self, address: &str) -> bool {
        self.configured.load().iter().any(|route| route == address)
    }

    /// Records the address of the cluster port. Another node may use the same port at another address of this machine.
    pub fn set_bound_address(&self, ip: IpAddr) {
        self.state.lock().answers.bound = Some(ip.to_canonical()).filter(|ip| !ip.is_unspecified());
    }

    /// Whether `ip`, one of the addresses of a name, is this node's.
    pub(super) fn is_own_host(&self, ip: IpAddr, of_name: &[SocketAddr]) -> bool {
        let (ip, bound) = (ip.to_canonical(), self.state.lock().answers.bound);
        let Some(bound) = bound else { return tcp::is_local(ip) };
        // A name such as `localhost` has an address of each family for the same node.
        let is_of_other_family = ip.is_ipv4() != bound.is_ipv4() && of_name.iter().any(|at| at.ip() == bound);
        ip == bound || (is_of_other_family && tcp::is_local(ip))
    }

    /// Whether this node may still bootstrap a cluster, and so must know the other nodes.
    pub(super) fn may_bootstrap(&self) -> bool {
        let own = self.own.lock();
        own.jetstream && own.cluster_uid.is_empty()
    }

    /// Records which node responded at a dialed address. Matters only while this node may bootstrap a
    /// cluster.
    pub fn answered(&self, address: &str, responder: Responder) {
        if !self.may_bootstrap() {
            return;
        }
        // Normalize it to the form that a lookup returns.
        let address = address.parse::<SocketAddr>().map_or_else(|_| address.to_owned(), |at| at.to_string());
        let mut state = self.state.lock();
        let same = match responder {
            Responder::ThisNode => &mut state.answers.here,
            Responder::WithoutJetStream => &mut state.answers.without_jetstream,
            Responder::Other => &mut state.answers.elsewhere,
        };
        same.insert(address);
    }
}

/// The addresses of a route; none if its name is not known now.
pub(super) async fn look_up(route: String) -> Vec<SocketAddr> {
    let found = tasks::offload(move || {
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
    use crate::testing;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn a_route_is_another_node_until_it_has_led_to_this_one_alone() {
        let (route, other) = ("198.51.100.1:6222", "198.51.100.2:6222");
        let peers = testing::peers(NodeId(1), "", vec![route.to_owned(), other.to_owned()]);
        let mut routes = Routes::new(&peers, 6222);
        assert_eq!(routes.count_nodes().await, 3);

        peers.answered(route, Responder::ThisNode);
        assert_eq!(routes.count_nodes().await, 2);

        peers.answered(route, Responder::Other);
        assert_eq!(routes.count_nodes().await, 3, "it leads to several nodes in turn");
    }

    #[tokio::test]
    async fn a_route_counts_until_it_has_led_only_to_a_node_without_jetstream() {
        let peers = testing::peers(NodeId(1), "", vec!["127.0.0.1:1".to_owned(), "plain:2".to_owned()]);
        let mut routes = Routes::new(&peers, 6222);
        routes.found(vec![vec![address("127.0.0.1:1")], vec![address("127.0.0.1:2"), address("[::1]:2")]]);
        assert_eq!(routes.nodes(), 3);

        peers.answered("127.0.0.1:1", Responder::WithoutJetStream);
        peers.answered("plain:2", Responder::WithoutJetStream);
        assert_eq!(routes.nodes(), 1);

        peers.answered("127.0.0.1:1", Responder::Other);
        assert_eq!(routes.nodes(), 2, "it leads to several nodes in turn");
    }

    #[tokio::test]
    async fn another_address_of_this_machine_is_another_node_if_the_port_is_bound_to_one() {
        let check = |bound: &str, of_name: &[&str]| {
            let peers = testing::peers(NodeId(1), "", vec!["levee:6222".to_owned()]);
            peers.set_bound_address(bound.parse().unwrap());
            let mut routes = Routes::new(&peers, 6222);
            routes.found(vec![of_name.iter().copied().map(address).collect()]);
            routes.nodes()
        };

        assert_eq!(check("127.0.0.1", &["127.0.0.2:6222"]), 2);
        assert_eq!(check("127.0.0.1", &["[::1]:6222"]), 2);
        assert_eq!(check("127.0.0.1", &["127.0.0.1:6222", "127.0.0.2:6222", "127.0.0.3:6222"]), 3);
        assert_eq!(check("127.0.0.1", &["127.0.0.1:6222", "[::1]:6222"]), 1);
        assert_eq!(check("::", &["127.0.0.2:6222"]), 1);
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
        peers.answered("levee:6222", Responder::ThisNode);
        assert_eq!(routes.nodes(), 4, "which address is its own is not known yet");

        peers.answered("198.51.100.1:6222", Responder::ThisNode);

        assert_eq!(routes.nodes(), 3);
    }
}
