//! Advisories on `$JS.EVENT`, published by the leader only, in the account of the affected asset. Leadership
//! and node advisories (also) go to the system account.

use levee_broker_core::consumer::{Advisory as Advice, UnpinReason};
use levee_protocol::api::PeerInfo;
use levee_protocol::api::advisory::{Abandoned, Action, Advisory, ApiAudit, ClientInfo, Delivered, Stamp};
use levee_protocol::api::recovery::Rescued;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::{AccountName, ConsumerName};
use levee_protocol::topic::PartitionName;
use levee_raft::Group;
use levee_router::{MessageRef, REPORT_BYTES_MAX, RouteBatch};
use levee_runtime::nuid;

use crate::json_size::json_bytes;
use crate::nodes::Nodes;
use crate::peer_info::{followers, peer_id};
use crate::server::Server;

const ID_CHARS: usize = 22;

/// Publishes an event about a consumer's message or priority group.
pub fn consumer(
    server: &Server,
    route: &mut RouteBatch,
    account: &AccountName,
    stream: &str,
    consumer: &ConsumerName,
    advice: &Advice,
) {
    let (stream, consumer) = (stream.to_owned(), consumer.to_string());
    let advisory = match advice.clone() {
        Advice::Paused { paused, until } => {
            Advisory::ConsumerPause { stream, consumer, paused, pause_until: Some(until) }
        }
        Advice::MaxDeliveries { stream_seq, deliveries } => {
            Advisory::MaxDeliver { stream, consumer, stream_seq, deliveries }
        }
        Advice::Naked { consumer_seq, stream_seq, deliveries } => {
            Advisory::Nak(Delivered { stream, consumer, consumer_seq, stream_seq, deliveries })
        }
        Advice::Terminated { consumer_seq, stream_seq, deliveries, reason } => Advisory::Terminated {
            delivered: Delivered { stream, consumer, consumer_seq, stream_seq, deliveries },
            reason,
        },
        Advice::Sampled { consumer_seq, stream_seq, deliveries, ack_time } => {
            Advisory::ConsumerAck { stream, consumer, consumer_seq, stream_seq, ack_time, deliveries }
        }
        Advice::Pinned { group, id } => {
            let account = account.as_str().to_owned();
            Advisory::GroupPinned { account, stream, consumer, group, pinned_id: id }
        }
        Advice::Unpinned { group, reason } => {
            let reason = match reason {
                UnpinReason::Admin => "admin",
                UnpinReason::Timeout => "timeout",
            };
            let (account, reason) = (account.as_str().to_owned(), reason.to_owned());
            Advisory::GroupUnpinned { account, stream, consumer, group, reason }
        }
    };
    publish(server, route, account, &advisory);
}

/// Reports that a stream was created, deleted or updated.
pub fn stream_action(server: &Server, account: &AccountName, stream: &str, action: Action) {
    publish_one(server, account, &Advisory::StreamAction { stream: stream.to_owned(), action });
}

/// Reports that this node leads the meta group.
pub fn meta_leadership(server: &Server, group: &Group) {
    let identity = server.nodes.identity();
    let advisory = Advisory::DomainLeaderElected {
        leader: identity.name.clone(),
        replicas: peers(&server.nodes, group),
        cluster: identity.cluster.clone(),
    };
    publish_one(server, server.accounts().system(), &advisory);
}

/// Reports that a node was removed from the cluster.
pub fn server_removed(server: &Server, node: &NodeRegistration) {
    let advisory = Advisory::ServerRemoved {
        server: node.name.clone(),
        server_id: peer_id(node.id),
        cluster: server.nodes.identity().cluster.clone(),
    };
    publish_one(server, server.accounts().system(), &advisory);
}

/// Reports that this node has accepted a `META.RESCUE`.
pub fn meta_rescue(server: &Server, rescued: &Rescued) {
    let Rescued { server: name, server_id, prev_quorum, new_quorum } = rescued.clone();
    let cluster = server.nodes.identity().cluster.clone();
    let advisory = Advisory::MetaRescue { server: name, server_id, prev_quorum, new_quorum, cluster };
    publish_one(server, server.accounts().system(), &advisory);
}

/// Reports that this node is out of storage.
pub(crate) fn out_of_storage(server: &Server) {
    let identity = server.nodes.identity();
    let advisory = Advisory::ServerOutOfStorage {
        server: identity.name.clone(),
        server_id: identity.server_id.clone(),
        stream: String::new(),
        cluster: identity.cluster.clone(),
    };
    publish_one(server, server.accounts().system(), &advisory);
}

/// Publishes a group's event in its account, and in the system account with the account's name added. The
/// members are listed only if there is interest, because there may be many groups to report on.
pub fn publish_to_account_and_system(
    server: &Server,
    account: &AccountName,
    group: &Group,
    advisory: impl Fn(String, Vec<PeerInfo>) -> Advisory,
) {
    let bare = advisory(String::new(), Vec::new());
    let subjects = [Some(bare.subject()), whole_subject(server, account, &bare)];
    for (to, named) in [(account, String::new()), (server.accounts().system(), account.to_string())] {
        if subjects.iter().flatten().any(|subject| is_wanted(server, to, subject.as_bytes())) {
            publish_one(server, to, &advisory(named, peers(&server.nodes, group)));
        }
    }
}

/// All nodes of a group, this one among them.
fn peers(nodes: &Nodes, group: &Group) -> Vec<PeerInfo> {
    let mut peers = followers(nodes, group);
    peers.push(PeerInfo {
        name: nodes.identity().name.clone(),
        current: true,
        peer: peer_id(nodes.node()),
        ..PeerInfo::default()
    });
    peers
}

/// Reports that an atomic batch was abandoned.
pub fn batch_abandoned(server: &Server, account: &AccountName, stream: &str, batch: &str, reason: Abandoned) {
    let (stream, batch) = (stream.to_owned(), batch.to_owned());
    publish_one(server, account, &Advisory::BatchAbandoned { stream, batch, reason });
}

/// Reports that a consumer was created or deleted.
pub fn consumer_action(server: &Server, account: &AccountName, stream: &str, consumer: &str, action: Action) {
    let (stream, consumer) = (stream.to_owned(), consumer.to_owned());
    publish_one(server, account, &Advisory::ConsumerAction { stream, consumer, action });
}

/// Reports an API request and its response.
pub fn api_audit(
    server: &Server,
    account: &AccountName,
    client: &ClientInfo,
    subject: &[u8],
    request: &[u8],
    response: &[u8],
) {
    // Requests are frequent, and subscribers to their audit are rare.
    if !is_wanted(server, account, b"$JS.EVENT.ADVISORY.API") {
        return;
    }
    let mut room = REPORT_BYTES_MAX;
    let mut text = |bytes: &[u8]| {
        let fits = |byte: &&u8| {
            let left = room.checked_sub(json_bytes(std::slice::from_ref(*byte)));
            room = left.unwrap_or(0);
            left.is_some()
        };
        let fitting = bytes.iter().take_while(fits).count();
        String::from_utf8_lossy(&bytes[..fitting]).into_owned()
    };
    let audit = ApiAudit {
        server: server.nodes.identity().name.clone(),
        client: client.clone(),
        subject: text(subject),
        request: text(request),
        response: text(response),
    };
    publish_one(server, account, &Advisory::ApiAudit(Box::new(audit)));
}

/// Reports the number of API requests dropped because of overload.
pub fn api_limit_reached(server: &Server, dropped: u64) {
    let advisory = Advisory::ApiLimitReached { server: server.nodes.identity().name.clone(), dropped };
    publish_one(server, server.accounts().system(), &advisory);
}

/// A client as advisories describe it.
#[must_use]
pub fn client(nodes: &Nodes, from: &levee_router::ClientInfo) -> ClientInfo {
    let identity = nodes.identity();
    ClientInfo {
        host: from.remote.map(|remote| remote.ip().to_string()).unwrap_or_default(),
        id: from.cid,
        acc: from.account.as_str().to_owned(),
        user: from.user.clone(),
        name: from
            .imported_from
            .as_ref()
            .map_or_else(|| from.name.clone(), |origin| format!("account {}", origin.account())),
        lang: from.lang.clone(),
        ver: from.version.clone(),
        server: identity.name.clone(),
        cluster: identity.cluster.clone(),
        kind: if from.is_own_work { "JetStream" } else { ClientInfo::OF_USER }.to_owned(),
        client_type: from.kind.name().to_owned(),
        ..ClientInfo::default()
    }
}

/// Whether a client subscribes to `subject` or a stream captures it.
fn is_wanted(server: &Server, account: &AccountName, subject: &[u8]) -> bool {
    server.router().has_interest(account, subject) || server.directory().capturing(account, subject).is_some()
}

/// Publishes a single advisory in a route batch of its own.
pub fn publish_one(server: &Server, account: &AccountName, advisory: &Advisory) {
    publish(server, &mut server.router().batch(), account, advisory);
}

/// Publishes like a client, so that streams may capture `$JS.EVENT.>`.
fn publish(server: &Server, route: &mut RouteBatch, account: &AccountName, advisory: &Advisory) {
    let id = nuid::generate(ID_CHARS);
    let stamp = Stamp { id: &id, timestamp: server.clock().now(), domain: server.nodes.domain() };
    let (subject, payload) = (advisory.subject(), advisory.encode(stamp));
    let message = MessageRef { subject: subject.as_bytes(), payload: &payload, ..MessageRef::default() };
    if let Some(whole) = whole_subject(server, account, advisory) {
        route.publish_and_repeat(account, message, whole.as_bytes(), &id);
    } else {
        route.publish(account, message);
    }
}

/// The subject of a partition's advisory under the name of its stream. The document keeps naming the partition, to which its
/// sequences and replicas belong. Creations and deletions have none, because the stream reports its own.
fn whole_subject(server: &Server, to: &AccountName, advisory: &Advisory) -> Option<String> {
    let (name, owner) = match advisory {
        Advisory::MaxDeliver { stream, .. }
        | Advisory::Nak(Delivered { stream, .. })
        | Advisory::Terminated { delivered: Delivered { stream, .. }, .. }
        | Advisory::ConsumerAck { stream, .. } => (stream, ""),
        // All parts of a consumer pause together.
        Advisory::ConsumerPause { stream, .. } if PartitionName::parse(stream)?.index == 0 => (stream, ""),
        Advisory::StreamLeaderElected { stream, account, .. }
        | Advisory::StreamQuorumLost { stream, account, .. }
        | Advisory::ConsumerLeaderElected { stream, account, .. }
        | Advisory::ConsumerQuorumLost { stream, account, .. } => (stream, account.as_str()),
        Advisory::Corruption { problem, .. } => (&problem.stream, problem.account.as_str()),
        _ => return None,
    };
    let whole = PartitionName::parse(name)?.stream;
    // The system account gets advisories about the streams of others.
    let owner = if owner.is_empty() { to.clone() } else { AccountName::parse(owner).ok()? };
    server
        .directory()
        .is_partition(&owner, name)
        .then(|| advisory.subject().replacen(name.as_str(), whole, 1))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_cluster::testing;
    use levee_config::Config;
    use levee_config::account::Accounts;
    use levee_config::stream_limits::Limits;
    use levee_protocol::api::ServerLimits;
    use levee_protocol::ids::NodeId;
    use levee_router::Router;
    use levee_router::local_client::LocalClient;
    use levee_runtime::clock::Clock;
    use levee_storage::{MemoryDisk, Storage};
    use serde_json::Value;

    use super::*;
    use crate::Meta;
    use crate::bootstrap::Bootstrap;
    use crate::identity::Identity;

    fn server() -> Arc<Server> {
        let (node, config, storage) = (NodeId(1), Config::default(), Storage::in_memory(MemoryDisk::new()));
        let identity = Identity {
            node,
            name: "n1".to_owned(),
            server_id: String::new(),
            cluster: String::new(),
            domain: String::new(),
            cluster_address: String::new(),
            limits: ServerLimits::default(),
            tags: Vec::new(),
            unique_tag: String::new(),
        };
        let bootstrap = Bootstrap::open(node, identity.name.clone(), Arc::clone(&storage)).unwrap();
        let nodes = Nodes::new(
            identity,
            testing::peers(node, "", Vec::new()),
            Meta::load(&storage).unwrap(),
            bootstrap,
        );
        Server::new(
            nodes,
            Clock::system(),
            storage,
            Router::new(),
            Accounts::of(&config),
            Limits::of(&config),
        )
    }

    #[tokio::test]
    async fn an_audit_truncates_a_long_response() {
        let server = server();
        let account = AccountName::global();
        let mut audits =
            LocalClient::subscribe(server.router(), &account, b"$JS.EVENT.ADVISORY.API", 8 << 20);
        let mut shown = |answer: &[u8]| {
            api_audit(&server, &account, &ClientInfo::default(), b"call", b"{}", answer);
            let audit: Value = serde_json::from_slice(&audits.next().unwrap().payload).unwrap();
            audit["response"].as_str().map_or(0, str::len)
        };

        assert_eq!(shown(&[b'x'; 1000]), 1000);
        // Each takes six bytes in JSON.
        let long = shown(&[1; REPORT_BYTES_MAX]);
        assert!((REPORT_BYTES_MAX / 7..=REPORT_BYTES_MAX / 6).contains(&long), "{long}");
    }
}
