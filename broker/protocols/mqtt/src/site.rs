//! MQTT in linked sites. An account's clients are served only where all three of its streams accept writes, and a site that
//! stands by for another does not create streams of its own, which would keep the other's from getting standbys.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use levee_protocol::api::call;
use levee_protocol::api::site::{InfoRequest, Replication, Role, STATUS_PAGE, StatusRequest};
use levee_protocol::feed::Lineage;
use levee_runtime::clock;
use tokio::time::{Instant, timeout};

use crate::account::Account;
use crate::history::Provenance;
use crate::store::{MESSAGES, RETAINED, SESSIONS, Store, StoreError, Stream};

/// A client that only listens is disconnected at most this long after a fence.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// What this server knows of the roles of an account's streams.
#[derive(Default)]
pub(crate) struct Roles {
    /// The last check, and when it began.
    checked: tokio::sync::Mutex<Option<(Instant, Result<(), StoreError>)>>,
    /// The lineage with which the stream of messages last accepted writes.
    lineage: ArcSwapOption<Lineage>,
}

impl Roles {
    /// Moves a connected session past the fences that were lifted since it last read the lineage.
    pub(crate) fn advance(&self, provenance: &mut Provenance) {
        if let Some(lineage) = self.lineage.load().as_deref()
            && provenance.last_fork.is_some_and(|own| own.epoch < lineage.epoch())
        {
            provenance.survive(lineage);
        }
    }
}

/// Fails with [`StoreError::Elsewhere`] if another site serves the account's clients. Concurrent calls share their requests.
pub(crate) async fn check(store: &Store) -> Result<(), StoreError> {
    if !(store.parts.may_be_linked)() {
        return Ok(());
    }
    if let Some(refusal) = store.router().homes().refusal(&store.account) {
        return Err(StoreError::Elsewhere(refusal));
    }
    let called = clock::monotonic();
    let checked = timeout(2 * store.timeout(), store.roles.checked.lock()).await;
    let mut checked = checked.map_err(|_| StoreError::timed_out())?;
    if let Some((_, outcome)) = checked.as_ref().filter(|(begun, _)| *begun > called) {
        return outcome.clone();
    }
    let begun = clock::monotonic();
    let outcome = check_streams(store).await;
    *checked = Some((begun, outcome.clone()));
    outcome
}

async fn check_streams(store: &Store) -> Result<(), StoreError> {
    let streams = [&MESSAGES, &RETAINED, &SESSIONS].map(|stream| replication(store, stream));
    let streams = futures::future::try_join_all(streams).await?;
    for Replication { stream, role, site, lineage, .. } in streams.iter().flatten() {
        let state = match role {
            Role::Standby => "a standby",
            Role::Fenced => "fenced",
            Role::Origin | Role::Mirror if stream == MESSAGES.name => {
                store.roles.lineage.store(lineage.clone().map(Arc::new));
                continue;
            }
            Role::Origin | Role::Mirror => continue,
        };
        return Err(StoreError::Elsewhere(format!(
            "{stream} is {state} in this site; connect to site {site}"
        )));
    }
    if streams.iter().all(Option::is_some) {
        return Ok(());
    }
    store.distrust_streams();
    check_rules(store).await
}

/// A protect rule stays after a failover, and two sites may protect each other. So it marks a site as a standby only while
/// none of its streams has been promoted or has a standby.
async fn check_rules(store: &Store) -> Result<(), StoreError> {
    let is_active =
        |one: &Replication| one.role == Role::Origin && (one.epoch > 1 || !one.standbys.is_empty());
    let mut offset = 0;
    loop {
        let status =
            store.call(call::site_status(&StatusRequest { offset, ..StatusRequest::default() })).await?;
        let Some(rule) = status.protects.first().filter(|_| !status.streams.iter().any(is_active)) else {
            return Ok(());
        };
        offset += STATUS_PAGE;
        if offset >= status.total {
            return Err(StoreError::Elsewhere(format!(
                "this site is a standby for all streams of site {0}, and creates no MQTT streams of its own; connect to site {0}",
                rule.from
            )));
        }
    }
}

/// `None` if the stream does not exist.
async fn replication(store: &Store, stream: &Stream) -> Result<Option<Replication>, StoreError> {
    store.call_if_exists(call::site_info(stream.name, &InfoRequest::default())).await
}

/// The identity and the promotions of the stream of messages.
pub(crate) async fn lineage(store: &Store) -> Result<Lineage, StoreError> {
    let lineage = replication(store, &MESSAGES).await?.and_then(|stream| stream.lineage);
    lineage.ok_or_else(|| StoreError::unavailable(format_args!("{} does not exist", MESSAGES.name)))
}

/// Disconnects the account's clients when another site takes over. Runs until dropped.
pub(crate) async fn watch(account: Arc<Account>) {
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        if account.has_connections()
            && let Err(error @ StoreError::Elsewhere(_)) = check(&account.store).await
        {
            account.close_all(&error.into());
        }
    }
}
