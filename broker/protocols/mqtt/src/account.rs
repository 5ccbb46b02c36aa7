//! This server's MQTT connections, by account, and their eviction when a client connects again.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_reports::problemz::Problem;
use levee_router::MessageRef;
use levee_router::local_client::{LocalClient, Request};
use levee_runtime::{nuid, tasks};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::ending::Ending;
use crate::frontend::MqttParts;
use crate::monitoring::{LastFailure, LastRefusal, Metrics};
use crate::store::{Store, StoreError};
use crate::{reaper, site};

/// How long a new connection waits for its predecessor to save the session, before it fences it.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The accounts that have had an MQTT client on this server.
pub(crate) struct Accounts {
    parts: Arc<MqttParts>,
    /// Unique to this process.
    server: String,
    accounts: Mutex<BTreeMap<AccountName, Arc<Account>>>,
    is_stopping: AtomicBool,
    tasks: tasks::Scope,
}

impl Accounts {
    pub(crate) fn new(parts: MqttParts) -> Self {
        Self {
            parts: Arc::new(parts),
            server: nuid::generate(22),
            accounts: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            tasks: tasks::Scope::default(),
        }
    }

    /// Registers a connection in an account, whose streams are created if they are missing.
    pub(crate) async fn join(&self, name: &AccountName, connection: u64) -> Result<Membership, Ending> {
        let account =
            Arc::clone(self.accounts.lock().entry(name.clone()).or_insert_with(|| self.start(name)));
        account.store.create_streams().await.inspect_err(|error| account.connect_failure.record(error))?;
        if !account.has_reaper.swap(true, Ordering::Relaxed) {
            self.tasks.spawn("MQTT session reaper", reaper::run(Arc::clone(&account)));
            self.tasks.spawn("MQTT site watch", site::watch(Arc::clone(&account)));
        }
        let (evict, evicted) = watch::channel(None);
        account.connections.lock().insert(connection, Member { evict, owns_session: false });
        account.metrics.connections.increment(1.0);
        let membership = Membership { account, connection, evicted };
        if self.is_stopping.load(Ordering::SeqCst) { Err(Ending::shutting_down()) } else { Ok(membership) }
    }

    fn start(&self, name: &AccountName) -> Arc<Account> {
        let account = Arc::new(Account {
            store: Store::new(Arc::clone(&self.parts), name.clone()),
            server: self.server.clone(),
            connections: Mutex::default(),
            displaced: Mutex::default(),
            has_reaper: AtomicBool::new(false),
            timers: Arc::new(Semaphore::new(reaper::TIMERS_MAX)),
            metrics: Metrics::new(name),
            connect_failure: LastFailure::default(),
            request_failure: LastFailure::default(),
            refusal: LastRefusal::default(),
        });
        let subject = eviction_subject(&self.server);
        // Its task only spawns others, so it keeps up.
        let requests = LocalClient::subscribe(account.store.router(), name, subject.as_bytes(), usize::MAX);
        self.tasks.spawn("MQTT evictions", Arc::clone(&account).serve_evictions(requests));
        account
    }

    /// The accounts whose streams fail their clients, or whose messages are dropped.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let accounts = self.accounts.lock();
        let problems = accounts.iter().filter_map(|(name, account)| {
            let refused = account.connect_failure.problem(name, "refused");
            refused.or_else(|| account.request_failure.problem(name, "disconnected"))
        });
        problems.chain(accounts.iter().filter_map(|(name, account)| account.refusal.problem(name))).collect()
    }

    /// Closes all connections, and waits until they have saved their sessions.
    pub(crate) async fn disconnect_all(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.tasks.stop();
        let accounts: Vec<_> = self.accounts.lock().values().cloned().collect();
        let mut ending = Vec::new();
        for account in accounts {
            ending.extend(
                account.connections.lock().values().map(|member| member.close(Ending::shutting_down())),
            );
        }
        futures::future::join_all(ending).await;
    }
}

/// The MQTT state of an account on this server.
pub(crate) struct Account {
    pub(crate) store: Store,
    /// This server, as session records name it.
    pub(crate) server: String,
    connections: Mutex<HashMap<u64, Member>>,
    /// Connections that a fence ended, and whose records still have their wills. They matter if the fence is lifted.
    pub(crate) displaced: Mutex<HashSet<u64>>,
    has_reaper: AtomicBool,
    /// One permit for each disconnected session that has a timer.
    pub(crate) timers: Arc<Semaphore>,
    pub(crate) metrics: Metrics,
    /// Cleared when a client has connected.
    pub(crate) connect_failure: LastFailure,
    /// Of a connected client. Cleared when a publish has been stored.
    pub(crate) request_failure: LastFailure,
    pub(crate) refusal: LastRefusal,
}

struct Member {
    /// Closed when the connection has saved its session.
    evict: watch::Sender<Option<Ending>>,
    owns_session: bool,
}

impl Member {
    /// Ends the connection at once. The future resolves when it has saved its session.
    fn close(&self, ending: Ending) -> impl Future<Output = ()> + use<> {
        let evict = self.evict.clone();
        evict.send_replace(Some(ending));
        async move { evict.closed().await }
    }
}

impl Account {
    /// Whether a server process is running and reachable from here.
    pub(crate) fn is_reachable(&self, server: &str) -> bool {
        self.store.router().has_literal_interest(&self.store.account, eviction_subject(server).as_bytes())
    }

    /// Closes a connection on any server. Returns whether that server has confirmed its end.
    pub(crate) async fn evict(&self, server: &str, connection: u64) -> bool {
        let (subject, payload) = (eviction_subject(server).into(), connection.to_string().into());
        let request =
            self.store.streams.requester().request(Request { subject, payload, ..Request::default() });
        self.is_reachable(server)
            && matches!(tokio::time::timeout(EVICTION_TIMEOUT, request).await, Ok(Ok(_)))
    }

    /// Closes a connection on this server, and waits until it has saved its session.
    pub(crate) fn evict_local(&self, connection: u64) -> impl Future<Output = Option<()>> + use<> {
        let closing =
            self.connections.lock().get(&connection).map(|member| member.close(Ending::taken_over()));
        futures::future::OptionFuture::from(closing)
    }

    async fn serve_evictions(self: Arc<Self>, mut requests: LocalClient) {
        loop {
            requests.arrival().await;
            for request in requests.by_ref() {
                let Ok(connection) = String::from_utf8_lossy(&request.payload).parse() else { continue };
                let (account, ended) = (Arc::clone(&self), self.evict_local(connection));
                tasks::spawn("MQTT eviction", async move {
                    ended.await;
                    let response = MessageRef { subject: &request.reply, ..MessageRef::default() };
                    account.store.router().send_one(&account.store.account, &request.reply, response);
                });
            }
        }
    }

    /// Closes all connections, without waiting for them.
    pub(crate) fn close_all(&self, ending: &Ending) {
        self.connections.lock().values().for_each(|member| drop(member.close(ending.clone())));
    }

    pub(crate) fn has_connections(&self) -> bool {
        !self.connections.lock().is_empty()
    }

    pub(crate) fn has_connection(&self, connection: u64) -> bool {
        self.connections.lock().contains_key(&connection)
    }

    /// The connections that have claimed their sessions.
    pub(crate) fn owners<C: FromIterator<u64>>(&self) -> C {
        let connections = self.connections.lock();
        connections
            .iter()
            .filter(|(_, member)| member.owns_session)
            .map(|(connection, _)| *connection)
            .collect()
    }

    /// Notes the failure of a connected client's request.
    pub(crate) fn failed(&self, error: StoreError) -> Ending {
        self.request_failure.record(&error);
        self.ending(error)
    }

    /// Notes why a client could not get its session.
    pub(crate) fn refused(&self, error: StoreError) -> Ending {
        self.connect_failure.record(&error);
        self.ending(error)
    }

    fn ending(&self, error: StoreError) -> Ending {
        if error != StoreError::Conflict {
            self.store.distrust_streams();
        }
        error.into()
    }
}

fn eviction_subject(server: &str) -> String {
    format!("$MQTT.evict.{server}")
}

/// A connection's registration, which ends when it is dropped.
pub(crate) struct Membership {
    pub(crate) account: Arc<Account>,
    connection: u64,
    evicted: watch::Receiver<Option<Ending>>,
}

impl Membership {
    /// From now on, the reaper closes the connection if no record names it.
    pub(crate) fn set_owner(&self) {
        if let Some(member) = self.account.connections.lock().get_mut(&self.connection) {
            member.owns_session = true;
        }
    }

    /// Resolves when the connection has to end. Cancel safe.
    pub(crate) async fn evicted(&mut self) -> Ending {
        let ending = self.evicted.wait_for(Option::is_some).await.ok().and_then(|ending| ending.clone());
        ending.unwrap_or_else(Ending::shutting_down)
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.account.connections.lock().remove(&self.connection);
        self.account.metrics.connections.decrement(1.0);
    }
}
