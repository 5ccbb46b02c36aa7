//! Forwarding of an API request to the server that handles it.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_protocol::api::Endpoint;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::ids::{AccountName, NodeId};

use crate::cluster::CallError;
use crate::cluster::kinds::Call;
use crate::jetstream::JetStream;
use crate::jetstream::api::{Caller, HOPS_MAX, parse, try_once, waiting_get};

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends an API request to a peer: `hops u8 | account_len u8 | account | client_len u16 | client (JSON) |
/// subject_len u16 | subject | body`.
pub(super) async fn call(
    jetstream: &JetStream,
    node: NodeId,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
) -> Result<Bytes, CallError> {
    let account = caller.account.as_str().as_bytes();
    let client = serde_json::to_vec(caller.client).expect("plain data encodes");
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
    jetstream.peers().call(node, Call::Api, frame.freeze(), CALL_TIMEOUT).await
}

/// Handles a peer's API request. The response is empty if the request is malformed or can't be handled now,
/// and the peer then retries.
pub async fn answer_peer(jetstream: Arc<JetStream>, frame: Bytes) -> Bytes {
    let Some((hops, account, client, subject, body)) = decode_call(frame) else { return Bytes::new() };
    if parse(&jetstream, &subject).is_some_and(|request| request.endpoint == Endpoint::DirectGet) {
        return waiting_get::take_from_peer(&jetstream, body).await;
    }
    let caller = Caller { account: &account, client: &client };
    match try_once(&jetstream, caller, &subject, &body, hops, None).await {
        Some(Ok(answer)) => answer.into(),
        Some(Err(_)) | None => Bytes::new(),
    }
}

fn decode_call(mut frame: Bytes) -> Option<(u8, AccountName, ClientInfo, Bytes, Bytes)> {
    let take = |frame: &mut Bytes, len: usize| (frame.len() >= len).then(|| frame.split_to(len));
    let mut head = take(&mut frame, 2)?;
    let (hops, account_len) = (head.get_u8().min(HOPS_MAX - 1), head.get_u8() as usize);
    let account = take(&mut frame, account_len)?;
    let account = AccountName::parse(std::str::from_utf8(&account).ok()?).ok()?;
    let client_len = take(&mut frame, 2)?.get_u16_le() as usize;
    let client = serde_json::from_slice(&take(&mut frame, client_len)?).unwrap_or_default();
    let subject_len = take(&mut frame, 2)?.get_u16_le() as usize;
    let subject = take(&mut frame, subject_len)?;
    Some((hops, account, client, subject, frame))
}
