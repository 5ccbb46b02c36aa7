//! Hot path: destinations of a client's publishes other than subscribers: stream ingest, consumer acks and
//! the API. One lookup per subject and connection (cached by the session), one call per read chunk and sink.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use levee_copies::backup::{self, TransferSink};
use levee_protocol::api::call;
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::subject::has_empty_token;
use levee_replica::consumer::subjects::addressee;
use levee_replica::stream::StreamHost;
use levee_replica::stream::no_responders::reject_acks;
use levee_router::{Arrival, ClientInfo, Inbound, Resolved, Services, Sink, WorkerView};

use crate::JetStream;
use crate::api::{self, RequestLimiter};
use crate::leaf_interest::LeafInterest;
use crate::remote_api::{self, RemoteApi};

const API_PREFIX: &[u8] = call::SUBJECT_START.as_bytes();
const ACK_PREFIX: &[u8] = b"$JS.ACK.";
const FLOW_PREFIX: &[u8] = b"$JS.FC.";

/// JetStream's interface to the message path.
pub struct StreamServices {
    jetstream: Arc<JetStream>,
    api: Arc<dyn Sink>,
    acks: Arc<dyn Sink>,
    transfers: Arc<dyn Sink>,
    remote: Arc<RemoteApi>,
    leaves: Arc<LeafInterest>,
    domain_prefix: Option<Vec<u8>>,
}

impl StreamServices {
    /// Services of this node.
    #[must_use]
    pub fn new(jetstream: Arc<JetStream>) -> Arc<Self> {
        remote_api::serve(&jetstream);
        let domain = jetstream.nodes.domain();
        Arc::new(Self {
            api: Arc::new(ApiSink { jetstream: Arc::clone(&jetstream), calls: RequestLimiter::default() }),
            acks: Arc::new(AckSink { jetstream: Arc::clone(&jetstream) }),
            transfers: Arc::new(TransferSink::of(Arc::clone(&jetstream.backups))),
            remote: RemoteApi::new(&jetstream.server),
            leaves: LeafInterest::follow(
                jetstream.server.directory(),
                jetstream.server.router(),
                jetstream.nodes.node(),
                domain,
            ),
            domain_prefix: (!domain.is_empty())
                .then(|| format!("{}.", call::domain_prefix(domain)).into_bytes()),
            jetstream,
        })
    }
}

impl Services for StreamServices {
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        if subject.starts_with(b"$JS.") {
            // No permission matches such a subject, so it must not be treated as another one.
            if has_empty_token(subject) {
                return Resolved { sinks: Vec::new(), responders: false };
            }
            if let Some(resolved) = self.remote.resolve(subject) {
                return resolved;
            }
            if subject.starts_with(ACK_PREFIX) || subject.starts_with(FLOW_PREFIX) {
                return Resolved { sinks: vec![Arc::clone(&self.acks)], responders: true };
            }
            let in_domain = self.domain_prefix.as_ref().is_some_and(|prefix| subject.starts_with(prefix));
            if in_domain || subject.starts_with(API_PREFIX) {
                let answered = api::has_responder(&self.jetstream, account, subject);
                let sinks = if answered { vec![Arc::clone(&self.api)] } else { Vec::new() };
                return Resolved { sinks, responders: answered };
            }
            if let Some(resolved) =
                backup::resolve(&self.jetstream.backups, account, &self.transfers, subject)
            {
                return resolved;
            }
        }
        let captured = self.jetstream.server.directory().capturing(account, subject);
        let Some(group) = captured.filter(|_| self.jetstream.server.accounts().may_have_streams(account))
        else {
            return Resolved { sinks: Vec::new(), responders: false };
        };
        let mut resolved = self.jetstream.host.forwarder().resolve(group);
        if let Some(stream) = self.jetstream.server.directory().stream_of_buses(group) {
            self.jetstream.bus_intake.wrap(account, &stream, &mut resolved.sinks);
        }
        resolved
    }

    fn is_stream_subject(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.jetstream.server.directory().lists_subject(account, subject)
    }

    fn is_partition(&self, account: &AccountName, stream: &str) -> bool {
        self.jetstream.server.directory().is_partition(account, stream)
    }

    fn defers(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.remote.resolve(subject).is_none() && self.jetstream.server.directory().defers(account, subject)
    }

    fn confirms(&self, account: &AccountName, subject: &[u8]) -> Option<usize> {
        self.jetstream.server.directory().confirms(account, subject)
    }

    fn transforms(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.jetstream.server.directory().transforms(account, subject)
    }

    fn passive_capturing(&self, account: &AccountName, subject: &[u8]) -> Option<String> {
        self.jetstream.server.directory().passive_capturing(account, subject)
    }

    fn passive_stream(&self, account: &AccountName, only: Option<&str>) -> Option<String> {
        self.jetstream.server.directory().passive_stream(account, only)
    }

    fn generation(&self) -> u64 {
        self.jetstream.server.directory().generation()
    }

    fn announce(&self, account: &AccountName) {
        self.leaves.announce(self.jetstream.server.directory(), account);
    }

    fn is_worker(&self, cid: u64) -> bool {
        self.jetstream.host.pulls().is_worker(cid)
    }

    fn visit_workers(&self, visit: &mut dyn FnMut(WorkerView<'_>)) {
        self.jetstream.host.pulls().visit_workers(visit);
    }

    fn on_disconnect(&self, cid: u64) {
        self.jetstream.host.pulls().on_disconnect(cid);
    }
}

/// Acks and flow control responses.
struct AckSink {
    jetstream: Arc<JetStream>,
}

impl Sink for AckSink {
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let batch = self.jetstream.host.pulls().name_worker(from, &batch).unwrap_or(batch);
        let passed_on = dispatch_acks(&self.jetstream.host, &from.account, &batch, Arrival::Client);
        self.jetstream.nodes.peers().wait_for_drain(passed_on)
    }
}

/// Hands acks to the consumers they belong to, here or at the node that leads their stream.
pub(crate) fn take_acks(host: &StreamHost, account: &AccountName, batch: &Inbound, arrival: Arrival) {
    dispatch_acks(host, account, batch, arrival);
}

/// Implements [`take_acks`]. Returns the nodes that acks were forwarded to.
fn dispatch_acks(
    host: &StreamHost,
    account: &AccountName,
    batch: &Inbound,
    arrival: Arrival,
) -> BTreeSet<NodeId> {
    let mut passed_on = BTreeSet::new();
    let mut at = 0;
    while let Some(first) = batch.items.get(at) {
        let Some((stream, consumer)) = addressee(batch.subject(first)) else {
            at += 1;
            continue;
        };
        // Acks come in runs for one consumer: look it up once for each run.
        let run = batch.items[at..]
            .iter()
            .take_while(|item| addressee(batch.subject(item)) == Some((stream, consumer)))
            .count();
        let items = &batch.items[at..at + run];
        at += run;
        let Some(group) = host.server.directory().group(account, stream) else {
            reject_acks(host.server.router(), account, batch, items);
            continue;
        };
        let part = Inbound { chunk: batch.chunk.clone(), items: items.to_vec() };
        passed_on.extend(host.pulls().route_acks(account, group, &part, arrival));
    }
    passed_on
}

/// API requests.
struct ApiSink {
    jetstream: Arc<JetStream>,
    calls: RequestLimiter,
}

impl Sink for ApiSink {
    /// A request must not overtake acks of the same chunk.
    fn is_flushed_last(&self) -> bool {
        true
    }

    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // The node never calls the API this way. If it publishes on an API subject, a client chose that
        // subject as a trace or republish destination, and may lack permission for the request.
        if !from.may_request() {
            return None;
        }
        api::accept(&self.jetstream, &self.calls, from, batch)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_cluster::kinds::Forward;
    use levee_protocol::command::meta::StreamAssignment;
    use levee_protocol::ids::GroupId;
    use levee_raft::LocalNetwork;
    use levee_router::MessageRef;
    use levee_router::local_client::LocalClient;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::testing::{create, lonely};

    const NODE: NodeId = NodeId(1);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_publish_fails_at_once_if_its_stream_was_deleted_after_routing() {
        let jetstream = lonely(NODE, &MemoryDisk::new(), &LocalNetwork::new(7));
        let (account, group) = (AccountName::global(), create(&jetstream.host, "ORDERS", NODE).group);
        let mut inbox = LocalClient::subscribe(jetstream.server.router(), &account, b"publisher", 1 << 20);
        let sink = jetstream.host.forwarder().resolve(group).sinks.remove(0);
        let message = MessageRef { subject: b"ORDERS", reply: b"publisher", ..MessageRef::default() };

        let full = sink.accept(&Arc::new(ClientInfo::node(account)), Inbound::one(message));

        assert!(full.is_none());
        let answer = inbox.next().expect("it is told that nobody responds");
        assert!(answer.header.starts_with(b"NATS/1.0 503"), "{answer:?}");
        assert_eq!(inbox.next(), None);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn acks_and_pulls_get_backpressure_from_a_congested_leader() {
        let (jetstream, leader) = (lonely(NODE, &MemoryDisk::new(), &LocalNetwork::new(7)), NodeId(2));
        let stream = create(&jetstream.host, "ORDERS", leader);
        jetstream.server.directory().adopt(stream.group, Some(&stream));
        jetstream.server.directory().leads(stream.group, 1, leader);
        jetstream.nodes.peers().meet_silent(leader, "n2", Bytes::new());
        let services = StreamServices::new(Arc::clone(&jetstream));
        let client = Arc::new(ClientInfo::unnamed(1, "127.0.0.1:1".parse().unwrap()));
        let waits = |subject: &[u8]| {
            let message = Inbound::one(MessageRef { subject, reply: b"worker", ..MessageRef::default() });
            let resolved = services.resolve(&client.account, subject);
            resolved.sinks[0].accept(&client, message).is_some()
        };
        let subjects: [&[u8]; 2] = [b"$JS.ACK.ORDERS.C.1.1.1.0.0", b"$JS.API.CONSUMER.MSG.NEXT.ORDERS.C"];

        assert_eq!(subjects.map(&waits), [false, false]);
        jetstream.nodes.peers().forward(leader, Forward::TrackedPublish, vec![0_u8; 8 << 20].into()).unwrap();
        assert_eq!(subjects.map(&waits), [true, true]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn streams_of_an_account_without_jetstream_are_unreachable() {
        let jetstream = lonely(NODE, &MemoryDisk::new(), &LocalNetwork::new(7));
        let stream = create(&jetstream.host, "ORDERS", NODE);
        let (account, group) = (AccountName::parse("OLD").unwrap(), GroupId(stream.group.0 + 1));
        let old = StreamAssignment { account, group, ..stream.clone() };
        let services = StreamServices::new(Arc::clone(&jetstream));

        for (stream, is_reached) in [(stream, true), (old, false)] {
            jetstream.server.directory().adopt(stream.group, Some(&stream));
            for subject in ["ORDERS", "$JS.API.CONSUMER.MSG.NEXT.ORDERS.C"] {
                let resolved = services.resolve(&stream.account, subject.as_bytes());
                assert_eq!(!resolved.sinks.is_empty(), is_reached, "{subject} of {}", stream.account);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_next_ack_without_a_leader_gets_a_leadership_change_status() {
        let jetstream = lonely(NODE, &MemoryDisk::new(), &LocalNetwork::new(7));
        let (account, stream) = (AccountName::global(), create(&jetstream.host, "ORDERS", NODE));
        jetstream.server.directory().adopt(stream.group, Some(&stream));
        let mut inbox = LocalClient::subscribe(jetstream.server.router(), &account, b"worker", 1 << 20);
        let subject = b"$JS.ACK.ORDERS.C.1.1.1.0.0";
        let ack = MessageRef { subject, reply: b"worker", payload: b"+NXT", ..MessageRef::default() };

        take_acks(&jetstream.host, &account, &Inbound::one(ack), Arrival::Forwarded);

        assert_eq!(inbox.next(), None);
        jetstream.host.pulls().notify_leader_change(stream.group);
        let notice = inbox.next().expect("there is a leader again");
        assert!(notice.header.starts_with(b"NATS/1.0 409 Leadership Change"), "{notice:?}");
    }
}
