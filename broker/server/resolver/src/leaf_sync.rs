//! Makes up for the changes that did not cross a leaf link or a cluster gateway while it was down
//! (broker/design/accounts.md). Each end pulls the other's JWTs, and a hub repeats the operator's requests for the
//! deletions that a leaf has missed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_config::jwt::{DeletionClaims, Token};
use levee_config::operator::{FullResolver, InvalidAccount};
use levee_protocol::ids::AccountName;
use levee_router::Router;
use levee_router::leaf::Role;
use levee_router::leaf::direct::InterestedLink;
use levee_runtime::clock;
use tokio::time::Instant;

use super::error::Error;
use super::inbox::{Inbox, InterestSignal};
use super::pack;
use super::replication::{PAGE_BYTES, Replication};
use super::requests::DELETE_SUBJECT;
use super::store::{Entry, Offer, Store, check_issue_time};

/// How long the other server may be silent during a pull.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a failed pull is repeated, unless the interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// JWTs that have arrived and are not stored yet. Beyond it the pull fails, and the next one skips those that were stored.
const PENDING_BYTES_MAX: usize = 256 << 20;

/// The catch-up of one server with its own links in the system account.
pub(super) struct LeafSync {
    own: Arc<Replication>,
    router: Arc<Router>,
    system: AccountName,
    settings: FullResolver,
    /// Created for the first pull.
    inbox: Option<Inbox>,
    /// When the next pull is due, by the number of the link.
    due: BTreeMap<u64, Instant>,
    /// The links without pulls that were sent all deletions.
    informed: BTreeSet<u64>,
}

/// What became of a part of the other server's accounts.
#[derive(Default)]
struct Merged {
    changed: Vec<Entry>,
    /// Accounts that it has, and that are deleted here.
    deleted_here: Vec<Entry>,
    first_error: Option<Error>,
}

impl LeafSync {
    pub(super) fn new(
        own: Arc<Replication>,
        router: Arc<Router>,
        system: AccountName,
        settings: FullResolver,
    ) -> Self {
        Self { own, router, system, settings, inbox: None, due: BTreeMap::new(), informed: BTreeSet::new() }
    }

    /// Catches up when a link opens, and at the interval. Runs until dropped.
    pub(super) async fn run(mut self) {
        let links = InterestSignal::watch(&self.router, &self.system, &[pack::SUBJECT, DELETE_SUBJECT]);
        loop {
            self.inform_new_leaves();
            match self.next_pull() {
                Some((number, link, pause)) => self.sync(number, &link, pause).await,
                None => {
                    let next = self.due.values().min();
                    let wait = next.map(|at| at.saturating_duration_since(clock::monotonic()));
                    links.wait(wait.unwrap_or(Duration::MAX)).await;
                }
            }
        }
    }

    /// A cache neither pulls nor is pulled from. It looks its accounts up instead.
    fn links_to_pull_from(&self) -> BTreeMap<u64, InterestedLink> {
        if self.settings.is_cache {
            return BTreeMap::new();
        }
        self.router.interested_links(&self.system, pack::SUBJECT)
    }

    /// Without a pull, a hub does not learn which deletions a leaf has missed, so it sends them all.
    fn inform_new_leaves(&mut self) {
        let pulled = self.links_to_pull_from();
        let mut leaves = self.router.interested_links(&self.system, DELETE_SUBJECT);
        leaves.retain(|number, link| link.role == Role::Hub && !pulled.contains_key(number));
        let mut requests = None;
        for (_, leaf) in leaves.iter().filter(|(number, _)| !self.informed.contains(number)) {
            let requests = requests.get_or_insert_with(|| self.deletion_requests(&self.own.store.all()));
            requests.iter().for_each(|request| leaf.send(b"", request.as_bytes()));
        }
        self.informed = leaves.into_keys().collect();
    }

    /// A link whose pull is due, with the pause after it. Hubs come first, so that slow leaves do not delay revocations.
    fn next_pull(&mut self) -> Option<(u64, InterestedLink, Duration)> {
        let (links, now) = (self.links_to_pull_from(), clock::monotonic());
        self.due.retain(|number, _| links.contains_key(number));
        // A hub pulls from one leaf in each interval, however many it has.
        let leaves = links.values().filter(|link| link.role == Role::Hub).count();
        let due = links.into_iter().filter(|(number, _)| self.due.get(number).is_none_or(|at| *at <= now));
        let (number, link) =
            due.min_by_key(|(number, link)| (link.role == Role::Hub, self.due.get(number).copied()))?;
        let intervals = if link.role == Role::Hub { u32::try_from(leaves).unwrap_or(u32::MAX) } else { 1 };
        Some((number, link, self.settings.interval.saturating_mul(intervals)))
    }

    async fn sync(&mut self, number: u64, link: &InterestedLink, mut pause: Duration) {
        match self.pull(link).await {
            Ok(deleted_here) => self.report_deletions(number, link, &deleted_here),
            Err(error) => {
                tracing::warn!("account JWTs were not fetched from server {:?}: {error}", link.name());
                pause = pause.min(RETRY_INTERVAL);
            }
        }
        // The bound keeps the sum in range.
        self.due.insert(number, clock::monotonic() + pause.min(Duration::from_secs(u32::MAX.into())));
    }

    /// Stores the other server's later JWTs. Returns those of its accounts that are deleted here.
    async fn pull(&mut self, link: &InterestedLink) -> Result<Vec<Entry>, Error> {
        self.inbox.take_if(|inbox| inbox.has_failed());
        let inbox =
            self.inbox.get_or_insert_with(|| Inbox::new(&self.router, &self.system, PENDING_BYTES_MAX));
        let offer = Offer { asked_at: self.own.now(), wins_ties: link.role == Role::Leaf };
        link.send(inbox.begin(), &pack::hash(&self.own.store.live()));
        let mut deleted_here = Vec::new();
        loop {
            let page = next_page(inbox).await?;
            let (is_last, now) = (page.last().is_none_or(Bytes::is_empty), self.own.now());
            let merged = self.own.store.change(move |store| Ok(merge(store, &page, offer, now))).await?;
            if !merged.changed.is_empty() {
                self.own.push(&merged.changed).await;
            }
            if let Some(error) = merged.first_error {
                tracing::warn!("an account JWT from server {:?} was not stored: {error}", link.name());
            }
            deleted_here.extend(merged.deleted_here);
            if is_last {
                return Ok(deleted_here);
            }
        }
    }

    /// A leaf only logs them: its hub may have restored the account, and then a repeated request would delete it everywhere.
    fn report_deletions(&self, number: u64, link: &InterestedLink, deleted_here: &[Entry]) {
        let Some(first) = deleted_here.first() else { return };
        tracing::warn!(
            "server {:?} has {} accounts that are deleted here, such as {}; delete them there, or push them again",
            link.name(),
            deleted_here.len(),
            first.token().key
        );
        let links = self.router.interested_links(&self.system, DELETE_SUBJECT);
        if let Some(leaf) = links.get(&number).filter(|link| link.role == Role::Hub) {
            self.deletion_requests(deleted_here)
                .iter()
                .for_each(|request| leaf.send(b"", request.as_bytes()));
        }
    }

    /// The requests that deleted these accounts, except those that also name an account that was restored.
    fn deletion_requests(&self, entries: &[Entry]) -> BTreeSet<Arc<str>> {
        let is_live = |key: &String| {
            let entry = AccountName::parse(key).ok().and_then(|key| self.own.store.get(&key));
            entry.is_some_and(|entry| !entry.is_deleted)
        };
        let mut requests: BTreeSet<_> = entries.iter().filter_map(|entry| entry.deletion.clone()).collect();
        requests.retain(|request| {
            request.len() <= self.own.max_payload()
                && Token::<DeletionClaims>::decode(request)
                    .is_ok_and(|request| !request.claims.accounts.iter().any(is_live))
        });
        requests
    }
}

/// Waits for a response, and adds those that have arrived after it. An empty one ends the pull.
async fn next_page(inbox: &mut Inbox) -> Result<Vec<Bytes>, Error> {
    let first = tokio::time::timeout(RESPONSE_TIMEOUT, inbox.response()).await;
    let mut next = Some(first.map_err(|_| Error::PullTimeout)??);
    let (mut page, mut bytes) = (Vec::new(), 0);
    while let Some(response) = next {
        bytes += response.len();
        next = if response.is_empty() || bytes >= PAGE_BYTES { None } else { inbox.take() };
        page.push(response);
    }
    Ok(page)
}

/// One bad JWT does not keep the others out.
fn merge(store: &Store, page: &[Bytes], offer: Offer, now: i64) -> Merged {
    let mut merged = Merged::default();
    for response in page {
        for line in String::from_utf8_lossy(response).lines().filter(|line| !line.is_empty()) {
            if let Err(error) = merged.add(store, line, offer, now) {
                merged.first_error.get_or_insert(error);
            }
        }
    }
    merged
}

impl Merged {
    fn add(&mut self, store: &Store, line: &str, offer: Offer, now: i64) -> Result<(), Error> {
        let (key, encoded) = line.split_once('|').ok_or(Error::MalformedPack)?;
        let key = AccountName::parse(key)?;
        if store.has(&key, encoded) {
            return Ok(());
        }
        let token = match store.trust.verify(encoded.trim()) {
            Ok(token) => token,
            // The two ends of a link may have different operators.
            Err(InvalidAccount::Untrusted(_)) => return Ok(()),
            Err(error) => return Err(Error::of_account(key.as_str(), error)),
        };
        let key = token.key.clone();
        let adopted = check_issue_time(&token, now).and_then(|()| store.adopt(token, offer, now));
        match adopted.map_err(|error| Error::of_account(key.as_str(), error))? {
            Some(entry) => self.changed.push(entry),
            None => self.deleted_here.extend(store.get(&key).filter(|entry| entry.is_deleted)),
        }
        Ok(())
    }
}
