use levee_config::tls::{Pair, Tls};
use levee_runtime::net::certificate::server_uri;
use rcgen::{CertificateParams, KeyPair, SanType};
use tonic::Code;

use super::*;
use crate::Peers;
use crate::proto::Identity;
use crate::testing;

fn certificate_of(server: &str) -> PeerCertificate {
    let mut params = CertificateParams::default();
    params.subject_alt_names.push(SanType::URI(server_uri("east", server).try_into().unwrap()));
    let signed = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    PeerCertificate::unrestricted_by_site(&Certificate::read(signed.der()).unwrap())
}

/// Node 1, with TLS, whose meta state has `n2` and `n3` as nodes 2 and 3.
fn peers() -> Arc<Peers> {
    let dir = tempfile::tempdir().unwrap();
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let [cert_file, key_file] =
        ["own.pem", "own.key"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&cert_file, own.cert.pem()).unwrap();
    std::fs::write(&key_file, own.signing_key.serialize_pem()).unwrap();
    let ca_file = Some(cert_file.clone());
    let common = Tls { pairs: vec![Pair { cert_file, key_file }], ca_file, verify: true, ..Tls::default() };
    let settings = ClusterTls { common, insecure: false, checks_known_urls: false };
    let peers = testing::peers(NodeId(1), "", Vec::new());
    peers.require_tls(RouteTls::open(&settings, Arc::default()).unwrap());
    peers.set_member_names(vec![(NodeId(2), "n2".to_owned()), (NodeId(3), "n3".to_owned())]);
    peers
}

#[tokio::test]
async fn a_raft_connection_acts_only_as_the_node_of_its_certificate() {
    let (peers, certificate) = (peers(), certificate_of("n2"));
    let refusal =
        |node| peers.authorize_node(Some(&certificate), NodeId(node)).err().map(|status| status.code());

    assert_eq!(refusal(2), None);
    assert_eq!(refusal(3), Some(Code::PermissionDenied));
    assert_eq!(refusal(4), Some(Code::Unavailable));
}

#[tokio::test]
async fn a_link_can_not_take_the_id_of_a_member_that_was_never_connected() {
    let (peers, certificate) = (peers(), certificate_of("n2"));
    let own = peers.identity();
    let vet = |node| {
        let hello = Identity { node, instance: !own.instance, server_name: "n2".to_owned(), ..own.clone() };
        peers.validate_certified_peer(&hello, Some(&certificate))
    };

    assert_eq!(vet(2), Ok(Some(NodeId(2))));
    assert!(vet(3).unwrap_err().to_string().contains(r#"has the id of server "n3""#));
}

#[tokio::test]
async fn a_request_without_a_certificate_is_refused() {
    assert_eq!(peers().authorize_request(None, None).unwrap_err().code(), Code::PermissionDenied);
}
