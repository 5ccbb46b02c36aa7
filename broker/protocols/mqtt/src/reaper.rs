//! Does for sessions what no connection is left to do: publishes delayed wills, deletes expired sessions, and disconnects
//! the sessions of servers that are gone. Every server with clients of an account reaps them; conditional writes let one
//! of them act.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use levee_protocol::ids::Seq;
use levee_runtime::{clock, tasks};

use crate::account::Account;
use crate::session::{Owner, Session};
use crate::site;
use crate::store::{SESSIONS, StoreError};

const INTERVAL: Duration = Duration::from_secs(5);
/// With many sessions, the pause after a pass is this many times as long as its reads.
const IDLE_FACTOR: u32 = 50;
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// What is due sooner than this gets a timer of its own, which is more punctual.
const TIMER_MAX: Duration = Duration::from_secs(60);
/// A timer keeps its session, with the will and the filters, in memory. An account's further sessions are left to the reaper.
pub(crate) const TIMERS_MAX: usize = 256;
const CONCURRENCY: usize = 64;

/// Advances a session that was just disconnected, if something is due soon.
pub(crate) fn schedule(account: &Arc<Account>, mut session: Session) {
    let account = Arc::clone(account);
    let wait = |account: &Account, session: &Session| {
        Some(session.record.next_due()?.since(account.store.now()).to_std()).filter(|wait| *wait < TIMER_MAX)
    };
    if wait(&account, &session).is_none() {
        return;
    }
    let Ok(permit) = Arc::clone(&account.timers).try_acquire_owned() else { return };
    tasks::spawn("MQTT session timer", async move {
        let _permit = permit;
        while let Some(wait) = wait(&account, &session) {
            tokio::time::sleep(wait).await;
            // The client has returned, or else the reaper retries.
            if session.advance(&account.store).await.is_err() {
                return;
            }
        }
    });
}

pub(crate) async fn run(account: Arc<Account>) {
    let mut reaper =
        Reaper { account, unreachable: HashSet::new(), unconfirmed: HashSet::new(), reading: Duration::ZERO };
    loop {
        if let Err(error) = reaper.once().await {
            tracing::debug!("failed to sweep the MQTT sessions of {}: {error}", reaper.account.store.account);
        }
        tokio::time::sleep((IDLE_FACTOR * reaper.reading).clamp(INTERVAL, INTERVAL_MAX)).await;
    }
}

struct Reaper {
    account: Arc<Account>,
    /// The servers that the previous pass could not reach. One is lost if the next can not either.
    unreachable: HashSet<String>,
    /// The local connections that no record of the previous pass named. A pass can miss a record that is being replaced.
    unconfirmed: HashSet<u64>,
    /// The cost of the previous pass, estimated from its fastest read so that a failover does not count.
    reading: Duration,
}

impl Reaper {
    async fn once(&mut self) -> Result<(), StoreError> {
        let account = &*self.account;
        let unreachable_before = std::mem::take(&mut self.unreachable);
        // The sessions of a standby are connected to servers of the other site, which are not lost.
        site::check(&account.store).await?;
        let displaced = account.displaced.lock().clone();
        let mut unconfirmed: HashSet<u64> = account.owners();
        let (filter, mut next) = (Session::filter(), Some(Seq(1)));
        let (mut pages, mut fastest) = (0, Duration::MAX);
        while let Some(from) = next {
            let started = clock::monotonic();
            let page = account.store.page(&SESSIONS, &filter, from).await?;
            (next, pages, fastest) = (page.next, pages + 1, fastest.min(clock::monotonic() - started));
            let (now, mut due) = (account.store.now(), Vec::new());
            for mut session in page.records.into_iter().filter_map(|stored| Session::decode(stored).ok()) {
                let record = &session.record;
                if !record.is_connected() {
                    if record.next_due().is_none_or(|due| due > now) {
                        continue;
                    }
                } else if record.server == account.server {
                    unconfirmed.remove(&record.connection);
                    if account.has_connection(record.connection) {
                        continue;
                    }
                    let has_will = account.displaced.lock().contains(&record.connection);
                    session.abandon(now, if has_will { Owner::Lost } else { Owner::Ended });
                } else if account.is_reachable(&record.server) {
                    continue;
                } else {
                    self.unreachable.insert(record.server.clone());
                    if !unreachable_before.contains(&record.server) {
                        continue;
                    }
                    session.abandon(now, Owner::Lost);
                }
                due.push(session);
            }
            let advance = |mut session: Session| async move {
                // The next pass retries.
                let _ = session.advance(&account.store).await;
            };
            futures::stream::iter(due).for_each_concurrent(CONCURRENCY, advance).await;
        }
        // Another server took these sessions while it could not reach this one.
        for connection in unconfirmed.intersection(&self.unconfirmed) {
            drop(account.evict_local(*connection));
        }
        self.unconfirmed = unconfirmed;
        account.displaced.lock().retain(|connection| !displaced.contains(connection));
        self.reading = fastest * (pages - 1);
        Ok(())
    }
}
