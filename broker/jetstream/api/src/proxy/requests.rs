//! Requests of a proxy's clients, which a JetStream node handles as if the clients were its own. The proxy has checked
//! their permissions. Responses go to the reply subjects like any message.
//!
//! ```text
//! Proxied := client_len u32 | client (JSON) | forward
//! ```

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use levee_meta::server::Server;
use levee_protocol::ids::{AccountName, GroupId};
use levee_replica::stream::forward::{self, Malformed};
use levee_replica::stream::no_responders::reject_all;
use levee_router::{ClientInfo, ConnectionKind, Inbound};
use serde::{Deserialize, Serialize};

/// A client as audit advisories describe it. The field names are part of the protocol between nodes, and
/// between sites.
#[derive(Deserialize, Serialize)]
struct Client {
    cid: u64,
    remote: Option<SocketAddr>,
    is_websocket: bool,
    user: String,
    is_restricted: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_own_work: bool,
    name: String,
    lang: String,
    version: String,
}

/// Describes a client to the server that handles its requests.
pub(crate) fn encode_client(from: &ClientInfo) -> Vec<u8> {
    let ClientInfo { cid, remote, kind, user, is_unrestricted, is_own_work, name, lang, version, .. } =
        from.clone();
    let (is_websocket, is_restricted) = (kind == ConnectionKind::WebSocket, !is_unrestricted);
    serde_json::to_vec(&Client {
        cid,
        remote,
        is_websocket,
        user,
        is_restricted,
        is_own_work,
        name,
        lang,
        version,
    })
    .expect("plain data encodes")
}

/// Decodes the output of `encode_client`.
pub(crate) fn decode_client(json: &[u8], account: AccountName) -> Option<ClientInfo> {
    let Client { cid, remote, is_websocket, user, is_restricted, is_own_work, name, lang, version } =
        serde_json::from_slice(json).ok()?;
    let kind = if is_websocket { ConnectionKind::WebSocket } else { ConnectionKind::Nats };
    let is_unrestricted = !is_restricted;
    Some(ClientInfo {
        cid,
        remote,
        kind,
        user,
        is_unrestricted,
        is_own_work,
        name,
        lang,
        version,
        ..ClientInfo::node(account)
    })
}

/// Packs requests about one stream; [`GroupId::META`] stands for none.
pub(super) fn encode(from: &ClientInfo, group: GroupId, batch: &Inbound) -> Bytes {
    let client = encode_client(from);
    let length = u32::try_from(client.len()).expect("a client describes itself in one control line");
    forward::encode_after(&[&length.to_le_bytes()[..], &client].concat(), &from.account, group, batch)
}

/// Decodes the output of `encode`.
pub(crate) fn decode(mut frame: Bytes) -> Result<(ClientInfo, GroupId, Inbound), Malformed> {
    let length = frame.try_get_u32_le().map_err(|_| Malformed)? as usize;
    let client = frame.get(..length).ok_or(Malformed)?;
    let (account, group, batch) = forward::decode(frame.slice(length..))?;
    Ok((decode_client(client, account).ok_or(Malformed)?, group, batch))
}

/// Hands the requests to this node's services. The client's socket is on another node, so their backpressure is ignored,
/// and their own limits apply.
pub(crate) fn take(server: &Server, from: &Arc<ClientInfo>, batch: &Inbound) {
    for item in &batch.items {
        let resolved = server.router().services().resolve(&from.account, batch.subject(item));
        if !resolved.responders {
            reject_all(server, &from.account, batch, &[*item]);
            continue;
        }
        for sink in &resolved.sinks {
            drop(sink.accept(from, batch.only(item)));
        }
    }
}
