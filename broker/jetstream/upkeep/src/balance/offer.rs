//! The target's side of an automatic leader transfer. Only the target knows whether it is stopping or at its storage limits,
//! and what other servers are handing to it at the same time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::balance::leaders::{Reason, Transfer, improves_balance};
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{GroupId, NodeId};
use levee_replica::stream::StreamHost;
use levee_replica::stream::replicas::Replicas;
use levee_runtime::clock;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::balance::Balancer;
use crate::balance::transfer::LAG_MAX;

const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// An accepted leadership that has not arrived by then is no longer expected.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(4);

/// Offers leaderships to a peer.
struct OfferLeadersRpc;

impl Rpc for OfferLeadersRpc {
    const CALL: Call = Call::OfferLeaders;
    type Request = Proto<Offer>;
    type Response = Proto<Acceptance>;
}

/// The request of [`OfferLeadersRpc`].
#[derive(Message)]
struct Offer {
    #[prost(message, repeated, tag = "1")]
    streams: Vec<OfferedStream>,
    /// The servers that the source is connected to. Their clients must also reach the target.
    #[prost(fixed64, repeated, tag = "2")]
    peers: Vec<u64>,
}

#[derive(Message)]
struct OfferedStream {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// How many streams the source leads. Absent for a transfer by leader tags.
    #[prost(uint64, optional, tag = "2")]
    source_leaders: Option<u64>,
}

/// The response of [`OfferLeadersRpc`]. An empty one refuses everything for now.
#[derive(Message)]
pub(super) struct Acceptance {
    /// The groups that the target takes.
    #[prost(uint64, repeated, tag = "1")]
    pub(super) groups: Vec<u64>,
    /// The target takes no leaderships for balance, by its configuration or after an operator's step-down.
    #[prost(bool, tag = "2")]
    pub(super) declines_balance: bool,
}

/// Leaderships that this server has accepted and does not have yet.
#[derive(Default)]
pub(super) struct Incoming(Mutex<BTreeMap<GroupId, Instant>>);

impl Incoming {
    pub(super) fn is_any_pending(&self, replicas: &Replicas) -> bool {
        let mut incoming = self.0.lock();
        prune(&mut incoming, replicas);
        !incoming.is_empty()
    }
}

/// Offers the leaderships of `transfers` to server `to`.
pub(super) async fn send(peers: &Peers, to: NodeId, transfers: &[Transfer]) -> Acceptance {
    let offered = |transfer: &Transfer| OfferedStream {
        group: transfer.group.0,
        source_leaders: match transfer.reason {
            Reason::Tags => None,
            Reason::Balance { source_leaders } => Some(source_leaders),
        },
    };
    let connected = peers.peers().into_iter().map(|peer| peer.node.0).collect();
    let offer = Offer { streams: transfers.iter().map(offered).collect(), peers: connected };
    let response = peers.call(to, OfferLeadersRpc, Proto(offer), OFFER_TIMEOUT).await;
    response.map(|Proto(acceptance)| acceptance).unwrap_or_default()
}

pub(super) fn register_rpcs(balancer: &Arc<Balancer>) {
    balancer.host.nodes.peers().serve(OfferLeadersRpc, balancer, answer);
}

async fn answer(balancer: Arc<Balancer>, Proto(offer): Proto<Offer>) -> Proto<Acceptance> {
    Proto(accept(&balancer, &offer))
}

fn accept(balancer: &Balancer, offer: &Offer) -> Acceptance {
    let declines_balance = !balancer.is_enabled.load(Ordering::Relaxed) || balancer.drain.is_active();
    let mut acceptance = Acceptance { groups: Vec::new(), declines_balance };
    // Held throughout, so that concurrent offers and a stop see what this one accepts.
    let mut incoming = balancer.incoming.0.lock();
    let is_fit = balancer.is_settled.load(Ordering::Relaxed)
        && !balancer.is_stopping.load(Ordering::SeqCst)
        && !balancer.host.server.groups().is_impaired(balancer.host.nodes.node())
        && offer.peers.iter().all(|node| balancer.host.nodes.is_connected(NodeId(*node)));
    if !is_fit {
        return acceptance;
    }
    prune(&mut incoming, balancer.host.replicas());
    let leading = balancer.host.replicas().all().iter().filter(|replica| replica.leader().is_some()).count();
    for &OfferedStream { group, source_leaders } in &offer.streams {
        let others = leading + incoming.len() - usize::from(incoming.contains_key(&GroupId(group)));
        let is_wanted =
            source_leaders.is_none_or(|source| !declines_balance && improves_balance(source, others as u64));
        if is_wanted && can_lead(&balancer.host, GroupId(group)) {
            incoming.insert(GroupId(group), clock::monotonic());
            acceptance.groups.push(group);
        }
    }
    acceptance
}

/// Whether this server would serve the stream at once, and store its publishes.
fn can_lead(host: &StreamHost, group: GroupId) -> bool {
    host.replica(group).is_some_and(|replica| {
        let status = replica.group().status();
        let unapplied = status.last_index.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        status.stopped.is_none()
            && unapplied <= LAG_MAX
            && !replica.group().is_unreadable()
            && host.nodes.meta().may_serve(group)
            && host.quota().has_room(replica.assignment().config.storage)
    })
}

fn prune(incoming: &mut BTreeMap<GroupId, Instant>, replicas: &Replicas) {
    incoming
        .retain(|group, since| since.elapsed() < INCOMING_TIMEOUT && replicas.local_leader(*group).is_none());
}
