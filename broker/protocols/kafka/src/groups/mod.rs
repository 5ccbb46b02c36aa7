//! Consumer groups and transactions. An account's coordinator runs on the leader of its stream of groups.
//!
//! | file | contents |
//! |---|---|
//! | `driver` | the task around the coordinator's state machine |
//! | `store` | the stream of groups |
//! | `catalog` | the account's topics, as the coordinator sees them |
//! | `transactions` | what passes between the coordinator and the partitions of a transaction |
//! | `awaited_offsets` | producers that hang before they send a transaction's offsets |
//! | `forward` | the requests of admin clients that reach another server |
//! | `lag` | how far each group is behind |
//! | `losses` | what retention has removed ahead of each group |
//! | `audit` | what the audit log records of groups |
//! | `console` | the requests of the web console |

mod audit;
mod awaited_offsets;
mod catalog;
mod console;
mod driver;
mod forward;
mod lag;
mod losses;
mod store;
pub(crate) mod transactions;

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{
    BrokerId, FindCoordinatorRequest, FindCoordinatorResponse, ListGroupsResponse, ListTransactionsResponse,
};
use kafka_protocol::protocol::StrBytes;
use levee_kafka_groups::{Access as _, Request, Response};
use levee_kafka_wire::report;
use levee_kafka_wire::request::Header;
use levee_protocol::api::site::Role;
use levee_protocol::ids::AccountName;
use levee_protocol::topic::GROUPS_STREAM;
use levee_reports::problemz::Problem;
use levee_router::closing::CloseReason;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::audit::Intent;
pub(crate) use self::audit::LastCommit;
use self::awaited_offsets::AwaitedOffsets;
pub(crate) use self::console::serve_console;
use self::driver::Call;
pub(crate) use self::forward::serve_forwarded;
pub use self::store::groups_stream;
use crate::brokers::Broker;
use crate::connection::{Closed, Reply};
use crate::error::{Code, Refusal};
use crate::server::{Account, Server};
use crate::user::User;

const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);
/// A consumer's heartbeats wait as long, if its server is cut off.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
const ELECTION_POLL: Duration = Duration::from_millis(100);
/// Further connections wait. Each has one request at a time.
const WAITING_MAX: usize = 1024;
/// The kinds of keys in FindCoordinator.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;

/// An account's coordinator on this server.
#[derive(Default)]
pub(crate) struct Groups {
    /// Closed when the coordinator has ended.
    queue: Mutex<Option<mpsc::Sender<Call>>>,
    report: Mutex<Vec<report::Group>>,
    problems: Mutex<Vec<Problem>>,
    awaited_offsets: AwaitedOffsets,
    forwards: forward::Permits,
}

impl Groups {
    /// The groups as of a few seconds ago. None unless the coordinator runs here.
    pub(crate) fn report(&self) -> Vec<report::Group> {
        self.report.lock().clone()
    }

    /// Their problems at that time.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }
}

/// The account's coordinator, which is started if need be. `None` if it belongs on another server.
fn coordinator(server: &Arc<Server>, account: &Arc<Account>) -> Option<mpsc::Sender<Call>> {
    let mut running = account.groups.queue.lock();
    if running.as_ref().is_none_or(mpsc::Sender::is_closed) {
        *running = store::open(server, &account.name).map(|log| {
            let (queue, calls) = mpsc::channel(WAITING_MAX);
            let driver = driver::run(Arc::clone(server), Arc::clone(account), log, calls, queue.downgrade());
            tasks::spawn("Kafka coordinator", driver);
            queue
        });
    }
    running.clone()
}

/// `None` if the coordinator ends first.
async fn ask<T>(queue: &mpsc::Sender<Call>, call: impl FnOnce(oneshot::Sender<T>) -> Call) -> Option<T> {
    let (respond, response) = oneshot::channel();
    // A coordinator that has ended drops the call.
    let _ = queue.send(call(respond)).await;
    response.await.ok()
}

/// Starts the coordinators that no client asks for, because timeouts pass and lag grows meanwhile. Runs until dropped.
pub(crate) async fn supervise(server: Arc<Server>) {
    let (mut generation, mut accounts) = (0, Vec::<AccountName>::new());
    loop {
        tokio::time::sleep(SUPERVISION_INTERVAL).await;
        let jetstream = &server.jetstream;
        // This finds servers without a Kafka port, for the list of problems.
        server.brokers.live(jetstream, "").await;
        if std::mem::replace(&mut generation, jetstream.server.directory().generation()) != generation {
            server.evict_deleted_positions();
            accounts = jetstream.nodes.meta().read(|meta| {
                meta.all_streams()
                    .filter(|stream| stream.config.name == GROUPS_STREAM)
                    .map(|stream| stream.account.clone())
                    .collect()
            });
        }
        for account in &accounts {
            coordinator(&server, &server.account(account));
        }
    }
}

pub(crate) async fn respond(user: Arc<User>, header: Header, request: Request) -> Result<Reply, Closed> {
    let account = Arc::clone(&user.account);
    let mut announcer = None;
    match &request {
        Request::OffsetFetch(_) => return Box::pin(fetch_offsets(&user, &header, &request)).await,
        Request::AddOffsetsToTxn(request) => announcer = Some(request.transactional_id.to_string()),
        Request::TxnOffsetCommit(request) => {
            account.groups.awaited_offsets.end_wait(&request.transactional_id)
        }
        Request::EndTxn(request) => account.groups.awaited_offsets.end_wait(&request.transactional_id),
        _ => {}
    }
    let intent = Intent::of(&user, &request);
    let Some(queue) = coordinator(&user.server, &account) else {
        return Box::pin(respond_without_coordinator(&user, &header, &request, intent)).await;
    };
    let refusal = refusal(&header, &request);
    let response = audit::ask(&queue, &user, &header, request, intent).await.unwrap_or(refusal);
    let mut reply = encode(&header, &response)?;
    if matches!(response, Response::AddOffsetsToTxn(added) if added.error_code == 0) {
        reply.offsets_overdue = announcer.map(|id| awaited_offsets::begin_wait(account, id));
    }
    Ok(reply)
}

/// librdkafka's admin client crashes if OffsetFetch fails with a code that makes consumers look for the coordinator. So the request
/// waits for an election, and then ends its connection, which has the same effect on consumers.
async fn fetch_offsets(user: &Arc<User>, header: &Header, request: &Request) -> Result<Reply, Closed> {
    let deadline = clock::monotonic() + ELECTION_WAIT;
    while clock::monotonic() < deadline {
        if let Some(queue) = coordinator(&user.server, &user.account) {
            let (user, request) = (Arc::clone(user), request.clone());
            let call = |respond| Call::Client { user, header: header.clone(), request, respond };
            if let Some(response) = ask(&queue, call).await {
                return encode(header, &response);
            }
        } else if let Some(reply) = forward::to_coordinator(user, header, request, None).await {
            return Ok(reply);
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    Err(Closed::because(CloseReason::StaleConnection, "no coordinator has answered its request for offsets"))
}

async fn respond_without_coordinator(
    user: &User,
    header: &Header,
    request: &Request,
    intent: Option<Intent>,
) -> Result<Reply, Closed> {
    if let Some(reply) = forward::to_coordinator(user, header, request, intent).await {
        return Ok(reply);
    }
    user.last_commit.forget();
    let is_elsewhere = !store::is_leaderless(&user.server, &user.account.name);
    match request {
        Request::ListGroups(_) if is_elsewhere => Reply::new(header, &ListGroupsResponse::default()),
        Request::ListTransactions(_) if is_elsewhere => {
            Reply::new(header, &ListTransactionsResponse::default())
        }
        _ => encode(header, &refusal(header, request)),
    }
}

/// What a request gets if no coordinator answers it.
fn refusal(header: &Header, request: &Request) -> Response {
    let code = match request {
        // A client asks every broker for its groups, and would take a list without the coordinator's for complete.
        Request::ListGroups(_) | Request::ListTransactions(_) => Code::CoordinatorLoadInProgress,
        _ => Code::NotCoordinator,
    };
    request.refusal(header.version, code)
}

fn encode(header: &Header, response: &Response) -> Result<Reply, Closed> {
    match response {
        Response::JoinGroup(response) => Reply::new(header, response),
        Response::SyncGroup(response) => Reply::new(header, response),
        Response::Heartbeat(response) => Reply::new(header, response),
        Response::LeaveGroup(response) => Reply::new(header, response),
        Response::ConsumerGroupHeartbeat(response) => Reply::new(header, response),
        Response::ConsumerGroupDescribe(response) => Reply::new(header, response),
        Response::OffsetCommit(response) => Reply::new(header, response),
        Response::OffsetFetch(response) => Reply::new(header, response),
        Response::OffsetDelete(response) => Reply::new(header, response),
        Response::DescribeGroups(response) => Reply::new(header, response),
        Response::ListGroups(response) => Reply::new(header, response),
        Response::DeleteGroups(response) => Reply::new(header, response),
        Response::InitProducerId(response) => Reply::new(header, response),
        Response::AddPartitionsToTxn(response) => Reply::new(header, response),
        Response::AddOffsetsToTxn(response) => Reply::new(header, response),
        Response::TxnOffsetCommit(response) => Reply::new(header, response),
        Response::EndTxn(response) => Reply::new(header, response),
        Response::ListTransactions(response) => Reply::new(header, response),
        Response::DescribeTransactions(response) => Reply::new(header, response),
        Response::Enlist(_) | Response::Resolve(_) => unreachable!("no client sends these requests"),
    }
}

pub(crate) async fn find_coordinator(
    user: &User,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let keys = if version < 4 { vec![request.key] } else { request.coordinator_keys };
    let check = |key: &str| match request.key_type {
        GROUP if user.may_use_group(key) => Ok(()),
        GROUP => Err(Code::GroupAuthorizationFailed.into()),
        TRANSACTION => user.require_transaction(key),
        _ => Err(Code::InvalidRequest.into()),
    };
    let found = if keys.iter().any(|key| check(key).is_ok()) {
        locate(user).await.map_err(|why| Refusal::new(Code::CoordinatorNotAvailable, why))
    } else {
        Err(Code::CoordinatorNotAvailable.into())
    };
    let mut coordinators = keys.into_iter().map(|key| {
        let found = check(&key).and_then(|()| found.clone());
        let (code, message) = Refusal::fields(&found);
        let Broker { id, host, port } =
            found.unwrap_or_else(|_| Broker { id: BrokerId(-1), host: StrBytes::default(), port: -1 });
        Coordinator::default()
            .with_key(key)
            .with_error_code(code)
            .with_error_message(message)
            .with_node_id(id)
            .with_host(host)
            .with_port(port)
    });
    let response = FindCoordinatorResponse::default();
    if version >= 4 {
        return response.with_coordinators(coordinators.collect());
    }
    let Coordinator { error_code, error_message, node_id, host, port, .. } =
        coordinators.next().unwrap_or_default();
    response
        .with_error_code(error_code)
        .with_error_message(error_message)
        .with_node_id(node_id)
        .with_host(host)
        .with_port(port)
}

async fn locate(user: &User) -> Result<Broker, String> {
    let (server, jetstream) = (&user.server, &user.server.jetstream);
    let group = store::find_or_create(user).await?;
    match server.positions(vec![group]).await.get(&group).map(|position| position.role) {
        Some(Role::Origin) => {}
        Some(_) => return Err(format!("{GROUPS_STREAM} is a standby or fenced in this site")),
        // A new stream has a leader before it has its configuration. Clients repeat this request, but not all that follow it.
        None => return Err(format!("{GROUPS_STREAM} is not ready")),
    }
    let mut live = user.brokers().await;
    jetstream
        .server
        .directory()
        .ready_leader(group)
        .and_then(|leader| live.remove(&leader))
        .ok_or_else(|| format!("{GROUPS_STREAM} has no leader"))
}
