//! The task of one coordinator. It handles all waiting requests, commits their writes together, and then responds. If it
//! ends, the requests that it has are refused, and the next one loads the groups again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::OffsetCommitRequest;
use kafka_protocol::protocol::Message as _;
use levee_kafka_groups::{Access, Caller, Coordinator, Decision, Effects, Request, Response};
use levee_kafka_wire::report::GroupDetail;
use levee_kafka_wire::request::Header;
use levee_protocol::api::{ApiError, code};
use levee_protocol::ids::{AccountName, Seq};
use levee_replica::log::Log;
use levee_runtime::{clock, tasks};
use tokio::sync::{mpsc, oneshot};

use super::audit::Offsets;
use super::catalog::Catalog;
use super::losses::Losses;
use super::{WAITING_MAX, lag, store, transactions};
use crate::server::{Account, Server};
use crate::user::User;

const TICK_INTERVAL: Duration = Duration::from_millis(100);
const LAG_INTERVAL: Duration = Duration::from_secs(5);

/// A request for the coordinator.
pub(super) enum Call {
    /// From a Kafka client.
    Client { user: Arc<User>, header: Header, request: Request, respond: oneshot::Sender<Response> },
    /// From the console or a partition's leader, which has checked its user's permissions.
    Checked(Request, oneshot::Sender<Response>),
    /// From the console, for the group with this id.
    Describe(String, oneshot::Sender<Option<GroupDetail>>),
    /// For the audit log: the stored offsets of these groups.
    Offsets(Vec<String>, oneshot::Sender<BTreeMap<String, Offsets>>),
    /// All partitions have applied this decision.
    Delivered(Decision),
}

impl Call {
    /// Whether it needs the present commits and ends of the partitions.
    fn reads_offsets(&self) -> bool {
        matches!(self, Self::Client { request: Request::OffsetFetch(_), .. } | Self::Describe(..))
    }

    fn is_transactional(&self) -> bool {
        matches!(self, Self::Client { request, .. } | Self::Checked(request, _) if request.is_transactional())
    }
}

struct Unrestricted;

impl Access for Unrestricted {
    fn may_use_group(&self, _: &str) -> bool {
        true
    }

    fn may_read_topic(&self, _: &str) -> bool {
        true
    }
}

pub(super) async fn run(
    server: Arc<Server>,
    account: Arc<Account>,
    log: Log,
    calls: mpsc::Receiver<Call>,
    own: mpsc::WeakSender<Call>,
) {
    if let Err(error) = coordinate(&server, &account, &log, calls, &own).await
        && !matches!(
            error.err_code,
            code::NOT_AVAILABLE | code::PUBLISH_OUTCOME_UNKNOWN | code::STREAM_FENCED
        )
    {
        account.failure.record(&account.name, error.description);
    }
    account.groups.report.lock().clear();
    account.groups.problems.lock().clear();
}

async fn coordinate(
    server: &Arc<Server>,
    account: &Account,
    log: &Log,
    mut queue: mpsc::Receiver<Call>,
    own: &mpsc::WeakSender<Call>,
) -> Result<(), ApiError> {
    let (mut catalog, mut calls) = (Catalog::default(), Vec::new());
    // A jump of the wall clock must not expire sessions.
    let (began, began_ms) = (clock::monotonic(), server.jetstream.server.clock().now().millis());
    let now_ms = || began_ms + began.elapsed().as_millis() as i64;
    let (mut coordinator, mut last) = load(log, now_ms).await?;
    let (mut lag_due, mut _metrics) = (began, Vec::new());
    let mut losses = Losses::default();
    let deliveries = tasks::Scope::default();
    while store::is_writable(log) {
        let reads_offsets = calls.iter().any(Call::reads_offsets);
        if reads_offsets && !log.confirm().await {
            break;
        }
        // Another writer, such as `levee migrate`, has stored what only a new load sees.
        if log.position().is_none_or(|position| position.last != last) {
            (coordinator, last) = load(log, now_ms).await?;
        }
        let is_lag_due = lag_due <= clock::monotonic();
        if is_lag_due || reads_offsets || (!calls.is_empty() && catalog.is_outdated(server)) {
            catalog.refresh(server, &account.name).await;
        }
        coordinator
            .set_transaction_timeout_max(server.settings.load().max_transaction_timeout.as_millis() as i32);
        let has_transactions = calls.iter().any(Call::is_transactional);
        calls.drain(..).for_each(|call| handle(&mut coordinator, account, &catalog, now_ms(), call));
        coordinator.tick(now_ms(), &catalog);
        // In a full account, stream or disk, an open transaction would otherwise hold back its readers forever, and keep its space.
        let is_free = coordinator.has_ended_transaction();
        let Effects { writes, responses } = coordinator.take_effects();
        if !writes.is_empty() {
            store::commit(log, &writes, is_free).await?;
            last.0 += writes.len() as u64;
            account.failure.clear();
        } else if has_transactions && !log.confirm().await {
            // From outdated state, it could fence a producer, or take a new transaction for one that is committed or lost.
            break;
        }
        if has_transactions {
            // A retry needs no write, but the zero-loss standby may never have confirmed that of the first attempt.
            log.until_safe(last).await?;
        }
        for decision in coordinator.take_decisions() {
            deliveries.spawn(
                "end of a Kafka transaction",
                deliver(Arc::clone(server), account.name.clone(), decision, own.clone()),
            );
        }
        // A client may have disconnected.
        responses.into_iter().for_each(|(respond, response)| drop(respond.send(response)));
        if is_lag_due {
            let (summaries, now) = (coordinator.summaries(), server.jetstream.server.clock().now());
            *account.groups.problems.lock() = losses.check(&account.name, &summaries, &catalog, now);
            let measure = |group| lag::measure(&account.name, &group, &catalog);
            let groups: Vec<_> = summaries.into_iter().map(measure).collect();
            (lag_due, _metrics) =
                (clock::monotonic() + LAG_INTERVAL, lag::export(&account.name, &groups, &catalog));
            *account.groups.report.lock() = groups;
        }
        let _ = tokio::time::timeout(TICK_INTERVAL, queue.recv_many(&mut calls, WAITING_MAX)).await;
    }
    Ok(())
}

async fn deliver(server: Arc<Server>, account: AccountName, decision: Decision, own: mpsc::WeakSender<Call>) {
    transactions::deliver(&server, &account, &decision).await;
    if let Some(queue) = own.upgrade() {
        // The next coordinator delivers it again.
        let _ = queue.send(Call::Delivered(decision)).await;
    }
}

/// A started coordinator, and the last sequence that it knows.
async fn load<T>(log: &Log, now_ms: impl Fn() -> i64) -> Result<(Coordinator<T>, Seq), ApiError> {
    let mut coordinator = Coordinator::new(rand::random());
    let last = store::load(log, &mut coordinator).await?;
    coordinator.set_last_loss(log.position().ok_or_else(ApiError::not_available)?.lineage.last_loss());
    coordinator.start(now_ms());
    Ok((coordinator, last))
}

fn handle(
    coordinator: &mut Coordinator<oneshot::Sender<Response>>,
    account: &Account,
    catalog: &Catalog,
    now_ms: i64,
    call: Call,
) {
    match call {
        Call::Client { user, header: Header { version, client_id, .. }, request, respond } => {
            let client_host = user
                .client
                .remote
                .map(|address| format!("/{}", address.ip().to_canonical()))
                .unwrap_or_default();
            let caller = Caller { version, client_id: &client_id, client_host: &client_host, access: &*user };
            coordinator.handle(now_ms, &caller, request, respond, catalog);
        }
        Call::Checked(request, respond) => {
            let version = OffsetCommitRequest::VERSIONS.max;
            let caller = Caller { version, client_id: "", client_host: "", access: &Unrestricted };
            coordinator.handle(now_ms, &caller, request, respond, catalog);
        }
        Call::Delivered(decision) => coordinator.complete(now_ms, &decision, catalog),
        Call::Offsets(ids, respond) => {
            let mut stored = BTreeMap::<String, Offsets>::new();
            for id in BTreeSet::from_iter(ids) {
                let Some((group, _)) = coordinator.describe(&id) else { continue };
                let offsets = stored.entry(id).or_default();
                for one in group.offsets {
                    offsets.entry(one.topic).or_default().insert(one.partition, one.offset);
                }
            }
            // The client may have disconnected.
            let _ = respond.send(stored);
        }
        Call::Describe(id, respond) => {
            let found = coordinator.describe(&id);
            // The console may have stopped waiting.
            let _ = respond
                .send(found.map(|(group, members)| lag::detail(&account.name, &group, &members, catalog)));
        }
    }
}
