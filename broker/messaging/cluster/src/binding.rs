//! Binds a TLS connection to one node: the certificate has to cover both the server name and the node id that a hello claims
//! (broker/design/security.md). Without TLS every check passes.

use levee_protocol::ids::NodeId;
use levee_raft::RaftService;
use levee_runtime::names;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::Peers;
use crate::gate::ClusterConnection;
use crate::proto::Identity;
use crate::refusal::PeerRefusal;
use crate::tls::PeerCertificate;

/// Worded for the logs of both sides.
const TLS_REQUIRED: &str = "the cluster port requires TLS and was dialed without it; either all servers have `cluster { tls }` or none";

impl Peers {
    /// The server names that the meta group has registered. They protect the id and the name of a member that is down.
    pub fn set_member_names(&self, members: Vec<(NodeId, String)>) {
        members.iter().for_each(|(node, name)| names::set_server(*node, name));
        self.state.lock().member_names = members.into_iter().collect();
    }

    /// Checks a request to the cluster port before any service sees it. A link is bound later, by its hello.
    pub(super) fn authorize_request(
        &self,
        connection: Option<&ClusterConnection>,
        raft_hello: Option<&MetadataMap>,
    ) -> Result<(), Status> {
        if self.tls.get().is_none() {
            return Ok(());
        }
        let Some(connection) = connection.filter(|connection| connection.certificate.is_some()) else {
            return Err(Status::permission_denied(TLS_REQUIRED));
        };
        let Some(metadata) = raft_hello else { return Ok(()) };
        let node = RaftService::sender(metadata).map_err(Status::permission_denied)?;
        self.authorize_node(connection.certificate.as_deref(), node)?;
        connection.bind(node).map_err(|refusal| Status::permission_denied(refusal.to_string()))
    }

    /// [`Self::validate_peer`], for a node whose connection may have a certificate.
    pub(super) fn validate_certified_peer(
        &self,
        other: &Identity,
        certificate: Option<&PeerCertificate>,
    ) -> Result<Option<NodeId>, PeerRefusal> {
        let Some((tls, certificate)) = self.tls.get().zip(certificate) else {
            return self.validate_peer(other);
        };
        let Some(node) = self.validate_peer(other)? else { return Ok(None) };
        certificate.check_name(&other.server_name)?;
        if let Some(known) = self.known_name(node) {
            certificate.check_name(&known).map_err(|cause| PeerRefusal::IdOfAnotherServer {
                server: other.server_name.clone(),
                known,
                cause,
            })?;
        }
        tls.record_key(node, certificate);
        Ok(Some(node))
    }

    /// Checks that the holder of `certificate` may act as `node` in Raft, whose hello has no server name.
    pub(super) fn authorize_node(
        &self,
        certificate: Option<&PeerCertificate>,
        node: NodeId,
    ) -> Result<(), Status> {
        let Some(certificate) = certificate.filter(|certificate| certificate.names_servers()) else {
            return Ok(());
        };
        match self.known_name(node) {
            Some(name) => certificate
                .check_name(&name)
                .map_err(|refusal| Status::permission_denied(refusal.to_string())),
            // Its link is still in the handshake, and Raft retries at once.
            None => Err(Status::unavailable(format!("server {node} has not introduced itself yet"))),
        }
    }

    /// The name of a member, or else the name with which a node opened its last link.
    fn known_name(&self, node: NodeId) -> Option<String> {
        let state = self.state.lock();
        let introduced = || state.peers.get(&node).map(|peer| &peer.identity.server_name);
        state.member_names.get(&node).or_else(introduced).cloned()
    }
}
