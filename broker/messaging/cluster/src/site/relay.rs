//! Channels of a server that has no connection to a site, carried by a cluster peer that has one.
//!
//! Servers advertise their connections to each other. The opener makes a pipe to a suitable peer, which opens a QUIC stream and
//! copies bytes between the two without decoding frames. Forwards between peers can be lost, so each carries a sequence number,
//! and a gap fails all pipes with that peer. The periodic adverts reveal a gap at the end.

mod message;
mod pipe;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{AccountName, NodeId};
use levee_runtime::rng::Rng;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::message::{Message, Open};
use self::pipe::Pipe;
pub(super) use self::pipe::{PipeReader, PipeWriter};
use super::channel::FrameReader;
use super::error::{Code, Failure};
use super::remote::Grant;
use super::stream::{Reader, Writer};
use super::{Links, Service};
use crate::Peers;
use crate::kinds::Forward;

/// A peer that sent nothing for this long, not even an advert, counts as gone.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A server's connections and demand, by site.
pub(super) type Advert = BTreeMap<String, SiteAdvert>;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct SiteAdvert {
    /// The remote servers that it has connections to.
    pub(super) servers: BTreeSet<(Service, String)>,
    /// The bytes per second that it asks of the site's bandwidth limit.
    pub(super) demand: u64,
}

/// A cluster peer and the remote server that it has a connection to.
pub(super) struct Route {
    node: NodeId,
    pub(super) server: String,
}

pub(super) struct Relay {
    peers: Arc<Peers>,
    /// The next sequence number to each peer. Held while forwarding, so that numbers leave in order.
    sequences: Mutex<HashMap<NodeId, u64>>,
    neighbors: Mutex<BTreeMap<NodeId, Neighbor>>,
    /// A pipe's id is even on the server that opened it, and the next odd number on the other.
    pipes: Mutex<HashMap<(NodeId, u64), Arc<Pipe>>>,
    next_id: AtomicU64,
}

/// What has arrived from a peer.
struct Neighbor {
    next_sequence: u64,
    heard_at: Instant,
    advert: Advert,
}

impl Relay {
    pub(super) fn new(peers: Arc<Peers>) -> Arc<Self> {
        Arc::new(Self {
            peers,
            sequences: Mutex::default(),
            neighbors: Mutex::default(),
            pipes: Mutex::default(),
            // Random, so that messages for the pipes of an earlier process match none.
            next_id: AtomicU64::new(Rng::new().draw() & !1),
        })
    }

    /// A peer with a connection to the site, to `server` if one is named.
    pub(super) fn route(&self, site: &str, service: Service, server: Option<&str>) -> Option<Route> {
        let mut routes = Vec::new();
        for (node, neighbor) in self.neighbors.lock().iter() {
            let offered = neighbor.advert.get(site).into_iter().flat_map(|advert| &advert.servers);
            let fitting =
                offered.filter(|(offers, name)| *offers == service && server.is_none_or(|to| to == name));
            routes.extend(fitting.map(|(_, name)| Route { node: *node, server: name.clone() }));
        }
        routes.retain(|route| self.peers.is_connected(route.node));
        (!routes.is_empty()).then(|| routes.swap_remove(Rng::new().below(routes.len())))
    }

    /// Opens a channel's byte stream through a peer.
    pub(super) fn open(
        self: &Arc<Self>,
        route: &Route,
        site: &str,
        account: &AccountName,
        service: Service,
    ) -> Result<(Writer, FrameReader), Failure> {
        let id = self.next_id.fetch_add(2, Ordering::Relaxed);
        let (writer, reader) = pipe::register(self, route.node, id);
        let open =
            Open { site: site.to_owned(), account: account.clone(), service, server: route.server.clone() };
        self.send(route.node, id, &Message::Open(open))?;
        Ok((Writer::Relayed(writer), FrameReader::new(Reader::Relayed(reader))))
    }

    /// Sends this server's advert to all peers.
    pub(super) fn advertise(&self, advert: &Advert) {
        let message = Message::Advert(advert.clone());
        for node in self.jetstream_peers() {
            // The next advert replaces a lost one.
            let _ = self.send(node, 0, &message);
        }
    }

    /// The other servers' demands on the bandwidth limit of a site.
    pub(super) fn demands(&self, site: &str) -> Vec<u64> {
        self.neighbors
            .lock()
            .values()
            .filter_map(|neighbor| Some(neighbor.advert.get(site)?.demand))
            .collect()
    }

    /// Drops the routes and pipes of peers that are down or unresponsive.
    pub(super) fn expire_peers(&self) {
        let heard: Vec<_> = self.neighbors.lock().iter().map(|(node, one)| (*node, one.heard_at)).collect();
        for (node, heard_at) in heard {
            if heard_at.elapsed() > SILENCE_MAX || !self.peers.is_connected(node) {
                self.neighbors.lock().remove(&node);
                self.fail_pipes(node);
            }
        }
    }

    /// The connected peers that have JetStream.
    pub(super) fn jetstream_peers(&self) -> Vec<NodeId> {
        let with_streams = self.peers.peers().into_iter().filter(|peer| peer.jetstream);
        with_streams.map(|peer| peer.node).collect()
    }

    fn send(&self, node: NodeId, id: u64, message: &Message) -> Result<(), Failure> {
        let mut encoded = message.encode(id);
        let mut sequences = self.sequences.lock();
        let next = sequences.entry(node).or_insert_with(|| Rng::new().draw());
        message::set_sequence(&mut encoded, *next);
        // A failed forward uses up its number too, so the peer sees the gap.
        *next = next.wrapping_add(1);
        self.peers.forward(node, Forward::SiteRelay, encoded.freeze()).map_err(|_| peer_lost())
    }

    /// Notes a message's arrival. Returns whether it directly follows the previous one.
    fn is_in_sequence(&self, node: NodeId, sequence: u64) -> bool {
        let (next_sequence, heard_at) = (sequence.wrapping_add(1), clock::monotonic());
        let mut neighbors = self.neighbors.lock();
        let Some(neighbor) = neighbors.get_mut(&node) else {
            neighbors.insert(node, Neighbor { next_sequence, heard_at, advert: Advert::new() });
            return false;
        };
        neighbor.heard_at = heard_at;
        std::mem::replace(&mut neighbor.next_sequence, next_sequence) == sequence
    }

    /// Stores a peer's advert. Returns whether it offers a new route.
    fn learn(&self, node: NodeId, advert: Advert) -> bool {
        let mut neighbors = self.neighbors.lock();
        let Some(neighbor) = neighbors.get_mut(&node) else { return false };
        let old = std::mem::replace(&mut neighbor.advert, advert);
        neighbor.advert.iter().any(|(site, new)| match old.get(site) {
            Some(old) => !new.servers.is_subset(&old.servers),
            None => !new.servers.is_empty(),
        })
    }

    fn fail_pipes(&self, node: NodeId) {
        let failed: Vec<_> = self.pipes.lock().extract_if(|(with, _), _| *with == node).collect();
        for ((_, id), pipe) in failed {
            pipe.fail(&peer_lost());
            let _ = self.send(node, id, &Message::Reset(Code::Lost));
            let _ = self.send(node, id, &Message::Stop(Code::Lost));
        }
    }
}

fn peer_lost() -> Failure {
    Failure::Lost("lost the connection to the relaying server of this cluster".to_owned())
}

/// Starts handling the relay messages of peers.
pub(super) fn listen(links: &Arc<Links>) {
    let weak = Arc::downgrade(links);
    links.peers.on_forward(
        Forward::SiteRelay,
        Arc::new(move |node, bytes| {
            if let Some(links) = weak.upgrade() {
                receive(&links, node, &bytes);
            }
        }),
    );
}

fn receive(links: &Arc<Links>, node: NodeId, bytes: &[u8]) {
    let relay = &links.relay;
    // An undecodable message leaves a gap like a lost one.
    let Some((sequence, id, message)) = Message::decode(bytes) else { return };
    if !relay.is_in_sequence(node, sequence) {
        relay.fail_pipes(node);
    }
    let id = id ^ 1;
    match message {
        Message::Advert(advert) => {
            if relay.learn(node, advert) {
                links.notify_connected();
            }
        }
        Message::Open(open) => {
            let (writer, reader) = pipe::register(relay, node, id);
            let near = (Writer::Relayed(writer), Reader::Relayed(reader));
            tasks::spawn("relay a channel to a site", carry(Arc::clone(links), open, near));
        }
        message => {
            let pipe = relay.pipes.lock().get(&(node, id)).cloned();
            if let Some(pipe) = pipe {
                pipe.receive(message);
            }
        }
    }
}

/// Connects a peer's pipe to a new QUIC stream. This server's own configuration must allow the channel too.
async fn carry(links: Arc<Links>, open: Open, (mut near_writer, mut near_reader): (Writer, Reader)) {
    let far = async {
        let remote = links.remote(&open.site).ok_or(Code::Lost)?;
        let grant = remote.grant(&open.account).map_err(|_| Code::AccountNotAllowed)?;
        let connection = remote.connection(open.service, Some(&open.server)).ok_or(Code::Lost)?;
        let halves = connection.open(&open.account).await.map_err(|failure| failure.code())?;
        Ok::<_, Code>((grant, halves))
    };
    match far.await {
        Ok((grant, (far_writer, far_reader))) => {
            tokio::join!(
                copy(near_reader, far_writer, &grant),
                copy(far_reader.into_unread(), near_writer, &grant)
            );
        }
        Err(code) => {
            near_writer.reset(code);
            near_reader.stop(code);
        }
    }
}

/// Copies one direction until it ends, and passes a failure on to both ends.
async fn copy(mut from: Reader, mut to: Writer, grant: &Grant) {
    let all = async {
        let mut chunks = VecDeque::new();
        while from.read(&mut chunks).await? {
            let mut joined = match chunks.make_contiguous() {
                [only] => std::mem::take(only),
                several => Bytes::from(several.concat()),
            };
            chunks.clear();
            to.write(&mut joined).await?;
        }
        Ok::<(), Failure>(())
    };
    // Cancelling the copy loses bytes, but the stream is reset then.
    let code = tokio::select! {
        biased;
        _ = grant.revoked() => Code::AccountNotAllowed,
        copied = all => match copied {
            Ok(()) => return,
            Err(failure) => failure.code(),
        },
    };
    to.reset(code);
    from.stop(code);
}
