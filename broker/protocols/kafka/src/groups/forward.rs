//! Requests of admin clients that reach another server than the coordinator's.
//!
//! librdkafka's admin client keeps using the first coordinator that it has found, and crashes if OffsetFetch fails with
//! NOT_COORDINATOR. Levee moves coordinators to balance its servers, so every server passes these requests on.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::messages::RequestHeader;
use kafka_protocol::protocol::{Encodable, HeaderVersion};
use levee_cluster::calls;
use levee_cluster::rpc::{Json, Rpc};
use levee_kafka_groups::Request;
use levee_kafka_wire::request::{self, Body, Header};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::{Grant, Permissions, PublishGrant, Responses};
use levee_protocol::subject::Filter;
use levee_protocol::topic::GROUPS_STREAM;
use levee_replica::log;
use levee_router::ClientInfo;
use levee_router::outbound::TrafficCount;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::audit::{Intent, LastCommit, ask};
use super::{coordinator, encode};
use crate::connection::Reply;
use crate::server::Server;
use crate::user::User;

/// Including the wait for a permit.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Of one account on this server. All calls to a peer share one limit, and a response can have megabytes.
const IN_FLIGHT_MAX: usize = 16;

/// Limits an account's forwarded requests.
pub(super) struct Permits(Semaphore);

impl Default for Permits {
    fn default() -> Self {
        Self(Semaphore::new(IN_FLIGHT_MAX))
    }
}

struct ForwardRpc;

impl Rpc for ForwardRpc {
    const CALL: calls::Call = calls::Call::GroupRequest;
    type Request = Json<Forwarded>;
    /// The response frame, unless the coordinator is elsewhere.
    type Response = Option<Bytes>;
}

/// The field names of these two travel between servers.
#[derive(Deserialize, Serialize)]
struct Forwarded {
    account: String,
    /// `None` for a user without restrictions.
    rights: Option<Rights>,
    /// The request frame, in Base64.
    frame: String,
    /// Set if the coordinator's server is to record the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    audit: Option<Intent>,
}

/// The parts of a user's permissions that decide about publishes. Only the coordinator knows which topics a response names.
#[derive(Deserialize, Serialize)]
struct Rights {
    allow: Vec<Filter>,
    deny: Vec<Filter>,
    has_responses: bool,
}

impl Rights {
    fn of(permissions: &Permissions) -> Self {
        let Grant { publish: PublishGrant { allow, deny }, responses, .. } = permissions.grant();
        Self { allow: allow.clone(), deny: deny.clone(), has_responses: responses.is_some() }
    }

    fn compile(self) -> Permissions {
        Permissions::new(Grant {
            publish: PublishGrant { allow: self.allow, deny: self.deny },
            responses: self.has_responses.then(Responses::default),
            ..Grant::default()
        })
    }
}

/// The coordinator's reply. `None` if it cannot be reached, and for the requests of members and producers, which follow
/// the coordinator themselves.
pub(super) async fn to_coordinator(
    user: &User,
    header: &Header,
    request: &Request,
    audit: Option<Intent>,
) -> Option<Reply> {
    let frame = match request {
        Request::OffsetFetch(body) => frame(header, body),
        Request::OffsetCommit(body) if body.generation_id_or_member_epoch < 0 => frame(header, body),
        Request::OffsetDelete(body) => frame(header, body),
        Request::DescribeGroups(body) => frame(header, body),
        Request::ConsumerGroupDescribe(body) => frame(header, body),
        Request::DeleteGroups(body) => frame(header, body),
        _ => None,
    }?;
    let (jetstream, account) = (&user.server.jetstream, &user.account);
    let (directory, peers) = (jetstream.server.directory(), jetstream.nodes.peers());
    let group = directory.group(&account.name, GROUPS_STREAM)?;
    let leader = directory.ready_leader(group).filter(|node| peers.levels(*node).is_some())?;
    let call = async {
        let _permit = account.groups.forwards.0.acquire().await.ok()?;
        let forwarded = Forwarded {
            account: account.name.as_str().to_owned(),
            rights: user.client.permissions.as_deref().map(Rights::of),
            frame: STANDARD.encode(frame),
            audit,
        };
        peers.call(leader, ForwardRpc, Json(forwarded), TIMEOUT).await.ok()?
    };
    let call = tokio::time::timeout(TIMEOUT, log::unless_replaced(directory, group, leader, call));
    let response: Bytes = call.await.ok().flatten().flatten()?;
    Some(Reply::of_parts(vec![response.into()], TrafficCount::default()))
}

/// A request as its client has sent it, without the length prefix.
fn frame<R: Encodable + HeaderVersion>(header: &Header, body: &R) -> Option<Vec<u8>> {
    let mut frame = Vec::new();
    RequestHeader::default()
        .with_request_api_key(header.api_key as i16)
        .with_request_api_version(header.version)
        .with_correlation_id(header.correlation_id)
        .encode(&mut frame, R::header_version(header.version))
        .ok()?;
    body.encode(&mut frame, header.version).ok()?;
    Some(frame)
}

pub(crate) fn serve_forwarded(server: &Arc<Server>) {
    server
        .jetstream
        .nodes
        .peers()
        .serve(ForwardRpc, server, |server, Json(forwarded)| respond(server, forwarded));
}

/// Never forwards again, so a request cannot circle between servers that disagree about the leader.
async fn respond(
    server: Arc<Server>,
    Forwarded { account, rights, frame, audit }: Forwarded,
) -> Option<Bytes> {
    let account = server.account(&AccountName::parse(&account).ok()?);
    let queue = coordinator(&server, &account)?;
    let request::Request { header, body } = request::decode(STANDARD.decode(frame).ok()?.into()).ok()?;
    let request = match body {
        Body::OffsetFetch(body) => Request::OffsetFetch(body),
        Body::OffsetCommit(body) => Request::OffsetCommit(body),
        Body::OffsetDelete(body) => Request::OffsetDelete(body),
        Body::DescribeGroups(body) => Request::DescribeGroups(body),
        Body::ConsumerGroupDescribe(body) => Request::ConsumerGroupDescribe(body),
        Body::DeleteGroups(body) => Request::DeleteGroups(body),
        _ => return None,
    };
    let permissions = rights.map(|rights| Arc::new(rights.compile()));
    let client = ClientInfo { permissions, ..ClientInfo::internal(account.name.clone()) };
    let user = Arc::new(User {
        server,
        account,
        client,
        max_payload: 0,
        listener: String::new(),
        last_commit: LastCommit::default(),
    });
    let response = ask(&queue, &user, &header, request, audit).await?;
    Some(encode(&header, &response).ok()?.into_bytes())
}
