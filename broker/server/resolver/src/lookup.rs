//! Asks for an account's JWT in the system account. Servers behind leaf links respond, and so may a service of the user.

use std::sync::Arc;
use std::time::Duration;

use levee_config::jwt::TOKEN_BYTES_MAX;
use levee_config::operator::AccountToken;
use levee_protocol::ids::AccountName;
use levee_router::{MessageRef, Router};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::error::Error;
use super::fetcher::FETCHES_MAX;
use super::inbox::{Inbox, InterestSignal};
use super::replication::Replication;

/// Unread responses of one lookup.
const PENDING_BYTES_MAX: usize = 4 * TOKEN_BYTES_MAX;

/// The subscribers to lookups. The resolvers of this cluster do not, because they all have the same accounts.
pub(super) struct LookupSource {
    router: Arc<Router>,
    system: AccountName,
    /// It includes the wait for a permit.
    timeout: Duration,
    permits: Semaphore,
    idle: Mutex<Vec<Inbox>>,
}

impl LookupSource {
    pub(super) fn new(router: &Arc<Router>, system: AccountName, timeout: Duration) -> Self {
        let permits = Semaphore::new(FETCHES_MAX);
        Self { router: Arc::clone(router), system, timeout, permits, idle: Mutex::default() }
    }

    /// Whether any subscriber would receive a lookup of this account.
    pub(super) fn can_ask_for(&self, key: &AccountName) -> bool {
        self.router.has_interest(&self.system, subject(key).as_bytes())
    }

    /// Signals when responders come and go.
    pub(super) fn watch_responders(&self) -> Arc<InterestSignal> {
        InterestSignal::watch(&self.router, &self.system, &[&subject(&self.system)])
    }

    /// The first valid response that is not older than the stored JWT. An empty response does not end the wait, because a
    /// link does not tell how many responders are behind it.
    pub(super) async fn get(&self, key: &AccountName, own: &Replication) -> Result<AccountToken, Error> {
        if !self.can_ask_for(key) {
            return Err(Error::NoResponders);
        }
        let mut failure = Error::LookupTimeout;
        let (mut permit, mut inbox) = (None, None);
        let ask = async {
            permit = Some(self.permits.acquire().await);
            let (inbox, subject) = (inbox.insert(self.idle_inbox()), subject(key));
            let request =
                MessageRef { subject: subject.as_bytes(), reply: inbox.begin(), ..MessageRef::default() };
            self.router.send_one(&self.system, request.subject, request);
            loop {
                match check(own, key, &inbox.response().await?) {
                    Ok(token) => return Ok::<_, Error>(token),
                    Err(error) => failure = error,
                }
            }
        };
        let outcome = tokio::time::timeout(self.timeout, ask).await;
        self.idle.lock().extend(inbox);
        drop(permit);
        outcome.unwrap_or(Err(failure))
    }

    fn idle_inbox(&self) -> Inbox {
        let idle = self.idle.lock().pop();
        idle.filter(|inbox| !inbox.has_failed())
            .unwrap_or_else(|| Inbox::new(&self.router, &self.system, PENDING_BYTES_MAX))
    }
}

fn subject(key: &AccountName) -> String {
    format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP")
}

fn check(own: &Replication, key: &AccountName, response: &[u8]) -> Result<AccountToken, Error> {
    if response.is_empty() {
        return Err(Error::LookupEmpty);
    }
    let token = own.store.verify_for(key, response)?;
    super::store::check_issue_time(&token, own.now())?;
    if own.store.get(key).is_some_and(|known| known.version().issued_at > token.token.issued_at) {
        return Err(Error::LookupOutdated);
    }
    Ok(token)
}
