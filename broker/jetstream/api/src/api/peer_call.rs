//! Forwarding of an API request to the server that handles it.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use levee_cluster::CallError;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Body, Malformed, Rpc};
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::reader::ByteReader;
use levee_raft::Confirmation;
use serde::{Deserialize, Serialize};

use crate::JetStream;
use crate::api::{Caller, HOPS_MAX, forwarded_get, parse, try_once, waiting_get};

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// For a request whose response may follow a sweep. It is longer than an update waits for one.
const SWEEP_CALL_TIMEOUT: Duration = Duration::from_secs(330);

/// How long a peer that responds to heartbeats may take for a request.
pub(super) const fn timeout(endpoint: Endpoint) -> Duration {
    match endpoint {
        Endpoint::StreamPurge
        | Endpoint::StreamUpdate
        | Endpoint::StreamSnapshot
        | Endpoint::ConsumerCreate
        | Endpoint::ConsumerDurableCreate
        | Endpoint::ConsumerReset
        | Endpoint::ConsumerDelete => SWEEP_CALL_TIMEOUT,
        _ => CALL_TIMEOUT,
    }
}

/// An API request. The response is the one for the client, or empty if the peer can't handle the request now.
struct ApiRpc;

impl Rpc for ApiRpc {
    const CALL: Call = Call::Api;
    type Request = PackedRequest;
    type Response = Bytes;
}

/// `hops u8 | account_len u8 | account | client_len u16 | client (JSON) | subject_len u16 | subject | body`.
///
/// It stays packed, so that a caller copies its borrowed request only once.
struct PackedRequest(Bytes);

impl Body for PackedRequest {
    fn into_wire(self) -> Bytes {
        self.0
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(Self(bytes))
    }
}

/// The `client` of a request. It is a [`ClientInfo`] with one more field.
#[derive(Default, Deserialize, Serialize)]
struct Origin<C> {
    #[serde(flatten)]
    client: C,
    /// The encoded [`Confirmation`] of the node that relays a get.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    confirmation: Vec<u8>,
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(ApiRpc, jetstream, answer_peer);
}

/// Sends an API request to a peer.
pub(super) async fn call(
    jetstream: &JetStream,
    node: NodeId,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
    timeout: Duration,
) -> Result<Bytes, CallError> {
    let confirmation = forwarded_get::of_request(jetstream, caller.account, subject);
    jetstream.nodes.peers().call(node, ApiRpc, pack(caller, confirmation, subject, body, hops), timeout).await
}

fn pack(
    caller: Caller<'_>,
    confirmation: Option<Confirmation>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
) -> PackedRequest {
    let account = caller.account.as_str().as_bytes();
    let confirmation = confirmation.map(|confirmation| confirmation.encode()).unwrap_or_default();
    let client =
        serde_json::to_vec(&Origin { client: caller.client, confirmation }).expect("plain data encodes");
    let mut frame = BytesMut::with_capacity(6 + account.len() + client.len() + subject.len() + body.len());
    frame.put_u8(hops);
    frame.put_u8(u8::try_from(account.len()).expect("account names are at most 255 bytes"));
    frame.put_slice(account);
    // A client describes itself in one control line.
    let client_len = u16::try_from(client.len()).unwrap_or(0);
    frame.put_u16_le(client_len);
    frame.put_slice(&client[..client_len.into()]);
    frame.put_u16_le(u16::try_from(subject.len()).expect("bounded by max_control_line"));
    frame.put_slice(subject);
    frame.put_slice(body);
    PackedRequest(frame.freeze())
}

/// Handles a peer's API request. The response is empty if the request is malformed or can't be handled now,
/// and the peer then retries.
async fn answer_peer(jetstream: Arc<JetStream>, request: PackedRequest) -> Bytes {
    let Some((hops, account, origin, subject, body)) = unpack(request) else { return Bytes::new() };
    if parse(&jetstream, &subject).is_some_and(|request| request.endpoint == Endpoint::DirectGet) {
        return waiting_get::take_from_peer(&jetstream, body).await;
    }
    let caller = Caller { account: &account, client: &origin.client };
    if let Some(confirmation) = Confirmation::decode(&origin.confirmation)
        && let Some(answer) = forwarded_get::answer(&jetstream, caller, &subject, &body, confirmation).await
    {
        return answer.map(Bytes::from).unwrap_or_default();
    }
    match try_once(&jetstream, caller, &subject, &body, hops, None).await {
        Some(Ok(answer)) => answer.into(),
        Some(Err(_)) | None => Bytes::new(),
    }
}

fn unpack(
    PackedRequest(frame): PackedRequest,
) -> Option<(u8, AccountName, Origin<ClientInfo>, Bytes, Bytes)> {
    let mut reader = ByteReader::new(&frame);
    let (hops, account_len) = (reader.u8()?.min(HOPS_MAX - 1), reader.u8()?);
    let account = AccountName::parse(std::str::from_utf8(reader.take(account_len.into())?).ok()?).ok()?;
    let client_len = reader.u16_le()?;
    let client = serde_json::from_slice(reader.take(client_len.into())?).unwrap_or_default();
    let subject_len = reader.u16_le()?;
    let subject = frame.slice_ref(reader.take(subject_len.into())?);
    Some((hops, account, client, subject, frame.slice_ref(reader.rest())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_request_encoding_is_pinned() {
        let account = AccountName::parse("A").unwrap();
        let client: ClientInfo = serde_json::from_str(r#"{"acc":"A"}"#).unwrap();

        let wire = pack(Caller { account: &account, client: &client }, None, b"sub", b"body", 1).into_wire();

        assert_eq!(wire, &b"\x01\x01A\x0b\0{\"acc\":\"A\"}\x03\0subbody"[..]);
        let (hops, unpacked_account, _, subject, body) = unpack(PackedRequest(wire.clone())).unwrap();
        assert_eq!((hops, unpacked_account, subject, body), (1, account, "sub".into(), "body".into()));
        assert!(unpack(PackedRequest(wire.slice(..8))).is_none());
    }

    #[test]
    fn a_confirmation_leaves_the_client_readable_for_earlier_releases() {
        let account = AccountName::parse("A").unwrap();
        let described = r#"{"acc":"A","id":7,"user":"u","start":"2020-01-02T03:04:05Z"}"#;
        let client: ClientInfo = serde_json::from_str(described).unwrap();
        let confirmation = Confirmation::decode(b"\x14\0\0\0\0\0\0\0\x02\x07\0\0\0\0\0\0\0\x01\x01").unwrap();

        let packed = pack(Caller { account: &account, client: &client }, Some(confirmation), b"", b"", 1);

        let json = &packed.0[5..packed.0.len() - 2];
        assert_eq!(serde_json::from_slice::<ClientInfo>(json).unwrap(), client);
        let (_, _, origin, ..) = unpack(packed).unwrap();
        assert_eq!((origin.client, Confirmation::decode(&origin.confirmation)), (client, Some(confirmation)));
    }
}
