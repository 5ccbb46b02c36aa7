//! The node-wide sources of identities other than the configuration: account JWTs and auth callout services.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use levee_config::operator::{AccountToken, AccountTokens};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_runtime::clock::Clock;
use tokio::sync::watch;

use crate::Rejection;
use crate::callout::CalloutClient;

/// Shared by the authenticators of all ports, so that one from before a reload still sees the current revocations.
pub struct ExternalAuth {
    clock: Clock,
    accounts: watch::Sender<AccountTokens>,
    fetcher: OnceLock<Arc<dyn AccountFetcher>>,
    callout: OnceLock<CalloutClient>,
}

/// Loads accounts on first use.
#[async_trait]
pub trait AccountFetcher: Send + Sync {
    /// Returns when the account's JWT is in effect.
    async fn fetch(&self, account: &AccountName) -> Result<(), String>;
}

impl ExternalAuth {
    /// Without a callout service or a resolver, until they are attached.
    pub fn new(clock: Clock) -> Arc<Self> {
        let accounts = watch::Sender::new(AccountTokens::new());
        Arc::new(Self { clock, accounts, fetcher: OnceLock::new(), callout: OnceLock::new() })
    }

    /// Call at most once, at the start.
    pub fn set_fetcher(&self, fetcher: Arc<dyn AccountFetcher>) {
        let _ = self.fetcher.set(fetcher);
    }

    /// Call at most once, at the start.
    pub fn set_callout(&self, callout: CalloutClient) {
        let _ = self.callout.set(callout);
    }

    /// Replaces the account JWTs that logins are checked against.
    pub fn set_accounts(&self, accounts: AccountTokens) {
        self.accounts.send_replace(accounts);
    }

    /// The JWT of an account, if it is in effect.
    #[must_use]
    pub fn account(&self, key: &AccountName) -> Option<Arc<AccountToken>> {
        self.accounts.borrow().get(key).cloned()
    }

    /// The JWT of an account. One that is missing or expired is fetched, if the resolver can.
    pub(super) async fn resolve(&self, key: &str) -> Result<Arc<AccountToken>, Rejection> {
        let is_key = levee_config::jwt::KeyKind::Account.is_key(key);
        let key = AccountName::parse(key).ok().filter(|_| is_key);
        let key = key.ok_or_else(|| Rejection::other("issuer_account is not the key of an account"))?;
        if let Some(fetcher) = self.fetcher.get()
            && self.account(&key).is_none_or(|account| account.token.has_expired(self.now()))
            && let Err(error) = fetcher.fetch(&key).await
            // An expired account is refused as such.
            && self.account(&key).is_none()
        {
            return Err(Rejection::Other(format!("account {key} is unknown, and was not fetched: {error}")));
        }
        self.account(&key).ok_or_else(|| Rejection::Other(format!("account {key} is unknown")))
    }

    /// Notified when the account JWTs change.
    pub(super) fn changes(&self) -> watch::Receiver<AccountTokens> {
        self.accounts.subscribe()
    }

    pub(super) fn callout(&self) -> Result<&CalloutClient, Rejection> {
        self.callout.get().ok_or_else(|| Rejection::other("auth callout has not started"))
    }

    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }
}
