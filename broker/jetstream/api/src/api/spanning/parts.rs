//! The RPC to the leader of a partition, and its handler.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use levee_broker_core::consumer::CreateRequest;
use levee_broker_core::stream::Reply;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::unavailable;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::endpoints::{Endpoint, Request};
use levee_protocol::api::{
    ApiError, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, ConsumerInfo, ResetPosition,
    SpanState, StreamConfig,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, Seq};
use levee_protocol::time::Timestamp;
use levee_raft::ReadIndex;
use levee_replica::log::unless_replaced;
use levee_replica::stream::LeaderHandle;
use levee_replica::stream::members::cluster_info;
use levee_runtime::backoff::Backoff;
use levee_runtime::clock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{copying, duty};
use crate::JetStream;
use crate::api::context::Context;
use crate::api::option_change::OptionChange;
use crate::api::{catch_up, consumer_create, consumer_lanes, consumer_reset, read_queue};

/// The partitions that one request calls at a time.
pub(super) const CALLS_MAX: usize = 64;
/// The consumers in one call. Each may have 128 KiB of metadata.
pub(super) const NAMES_MAX: usize = 32;
/// How long a partition without a leader is waited for. That covers most elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));
const CALL_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a call may spend counting pending messages. The count continues for the next one.
const PENDING_SCAN_TIMEOUT: Duration = Duration::from_secs(2);

/// A partitioned stream, as this node's meta state has it.
pub(crate) struct Partitioned {
    pub(super) config: StreamConfig,
    /// The existing ones, by index.
    pub(super) partitions: Vec<Member>,
    pub(super) last_original: Option<GroupId>,
}

/// One partition.
#[derive(Clone, Copy)]
pub(super) struct Member {
    pub(super) index: u32,
    pub(super) group: GroupId,
}

impl Partitioned {
    /// `None` if there is no such stream.
    pub(super) fn find(jetstream: &JetStream, account: &AccountName, stream: &str) -> Option<Self> {
        jetstream.nodes.meta().read(|meta| {
            let stream = meta.partitioned(account, stream)?;
            let partitions = (0..)
                .zip(&stream.groups)
                .filter_map(|(index, group)| Some(Member { index, group: (*group)? }));
            Some(Self {
                config: stream.config.clone(),
                partitions: partitions.collect(),
                last_original: stream.last_original,
            })
        })
    }

    /// The stream of which this is a partition.
    pub(super) fn of(jetstream: &JetStream, partition: &StreamAssignment) -> Option<Self> {
        Self::find(jetstream, &partition.account, partition.partition()?.stream)
    }

    /// The partition that has the definitions.
    pub(super) fn first(&self) -> Option<GroupId> {
        self.partitions.first().filter(|one| one.index == 0).map(|one| one.group)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.partitions.iter().map(|one| one.group)
    }

    /// Without the first partition.
    pub(super) fn others(mut self) -> Self {
        self.partitions.retain(|one| one.index > 0);
        self
    }

    /// Calls every partition, and returns the responses by index.
    pub(super) async fn call_all<T: DeserializeOwned + Send>(
        &self,
        jetstream: &JetStream,
        operation: &Operation,
    ) -> Vec<(u32, Result<T, ApiError>)> {
        let deadline = clock::monotonic() + LEADER_TIMEOUT;
        let mut calls = Vec::new();
        for &Member { index, group } in &self.partitions {
            calls.push(async move { (index, call_until(jetstream, group, operation, deadline).await) });
        }
        futures::stream::iter(calls).buffered(CALLS_MAX).collect().await
    }
}

/// What a partition's leader is asked to do. The names are part of the protocol between servers.
#[derive(Clone, Deserialize, Serialize)]
pub(super) enum Operation {
    /// Responds with [`Names`].
    Names,
    /// Responds with the infos of those of these parts that exist.
    Infos(Vec<ConsumerName>),
    /// Responds with the [`Verdict`] on a create request, and changes nothing.
    Check(ConsumerName, Box<ConsumerCreateRequest>),
    /// Responds with those of these parts that are in use.
    InUse(Vec<ConsumerName>),
    /// Resets a part to its ack floor.
    Reset(ConsumerName),
    /// Resets a part to its first message from this time on.
    ResetToTime(ConsumerName, Timestamp),
    /// Makes these parts, or all, match their definitions. Responds with [`copying::Copied`].
    Copy(Option<Vec<ConsumerName>>),
    /// To the first partition: responds with the names and configurations of those of these definitions that exist.
    Definitions(Vec<ConsumerName>),
    /// To the first partition, from the one with this group: responds with the names of all definitions.
    Join(GroupId),
    /// To the first partition: another one has these parts without a definition.
    Adopt(Vec<ConsumerName>),
    /// Responds with the largest lanes of a part.
    Lanes(ConsumerName),
}

/// The consumers of a partition, apart from those of mirrors and sources.
#[derive(Deserialize, Serialize)]
pub(super) struct Names {
    pub(super) parts: Vec<(ConsumerName, SpanState)>,
    /// Those that were created on this partition alone.
    pub(super) local: Vec<ConsumerName>,
}

/// What a partition has of a consumer, compared with a valid create request.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Verdict {
    Absent,
    /// A consumer of this partition alone, with the same configuration.
    Local,
    Same(SpanState),
    Differs,
    Deleting,
}

/// Calls a partition's leader, and waits briefly if there is none.
pub(super) async fn call<T: DeserializeOwned>(
    jetstream: &JetStream,
    group: GroupId,
    operation: &Operation,
) -> Result<T, ApiError> {
    call_until(jetstream, group, operation, clock::monotonic() + LEADER_TIMEOUT).await
}

async fn call_until<T: DeserializeOwned>(
    jetstream: &JetStream,
    group: GroupId,
    operation: &Operation,
    deadline: tokio::time::Instant,
) -> Result<T, ApiError> {
    let mut backoff = BACKOFF;
    loop {
        let pause = backoff.next_delay();
        let (directory, is_in_time) = (jetstream.server.directory(), clock::monotonic() < deadline);
        let called = directory.leader(group);
        // A leader that hangs can use up the time, and its successor then gets one attempt.
        let may_retry =
            || clock::monotonic() + pause < deadline || (is_in_time && directory.leader(group) != called);
        match call_once(jetstream, group, operation).await {
            Err(error) if error == ApiError::not_available() && may_retry() => {}
            outcome => return outcome,
        }
        tokio::time::sleep(pause).await;
    }
}

pub(super) async fn call_once<T: DeserializeOwned>(
    jetstream: &JetStream,
    group: GroupId,
    operation: &Operation,
) -> Result<T, ApiError> {
    let leader = jetstream.server.directory().leader(group).ok_or_else(ApiError::not_available)?;
    let request = Json((group, operation.clone()));
    let call = jetstream.nodes.peers().call(leader, PartsRpc, request, CALL_TIMEOUT);
    let response = unless_replaced(jetstream.server.directory(), group, leader, call)
        .await
        .ok_or_else(ApiError::not_available)?;
    let Json(outcome) =
        response.map_err(|error| unavailable::failed("a request to the leader of a partition", &error))?;
    serde_json::from_value(outcome?).map_err(ApiError::stream_general)
}

struct PartsRpc;

impl Rpc for PartsRpc {
    const CALL: Call = Call::ConsumerParts;
    type Request = Json<(GroupId, Operation)>;
    type Response = Json<Result<Value, ApiError>>;
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(PartsRpc, jetstream, answer);
}

async fn answer(
    jetstream: Arc<JetStream>,
    Json((group, operation)): Json<(GroupId, Operation)>,
) -> Json<Result<Value, ApiError>> {
    Json(match jetstream.host.local_leader(group).filter(is_ready) {
        Some(led) => execute(&jetstream, &led, operation).await,
        None => Err(ApiError::not_available()),
    })
}

/// Whether a partition's log has the configuration that parts need.
pub(super) fn is_ready(led: &LeaderHandle) -> bool {
    let is_ready = led.replica.read(|machine, _| {
        let is_partition = machine.config().is_some_and(|config| config.partition().is_some());
        is_partition && !machine.is_restoring()
    });
    is_ready && !led.replica.assignment().restoring
}

async fn execute(
    jetstream: &Arc<JetStream>,
    led: &LeaderHandle,
    operation: Operation,
) -> Result<Value, ApiError> {
    let (assignment, client) = (led.replica.assignment(), ClientInfo::default());
    let (account, stream) = (&assignment.account, assignment.config.name.as_str());
    let context = |endpoint| {
        let request = Request { endpoint, stream, consumer: "", rest: "", account: "" };
        Context { jetstream, account, client: &client, request, body: &[] }
    };
    Ok(match operation {
        Operation::Names => json!(names(led)),
        Operation::Infos(names) => {
            catch_up::before(&context(Endpoint::ConsumerInfo)).await;
            json!(infos(jetstream, led, &names)?)
        }
        Operation::Lanes(name) => json!(consumer_lanes::of(led, &name).await?),
        Operation::Check(name, request) => {
            let cx = context(Endpoint::ConsumerCreate);
            catch_up::before(&cx).await;
            let mut verdict = check(&cx, led, &name, (*request).clone())?;
            // No entry follows such a verdict, so it must not come from a deposed leader.
            if matches!(verdict, Verdict::Same(_)) {
                if !read_queue::barrier_for_write(jetstream, led).await {
                    return Err(ApiError::not_available());
                }
                verdict = check(&cx, led, &name, *request)?;
            }
            json!(verdict)
        }
        Operation::InUse(mut names) => {
            names.retain(|name| is_in_use(led, name));
            json!(names)
        }
        Operation::Reset(name) => {
            catch_up::before(&context(Endpoint::ConsumerReset)).await;
            let now = jetstream.server.clock().now();
            propose(led, &StreamCommand::ResetConsumer { now, name, seq: Seq::NONE }).await?;
            Value::Null
        }
        Operation::ResetToTime(name, time) => {
            catch_up::before(&context(Endpoint::ConsumerReset)).await;
            let _alone = jetstream.return_locks.exclusive(consumer_reset::lock_key(led, &name)).await;
            let seq = consumer_reset::resolve(led, &name, ResetPosition::Time(time))?;
            let now = jetstream.server.clock().now();
            propose(led, &StreamCommand::ResetConsumer { now, name, seq }).await?;
            Value::Null
        }
        Operation::Copy(names) => json!(copying::copy(jetstream, led, names).await?),
        Operation::Definitions(names) => {
            confirm(led).await?;
            json!(configs(led, &names))
        }
        Operation::Join(group) => {
            // Changes go to the partitions that this node knows. Any other would miss those that follow this response.
            Partitioned::of(jetstream, &assignment)
                .filter(|stream| stream.groups().any(|known| known == group))
                .ok_or_else(ApiError::not_available)?;
            confirm(led).await?;
            json!(part_names(led))
        }
        Operation::Adopt(names) => {
            duty::propagate_later(led, names);
            Value::Null
        }
    })
}

pub(super) fn names(led: &LeaderHandle) -> Names {
    let mut names = Names { parts: Vec::new(), local: Vec::new() };
    led.replica.read(|machine, _| {
        for (name, ledger) in machine.consumers() {
            match machine.span(name) {
                Some(state) => names.parts.push((name.clone(), state)),
                None if ledger.config().direct || ledger.config().sourcing => {}
                None => names.local.push(name.clone()),
            }
        }
    });
    names
}

pub(super) fn part_names(led: &LeaderHandle) -> Vec<ConsumerName> {
    names(led).parts.into_iter().map(|(name, _)| name).collect()
}

/// The configurations of those of these parts that exist.
pub(super) fn configs(led: &LeaderHandle, names: &[ConsumerName]) -> Vec<(ConsumerName, ConsumerConfig)> {
    led.replica.read(|machine, _| {
        let parts = names.iter().filter(|name| machine.span(name).is_some());
        parts.filter_map(|name| Some((name.clone(), machine.consumer(name)?.config().clone()))).collect()
    })
}

fn infos(
    jetstream: &JetStream,
    led: &LeaderHandle,
    names: &[ConsumerName],
) -> Result<Vec<ConsumerInfo>, ApiError> {
    let deadline = clock::monotonic() + PENDING_SCAN_TIMEOUT;
    let cluster = cluster_info(&jetstream.server, &led.replica);
    let info = |name: &ConsumerName| {
        let info = led.leader.driver(name).and_then(|driver| driver.info_by(&led.replica, Some(deadline)));
        Ok(ConsumerInfo { cluster: cluster.clone(), ..info.ok_or_else(ApiError::not_available)? })
    };
    names
        .iter()
        .filter(|name| led.replica.read(|machine, _| machine.span(name).is_some()))
        .map(info)
        .collect()
}

/// A part whose driver has not started yet may be in use.
pub(super) fn is_in_use(led: &LeaderHandle, name: &ConsumerName) -> bool {
    led.replica.read(|machine, _| machine.span(name).is_some())
        && !led.leader.driver(name).is_some_and(|driver| driver.is_inactive())
}

fn check(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    mut request: ConsumerCreateRequest,
) -> Result<Verdict, ApiError> {
    check_writable(led)?;
    let (exists, state) =
        led.replica.read(|machine, _| (machine.consumer(name).is_some(), machine.span(name)));
    if state == Some(SpanState::Deleting) {
        return Ok(Verdict::Deleting);
    }
    let is_local = exists && state.is_none();
    if is_local {
        request.config.set_span(None);
    }
    // Whether the consumer exists is for its definition to say.
    let is_first = led.replica.assignment().partition().is_some_and(|partition| partition.index == 0);
    let action = if is_first && !is_local { request.action } else { ConsumerCreateAction::CreateOrUpdate };
    OptionChange::of_consumer(cx, led, name, &mut request.config);
    let (config, tier) = consumer_create::validated(cx, led, name, request)?;
    let default_max = consumer_create::admitted(cx, led, name, &config, tier)?;
    let request =
        CreateRequest { name, config: &config, action, default_max, log_index: 0, now: Timestamp::ZERO };
    match (led.replica.read(|machine, _| machine.would_change_consumer(request)), state) {
        (Ok(false), None) => Ok(Verdict::Local),
        _ if is_local => {
            let mut error = ApiError::consumer_already_exists();
            error.description =
                format!("{} on {}, with another configuration", error.description, cx.request.stream);
            Err(error)
        }
        (Err(error), _) => Err(error),
        (Ok(true), None) => Ok(Verdict::Absent),
        (Ok(true), Some(_)) => Ok(Verdict::Differs),
        (Ok(false), Some(state)) => Ok(Verdict::Same(state)),
    }
}

/// A standby or a fenced partition has its consumers from another site.
pub(super) fn check_writable(led: &LeaderHandle) -> Result<(), ApiError> {
    led.replica.read(|machine, _| machine.role_error()).map_or(Ok(()), Err)
}

/// Returns once a quorum has confirmed this leader, so that its state is the latest.
pub(super) async fn confirm(led: &LeaderHandle) -> Result<(), ApiError> {
    let confirmed = ReadIndex::default().confirm(led.replica.group()).await;
    confirmed.map_err(|error| unavailable::because("confirming the leader of a partition", error))?;
    let is_current = led.replica.leader().is_some_and(|leader| Arc::ptr_eq(&leader, &led.leader));
    if is_current { check_writable(led) } else { Err(ApiError::not_available()) }
}

pub(super) async fn propose(led: &LeaderHandle, command: &StreamCommand) -> Result<(), ApiError> {
    match led.replica.commit(command).await {
        Ok(Reply::Rejected(error)) => Err(error),
        Ok(_) => Ok(()),
        Err(error) => Err(led.replica.failed("changing a spanning consumer", &error)),
    }
}
