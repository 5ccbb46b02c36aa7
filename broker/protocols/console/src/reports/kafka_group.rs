//! `/kafka/group`: one consumer group as its coordinator sees it now, and the reset of its offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use http::StatusCode;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Rpc};
use levee_events::resource::Start;
use levee_gateway::{Problem, Source};
use levee_kafka_wire::names::stream_of_topic;
use levee_kafka_wire::permission;
use levee_kafka_wire::report::{GroupDetail, GroupPosition, GroupRequest, GroupResponse, group_reset};
use levee_meta::audit;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::AccountName;
use levee_protocol::topic::{GROUPS_STREAM, partition_name};
use serde::Deserialize;

use super::Scope;
use crate::access::Actor;
use crate::console::{Console, no_jetstream};
use crate::input::{self, Params};

const TIMEOUT: Duration = Duration::from_secs(10);
const BODY_BYTES_MAX: usize = 4 << 10;

struct GroupRpc;

impl Rpc for GroupRpc {
    const CALL: Call = Call::ConsumerGroup;
    type Request = rpc::Json<GroupRequest>;
    type Response = rpc::Json<GroupResponse>;
}

#[derive(Deserialize)]
pub(crate) struct Name {
    name: String,
    #[serde(default)]
    account: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reset {
    group: String,
    topic: String,
    /// `all`, `new` or a time.
    to: String,
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(Name { name, account }): Params<Name>,
) -> Result<Json<GroupDetail>, Problem> {
    let (account, not_found) = (scope.account_or_own(account), || Problem::not_found("group", &name));
    if matches!(&scope, Scope::Account(client) if client.account().as_str() != account) {
        return Err(not_found());
    }
    let request = GroupRequest { account: account.clone(), name: name.clone(), reset: None };
    let mut detail = ask(&console, request, matches!(scope, Scope::Server)).await?;
    if let Scope::Account(client) = &scope {
        if !client.may_publish(&permission::of_group(&name)) {
            return Err(not_found());
        }
        let shows =
            |topic: &str| stream_of_topic(topic).is_some_and(|stream| scope.shows_stream(&account, &stream));
        detail.group.lag.retain(|topic, _| shows(topic));
        detail.positions.retain(|position| shows(&position.topic));
    }
    Ok(Json(detail))
}

pub(crate) async fn reset(
    State(console): State<Arc<Console>>,
    actor: Actor,
    body: Body,
) -> Result<StatusCode, Problem> {
    let Reset { group, topic, to } = input::json(body, BODY_BYTES_MAX).await?;
    let start =
        Start::parse(&to).ok().filter(|start| matches!(start, Start::All | Start::New | Start::Time(_)));
    let start = start.ok_or_else(|| Problem::bad_request("to: expected all, new or an RFC 3339 time"))?;
    let stream = stream_of_topic(&topic).ok_or_else(|| Problem::not_found("topic", &topic))?;
    actor.log(format_args!("reset group {group:?} in topic {topic:?} to {to:?}"));
    let client = actor.audited(&actor.client);
    // As for a commit of a Kafka client.
    client.require_api(Endpoint::ConsumerCreate, &[&stream, "kafka"])?;
    let request = GroupRequest { account: client.account().to_string(), name: group, reset: None };
    let detail = ask(&console, request.clone(), false).await?;
    client.require(&permission::of_group(&request.name))?;
    if !detail.members.is_empty() {
        return Err(Problem::new(StatusCode::CONFLICT, "the group has members; stop them first"));
    }

    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    let is_partitioned = jetstream.server.directory().partitions(client.account(), &stream).is_some();
    let mut offsets = BTreeMap::new();
    for position in detail.positions.iter().filter(|position| position.topic == topic) {
        let index = position.partition.cast_unsigned();
        let stream = if is_partitioned { partition_name(&stream, index) } else { stream.clone() };
        let source = Source { jetstream: Arc::clone(jetstream), account: client.account().clone(), stream };
        offsets.insert(position.partition, offset_at(start, position, &source).await?);
    }
    if offsets.is_empty() {
        return Err(Problem::bad_request("the group does not read this topic"));
    }
    let (server, change) = (&jetstream.server, group_reset(&request.name, &topic, &offsets));
    ask(&console, GroupRequest { reset: Some((topic, offsets)), ..request }, false).await?;
    audit::record(server, client.account(), audit::actor(server, client.streams.client()), change).await;
    Ok(StatusCode::NO_CONTENT)
}

async fn offset_at(start: Start, position: &GroupPosition, source: &Source) -> Result<i64, Problem> {
    let offline = || {
        Problem::unavailable(format_args!(
            "partition {} does not respond; nothing was reset",
            position.partition
        ))
    };
    let (first, end) = position.start_offset.zip(position.end_offset).ok_or_else(offline)?;
    // The partition is asked in any case, because the coordinator reports the last known offsets of one that is offline.
    let resolved = source.resolve(start).await.map_err(|_| offline())?.cast_signed() - 1;
    Ok(match start {
        Start::All => first,
        Start::Time(_) => resolved.max(first).min(end),
        _ => end.max(resolved),
    })
}

/// With `only_here`, the groups of other servers are not found.
async fn ask(console: &Console, request: GroupRequest, only_here: bool) -> Result<GroupDetail, Problem> {
    let name = request.name.clone();
    let not_found = || Problem::not_found("group", &name);
    let jetstream = console.monitor.jetstream.as_ref().ok_or_else(no_jetstream)?;
    let (directory, peers) = (jetstream.server.directory(), &console.monitor.peers);
    let account = AccountName::parse(&request.account).map_err(|_| not_found())?;
    let groups = directory.group(&account, GROUPS_STREAM).ok_or_else(not_found)?;
    let node = directory
        .ready_leader(groups)
        .ok_or_else(|| Problem::unavailable("the groups have no coordinator"))?;
    if only_here && jetstream.host.local_leader(groups).is_none() {
        return Err(not_found());
    }
    let response = peers.call(node, GroupRpc, rpc::Json(request), TIMEOUT).await;
    let rpc::Json(response) = response
        .map_err(|error| Problem::unavailable(format_args!("the coordinator does not respond: {error}")))?;
    response.map_err(Problem::unavailable)?.ok_or_else(not_found)
}
