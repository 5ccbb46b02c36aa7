//! The account JWTs of one server, and the rule by which one replaces another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_config::jwt::{self, DeletionClaims, Token};
use levee_config::operator::{AccountToken, AccountTokens, Operator, Resolver, Trust};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_runtime::tasks;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::convert::{ActiveAccounts, Converted};
use super::directory::Directory;
use super::error::Error;

/// How long an update waits to take effect before it is reported as stored anyway.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How far a JWT's `iat` may be ahead, in seconds. One from the far future would block all later updates.
const ISSUED_AHEAD_MAX: i64 = 300;

/// Orders the states of an account. The highest wins on every server.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Version {
    /// The JWT's `iat`.
    pub(super) issued_at: i64,
    /// When a server accepted the push or deletion, in Unix nanoseconds; 0 for a preloaded JWT. It orders changes within
    /// one second.
    pub(super) accepted_at: i64,
}

/// The state of one account.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) account: Arc<Converted>,
    pub(super) accepted_at: i64,
    /// A deleted account is remembered, so that a server that missed the deletion does not bring it back.
    pub(super) is_deleted: bool,
    /// The operator's request that deleted it, which proves the deletion to leaves. The first releases did not keep it.
    pub(super) deletion: Option<Arc<str>>,
}

impl Entry {
    pub(super) fn new(token: Arc<AccountToken>, accepted_at: i64) -> Self {
        Self { account: Arc::new(Converted::new(token)), accepted_at, is_deleted: false, deletion: None }
    }

    pub(super) fn token(&self) -> &AccountToken {
        &self.account.token
    }

    pub(super) fn version(&self) -> Version {
        Version { issued_at: self.token().token.issued_at, accepted_at: self.accepted_at }
    }

    /// Whether a JWT from outside the cluster is later. It has no `accepted_at` to order changes within one second.
    fn yields_to(&self, offered: &AccountToken, offer: Offer) -> bool {
        let own = self.token();
        if self.is_deleted {
            let request = self.deletion.as_ref().and_then(|text| Token::<DeletionClaims>::decode(text).ok());
            let deleted_at = request.map_or(self.accepted_at / 1_000_000_000, |request| request.issued_at);
            return offered.token.issued_at > deleted_at.max(own.token.issued_at);
        }
        let rank = |one: &AccountToken| (one.token.issued_at, one.token.claims.revocations.extent());
        let wins_tie = offer.wins_ties && self.accepted_at < offer.asked_at && own.encoded != offered.encoded;
        rank(offered) > rank(own) || (rank(offered) == rank(own) && wins_tie)
    }
}

/// How a JWT was obtained from outside the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    /// When this server asked, in Unix nanoseconds. The response may not know of later changes.
    pub(super) asked_at: i64,
    /// Whether it replaces another JWT with the same `iat` and as many revocations, as a hub's does.
    pub(super) wins_ties: bool,
}

/// The accounts of one server. Methods that change them block on the disk.
pub struct Store {
    pub(super) trust: Trust,
    pub(super) kind: Resolver,
    entries: RwLock<BTreeMap<AccountName, Entry>>,
    /// Locked for a whole change, so that files are written in the order of their versions.
    directory: Mutex<Option<Directory>>,
    /// The number of changes, and how many of them are in effect.
    changed: watch::Sender<u64>,
    applied: watch::Sender<u64>,
}

impl Store {
    pub(super) fn open(operator: &Operator) -> Result<Self, Error> {
        let directory = match &operator.resolver {
            Resolver::Full(full) => Some(Directory::open(&full.dir)?),
            Resolver::Memory | Resolver::Url(_) => None,
        };
        let stored = directory.as_ref().map(|directory| directory.load(&operator.trust)).transpose()?;
        let store = Self {
            trust: operator.trust.clone(),
            kind: operator.resolver.clone(),
            entries: RwLock::new(stored.unwrap_or_default()),
            directory: Mutex::new(directory),
            changed: watch::Sender::new(0),
            applied: watch::Sender::new(0),
        };
        store.preload(&operator.preload)?;
        Ok(store)
    }

    /// Applies `resolver_preload`, except where a later JWT was pushed. A memory resolver drops all other accounts.
    pub fn preload(&self, preload: &AccountTokens) -> Result<(), Error> {
        let directory = self.directory.lock();
        if self.kind == Resolver::Memory {
            self.entries.write().retain(|key, _| preload.contains_key(key));
            self.changed.send_modify(|count| *count += 1);
        }
        for (key, token) in preload {
            let replaces = self.get(key).is_none_or(|known| {
                let is_preloaded = known.accepted_at == 0 && known.token().encoded != token.encoded;
                known.version().issued_at < token.token.issued_at || (is_preloaded && directory.is_none())
            });
            if replaces {
                self.put(directory.as_ref(), Entry::new(Arc::clone(token), 0))?;
            }
        }
        Ok(())
    }

    /// Stores a pushed or fetched JWT, unless it is older than the stored one. `now` is in Unix nanoseconds.
    pub(super) fn accept(&self, token: AccountToken, now: i64) -> Result<Entry, Error> {
        let directory = self.directory.lock();
        let accepted_at = match self.get(&token.key) {
            Some(known) if known.version().issued_at > token.token.issued_at => {
                return Err(Error::Outdated);
            }
            Some(known) if !known.is_deleted && known.token().encoded == token.encoded => return Ok(known),
            Some(known) => now.max(known.accepted_at.saturating_add(1)),
            None => self.check_capacity().map(|()| now)?,
        };
        let entry = Entry::new(Arc::new(token), accepted_at);
        self.put(directory.as_ref(), entry.clone()).map(|()| entry)
    }

    /// Stores a JWT from a leaf link or a lookup, if it is later than the stored state.
    pub(super) fn adopt(&self, token: AccountToken, offer: Offer, now: i64) -> Result<Option<Entry>, Error> {
        let directory = self.directory.lock();
        let accepted_at = match self.get(&token.key) {
            Some(known) if !known.yields_to(&token, offer) => return Ok(None),
            Some(known) => now.max(known.accepted_at.saturating_add(1)),
            None => self.check_capacity().map(|()| now)?,
        };
        let entry = Entry::new(Arc::new(token), accepted_at);
        self.put(directory.as_ref(), entry.clone()).map(|()| Some(entry))
    }

    /// Marks an account as deleted by a request of this `iat`. `None` if there is no such account.
    pub(super) fn delete(
        &self,
        key: &AccountName,
        request: &Arc<str>,
        requested_at: i64,
        now: i64,
    ) -> Result<Option<Entry>, Error> {
        let directory = self.directory.lock();
        let Some(known) = self.get(key).filter(|known| !known.is_deleted) else { return Ok(None) };
        if requested_at < known.version().issued_at {
            return Err(Error::OutdatedRequest(key.clone()));
        }
        let accepted_at = now.max(known.accepted_at.saturating_add(1));
        let entry = Entry { accepted_at, is_deleted: true, deletion: Some(Arc::clone(request)), ..known };
        self.put(directory.as_ref(), entry.clone()).map(|()| Some(entry))
    }

    /// Takes another server's state of an account, if it is later.
    pub(super) fn merge(&self, entry: Entry) -> Result<(), Error> {
        let directory = self.directory.lock();
        match self.get(&entry.token().key) {
            Some(known) if known.version() >= entry.version() => Ok(()),
            None if self.kind == Resolver::Memory => self.check_capacity(),
            Some(_) | None => self.put(directory.as_ref(), entry),
        }
    }

    fn check_capacity(&self) -> Result<(), Error> {
        match &self.kind {
            Resolver::Memory => Err(Error::NotPreloaded),
            Resolver::Full(full) if self.live().len() >= full.limit => Err(Error::Full(full.limit)),
            Resolver::Full(_) | Resolver::Url(_) => Ok(()),
        }
    }

    fn put(&self, directory: Option<&Directory>, entry: Entry) -> Result<(), Error> {
        let key = entry.token().key.clone();
        if let Some(directory) = directory {
            directory.write(&entry).map_err(|error| Error::Write { key: key.clone(), error })?;
        }
        if entry.accepted_at != 0 {
            let change = if entry.is_deleted { "deleted" } else { "updated" };
            tracing::info!("account {key} ({:?}) was {change}", entry.token().token.name);
        }
        self.entries.write().insert(key, entry);
        self.changed.send_modify(|count| *count += 1);
        Ok(())
    }

    pub(super) fn get(&self, key: &AccountName) -> Option<Entry> {
        self.entries.read().get(key).cloned()
    }

    /// Whether it is meant to have every account of its operator: a full resolver that is no cache.
    pub(super) fn has_all_accounts(&self) -> bool {
        matches!(&self.kind, Resolver::Full(full) if !full.is_cache)
    }

    /// Whether this JWT is in force for the account.
    pub(super) fn has(&self, key: &AccountName, encoded: &str) -> bool {
        self.get(key).is_some_and(|known| !known.is_deleted && known.token().encoded == encoded)
    }

    /// Verifies the response to a request for one account.
    pub(super) fn verify_for(&self, key: &AccountName, response: &[u8]) -> Result<AccountToken, Error> {
        let token = self.trust.verify(String::from_utf8_lossy(response).trim())?;
        if token.key != *key {
            return Err(Error::OtherAccount(token.key));
        }
        Ok(token)
    }

    /// All entries, including those of deleted accounts.
    pub(super) fn all(&self) -> Vec<Entry> {
        self.entries.read().values().cloned().collect()
    }

    /// The accounts that are not deleted.
    pub(super) fn live(&self) -> Vec<Arc<Converted>> {
        let entries = self.entries.read();
        entries.values().filter(|entry| !entry.is_deleted).map(|entry| Arc::clone(&entry.account)).collect()
    }

    /// The accounts in the form that the node applies.
    pub fn active(&self, system: &AccountName, now: Timestamp) -> ActiveAccounts {
        ActiveAccounts::of(&self.live(), system, now)
    }

    /// The number of changes so far. Its owner reports with [`Self::set_applied`] when they are in effect.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Reports that this many changes are in effect.
    pub fn set_applied(&self, changes: u64) {
        self.applied.send_replace(changes);
    }

    /// Runs a change on a blocking thread, and waits until it is in effect.
    pub(super) async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let store = Arc::clone(self);
        let outcome = tasks::offload(move || change(&store)).await?;
        let (changes, mut applied) = (*self.changed.borrow(), self.applied.subscribe());
        let _ = tokio::time::timeout(APPLY_TIMEOUT, applied.wait_for(|applied| *applied >= changes)).await;
        outcome
    }
}

/// Refuses a JWT from the future. `now` is in Unix nanoseconds.
pub(super) fn check_issue_time(token: &AccountToken, now: i64) -> Result<(), Error> {
    if jwt::timestamp(token.token.issued_at.saturating_sub(ISSUED_AHEAD_MAX)).0 > now {
        return Err(Error::IssuedInFuture);
    }
    Ok(())
}
