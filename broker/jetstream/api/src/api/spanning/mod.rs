//! Consumers that span the partitions of a stream (broker/design/partitions.md).
//!
//! Each partition has an ordinary consumer, its *part*, and the first partition's part is the definition. A request changes only
//! the definition. The leaders then make the other parts match it, so a crash at any point leaves work that the next leader
//! finds in the logs.
//!
//! | file | contents |
//! |---|---|
//! | this one | routes requests, and handles those that change a consumer |
//! | `info` | info, list and names, with the sums of the parts |
//! | `parts` | the RPC to a partition's leader, and its handler |
//! | `duty` | the task of each partition's leader, and the hold on the publishes of a new partition |
//! | `coordinator` | the first partition's side: completes creations and deletions, and expires consumers |
//! | `copying` | the other partitions' side: copies the definitions |

mod coordinator;
mod copying;
mod duty;
mod info;
mod parts;

use std::sync::Arc;

use futures::StreamExt as _;
use levee_broker_core::stream::Reply;
use levee_copies::backup::restore::Spanning;
use levee_protocol::api::endpoints::{Endpoint, Request, codec};
use levee_protocol::api::envelope;
use levee_protocol::api::response::{ConsumerReset, Done};
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::api::{
    ApiError, ConsumerCreateAction, ConsumerCreateRequest, ConsumerPauseRequest, ResetPosition,
    RetentionPolicy, SpanState, StreamConfig, kept_options,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId, Seq};
use levee_protocol::topic::KeyRule;
use levee_replica::stream::{LeaderHandle, members};
use levee_router::MessageRef;

pub(crate) use self::duty::register_duty;
pub(super) use self::info::count_once;
pub(crate) use self::parts::register_rpcs;
use self::parts::{CALLS_MAX, Operation, Partitioned, Verdict};
use crate::JetStream;
use crate::api::context::{ApiResult, Context, non_retryable, removal_failed};
use crate::api::{consumer_create, consumer_pause, consumer_reset};

/// The stream, if a request is about the consumers of a partitioned one.
pub(super) fn addressed(
    jetstream: &JetStream,
    account: &AccountName,
    request: &Request<'_>,
) -> Option<Partitioned> {
    let is_served = changes_definition(request.endpoint)
        || matches!(
            request.endpoint,
            Endpoint::ConsumerInfo
                | Endpoint::ConsumerLanes
                | Endpoint::ConsumerNames
                | Endpoint::ConsumerList
                | Endpoint::ConsumerReset
        );
    if !is_served || jetstream.server.directory().group(account, request.stream).is_some() {
        return None;
    }
    Partitioned::find(jetstream, account, request.stream)
}

fn changes_definition(endpoint: Endpoint) -> bool {
    matches!(
        endpoint,
        Endpoint::ConsumerCreate
            | Endpoint::ConsumerDurableCreate
            | Endpoint::ConsumerDelete
            | Endpoint::ConsumerPause
    )
}

/// The node for such a request. Any node can read the parts, and so answer a create that changes nothing.
pub(super) fn handler_node(
    jetstream: &JetStream,
    account: &AccountName,
    request: &Request<'_>,
) -> Option<NodeId> {
    let first =
        addressed(jetstream, account, request)?.first().filter(|_| changes_definition(request.endpoint));
    Some(
        first
            .and_then(|first| jetstream.server.directory().leader(first))
            .unwrap_or_else(|| jetstream.nodes.node()),
    )
}

/// Adds the partitions without a quorum to the final error of a change, which needs all of them.
pub(super) fn name_offline(
    jetstream: &JetStream,
    account: &AccountName,
    request: &Request<'_>,
    mut error: ApiError,
) -> ApiError {
    if changes_definition(request.endpoint) {
        let nodes = &jetstream.nodes;
        let partitions: Vec<StreamAssignment> =
            nodes.meta().read(|meta| meta.partitions(account, request.stream).cloned().collect());
        let offline = partitions.iter().filter(|one| !members::has_quorum(nodes, one));
        let names: Vec<&str> = offline.map(|one| one.config.name.as_str()).collect();
        if !names.is_empty() {
            error.description = format!("{}; offline partitions: {}", error.description, names.join(", "));
        }
    }
    error
}

pub(super) async fn handle(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    match cx.request.endpoint {
        Endpoint::ConsumerInfo => info::one(cx, stream).await,
        Endpoint::ConsumerLanes => info::lanes(cx, stream).await,
        Endpoint::ConsumerNames => info::names(cx, stream).await,
        Endpoint::ConsumerList => info::list(cx, stream).await,
        Endpoint::ConsumerDelete => delete(cx, stream).await,
        Endpoint::ConsumerPause => pause(cx, stream).await,
        Endpoint::ConsumerReset => reset(cx, stream).await,
        _ => create(cx, stream).await,
    }
}

/// Every partition checks the request first, because it may have consumers of its own that conflict with it.
async fn create(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    let mut request: ConsumerCreateRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let given = request.bind(&cx.request)?;
    // Whether an empty value removes an option is for the parts to say.
    let mut named = request.config.clone();
    kept_options::remove_empty(&mut named.metadata);
    named.check_spanning(&stream.config)?;
    request.config = request.config.for_part(SpanState::Creating, None);
    let name = given.clone().unwrap_or_else(consumer_create::generate_name);
    let check = Operation::Check(name.clone(), Box::new(request.clone()));
    let (mut first, mut others) = (None, Vec::new());
    for (index, verdict) in stream.call_all::<Verdict>(cx.jetstream, &check).await {
        let verdict = match verdict {
            Err(error) if error == ApiError::not_available() => None,
            verdict => Some(verdict?),
        };
        if index == 0 { first = verdict } else { others.push(verdict) }
    }
    let is_same = |verdict: &Option<Verdict>| matches!(verdict, Some(Verdict::Same(_)));
    // Workers repeat their create when they start, and a partition without a leader must not keep them from the others.
    let is_done = match first {
        Some(Verdict::Same(SpanState::Active)) => {
            others.iter().all(|other| other.is_none() || is_same(other))
        }
        Some(_) => false,
        None => !others.is_empty() && others.iter().all(is_same),
    };
    if is_done {
        return Ok(cx.request.endpoint.success(&info::of(cx, stream, &name).await?));
    }
    if first.is_none_or(|first| first == Verdict::Deleting) || others.contains(&None) {
        return Err(ApiError::not_available());
    }
    if first == Some(Verdict::Local) {
        request.action = ConsumerCreateAction::CreateOrUpdate;
    }
    let led = definitions(cx, stream)?;
    let created = consumer_create::create(cx, &led, request, &name, given.as_ref()).await;
    let copied = duty::propagate(&led, &name).await;
    created?;
    let info = match copied {
        Ok(()) => info::of(cx, stream, &name).await,
        Err(error) => Err(error),
    };
    let info = info.map_err(|error| match given {
        Some(_) => error,
        None => {
            non_retryable(&format!("consumer '{name}' was created, but not every partition has confirmed it"))
        }
    })?;
    let is_new = first == Some(Verdict::Absent) && others.iter().all(|other| *other == Some(Verdict::Absent));
    Ok(cx.request.endpoint.success(&if is_new { consumer_create::before_deliveries(info) } else { info }))
}

/// The consumer is gone once its definition says so. A partition without a leader deletes its part later.
async fn delete(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    if !envelope::is_empty_request(cx.body) {
        return Err(ApiError::not_empty_request());
    }
    let (led, name) = (definitions(cx, stream)?, cx.consumer()?);
    let (now, incarnation) = (cx.jetstream.server.clock().now(), incarnation(&led, &name)?);
    let command =
        StreamCommand::AdvanceConsumer { now, name: name.clone(), incarnation, state: SpanState::Deleting };
    let decided = led.replica.commit(&command).await;
    let _ = duty::propagate(&led, &name).await;
    match decided {
        Ok(Reply::Rejected(error)) => Err(error),
        Ok(_) => Ok(cx.request.endpoint.success(&Done::OK)),
        Err(error) => Err(removal_failed(&error)),
    }
}

async fn pause(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    let request: ConsumerPauseRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let (led, name) = (definitions(cx, stream)?, cx.consumer()?);
    incarnation(&led, &name)?;
    let response = consumer_pause::pause(cx, &led, &name, &request).await;
    let copied = duty::propagate(&led, &name).await;
    response.and_then(|response| copied.map(|()| response))
}

/// Each part goes back to its own ack floor, or to a time.
async fn reset(cx: &Context<'_>, stream: &Partitioned) -> ApiResult {
    let time = match codec::decode_reset_position(cx.body)? {
        Some(ResetPosition::Time(time)) => Some(time),
        None if codec::decode_reset(cx.body)?.0.seq == 0 => None,
        _ => return Err(ApiError::needs_one_sequence("a reset to a sequence", cx.request.stream)),
    };
    let name = cx.consumer()?;
    let config = info::of(cx, stream, &name).await?.config.unwrap_or_default();
    let operation = match time {
        Some(time) => {
            consumer_reset::check(&config, ResetPosition::Time(time), cx.jetstream.server.clock().now())?;
            Operation::ResetToTime(name.clone(), time)
        }
        None => Operation::Reset(name.clone()),
    };
    // Not retried: a second reset would redeliver what was delivered since.
    let calls: Vec<_> =
        stream.groups().map(|group| parts::call_once::<()>(cx.jetstream, group, &operation)).collect();
    let resets: Vec<_> = futures::stream::iter(calls).buffered(CALLS_MAX).collect().await;
    let failed = stream.partitions.iter().zip(resets).filter(|(_, reset)| reset.is_err());
    let unreached: Vec<String> = failed.map(|(one, _)| one.index.to_string()).collect();
    if !unreached.is_empty() {
        return Err(non_retryable(&format!(
            "the consumer was reset in all partitions, except perhaps {}",
            unreached.join(", ")
        )));
    }
    let info = info::of(cx, stream, &name)
        .await
        .map_err(|_| non_retryable("the consumer was reset, but its info is unavailable"))?;
    let reset_seq: Seq = info.ack_floor.stream_seq.next();
    Ok(cx.request.endpoint.success(&ConsumerReset { info, reset_seq }))
}

/// The first partition, if this node leads it.
fn definitions(cx: &Context<'_>, stream: &Partitioned) -> Result<LeaderHandle, ApiError> {
    let missing = || non_retryable("the stream's first partition, which defines its consumers, is missing");
    cx.jetstream.host.local_leader(stream.first().ok_or_else(missing)?).ok_or_else(ApiError::not_available)
}

/// The incarnation of a definition that is not being deleted.
fn incarnation(led: &LeaderHandle, name: &ConsumerName) -> Result<u64, ApiError> {
    led.replica.read(|machine, _| {
        let exists = machine.span(name).is_some_and(|state| state != SpanState::Deleting);
        let ledger = machine.consumer(name).filter(|_| exists);
        ledger.map(|ledger| ledger.incarnation()).ok_or_else(ApiError::consumer_not_found)
    })
}

/// Refuses a request that names one partition, and would make a part differ from the others.
pub(super) fn refuse_part(led: &LeaderHandle, name: &ConsumerName) -> Result<(), ApiError> {
    let is_part = led.replica.read(|machine, _| machine.span(name).is_some());
    let assignment = led.replica.assignment();
    match assignment.partition().filter(|_| is_part) {
        Some(partition) => Err(ApiError::consumer_spans_partitions(name, partition.stream)),
        None => Ok(()),
    }
}

/// Answers a direct get with the reason, if it names a partitioned stream.
pub(super) fn refuse_direct_get(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    stream: &str,
    to: &[u8],
) -> bool {
    let is_partitioned = jetstream.server.directory().partitions(account, stream).is_some();
    if is_partitioned && !to.is_empty() {
        let header =
            format!("NATS/1.0 408 {}\r\n\r\n", ApiError::needs_one_sequence("a get", stream).description);
        let status = MessageRef { subject: to, header: header.as_bytes(), ..MessageRef::default() };
        jetstream.server.router().send_one(account, to, status);
    }
    is_partitioned
}

/// Refuses to add partitions that would drop the messages of a consumer that was created on single partitions.
pub(super) async fn check_growth(cx: &Context<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    let grows = |stream: &Partitioned| config.partition_count() > stream.config.partition_count();
    let whole = config.whole_name();
    let stream = Partitioned::find(cx.jetstream, cx.account, whole);
    let Some(stream) = stream.filter(|stream| config.retention == RetentionPolicy::Interest && grows(stream))
    else {
        return Ok(());
    };
    for (index, names) in stream.call_all::<parts::Names>(cx.jetstream, &Operation::Names).await {
        if let Some(name) = names?.local.first() {
            return Err(ApiError::stream_invalid_config(format_args!(
                "new partitions would drop the messages for consumer {name} of {whole}~{index}; create it on {whole} first, which keeps its positions"
            )));
        }
    }
    Ok(())
}

/// Refuses another key for a stream that has a consumer which orders by the present one. A work queue is often empty, so the
/// check of its messages does not cover this.
pub(super) async fn check_key(cx: &Context<'_>, whole: &StreamConfig) -> Result<(), ApiError> {
    let stream = Partitioned::find(cx.jetstream, cx.account, &whole.name);
    let changed = stream.filter(|stream| KeyRule::of(&stream.config) != KeyRule::of(whole));
    let Some(lowest) = changed.and_then(|stream| stream.partitions.first().copied()) else { return Ok(()) };
    let names: parts::Names = parts::call(cx.jetstream, lowest.group, &Operation::Names).await?;
    let configs = configs_of(cx, lowest.group, names).await?;
    match configs.iter().find(|(_, config)| config.check_spanning(whole).is_err()) {
        Some((name, _)) => Err(ApiError::stream_invalid_config(format_args!(
            "levee.key can not change while consumer {name} orders by it, because one of its keys would be in several partitions"
        ))),
        None => Ok(()),
    }
}

/// The consumers of the stream that a restored partition joins, from the lowest partition that has any. Fails if other partitions
/// exist and none responds.
pub(super) async fn consumers_joined_by(
    cx: &Context<'_>,
    restored: &StreamConfig,
) -> Result<Spanning, ApiError> {
    let stream = restored.partition().and_then(|own| Partitioned::find(cx.jetstream, cx.account, own.stream));
    let Some(mut stream) = stream else { return Ok(Spanning::new()) };
    let is_in_use = |one: &StreamAssignment| !one.restoring && one.config.standby_of() != Some(IMPORT_SITE);
    cx.jetstream.nodes.meta().read(|meta| {
        stream.partitions.retain(|one| meta.stream_of_group(one.group).is_some_and(is_in_use));
    });
    let responses = stream.call_all::<parts::Names>(cx.jetstream, &Operation::Names).await;
    if !responses.is_empty() && responses.iter().all(|(_, names)| names.is_err()) {
        return Err(ApiError::not_available());
    }
    let found = stream.partitions.iter().zip(responses).find_map(|(one, (_, names))| {
        names.ok().filter(|names| !names.parts.is_empty()).map(|names| (one.group, names))
    });
    match found {
        Some((group, names)) => configs_of(cx, group, names).await,
        None => Ok(Spanning::new()),
    }
}

/// The configurations of a partition's parts, apart from those that are being deleted.
async fn configs_of(cx: &Context<'_>, group: GroupId, names: parts::Names) -> Result<Spanning, ApiError> {
    let remaining = names.parts.into_iter().filter(|(_, state)| *state != SpanState::Deleting);
    let names: Vec<ConsumerName> = remaining.map(|(name, _)| name).collect();
    let mut configs = Spanning::new();
    for names in names.chunks(parts::NAMES_MAX) {
        let chunk: Spanning =
            parts::call(cx.jetstream, group, &Operation::Definitions(names.to_vec())).await?;
        configs.extend(chunk);
    }
    Ok(configs)
}
