//! The resolver's requests in the system account. The client's server handles them, and for a change it relays the
//! response of each server. Across a leaf link, one server of the other cluster does the same.

use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, FutureExt};
use levee_config::jwt::{DeletionClaims, KeyKind, Token};
use levee_config::operator::{InvalidAccount, Resolver};
use levee_protocol::ids::AccountName;
use levee_reports::encode;
use levee_reports::system::{ClaimsChanged, Failure, Response};
use levee_router::leaf::{Reach, Served};
use levee_router::{ClientInfo, Inbound, Resolved, Router, Services, Sink};
use levee_runtime::tasks;

use super::error::Error;
use super::pack;
use super::replication::{Outcome, Replication};
use super::store::{Entry, Store, check_issue_time};

pub(super) const DELETE_SUBJECT: &str = "$SYS.REQ.CLAIMS.DELETE";
/// The subjects that are announced on leaf links and to other clusters: by every resolver, by one with a directory, and by a full one.
const OF_ANY: &[&str] = &["$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE", "$SYS.ACCOUNT.*.CLAIMS.UPDATE"];
const OF_DIRECTORY: &[&str] = &["$SYS.REQ.CLAIMS.UPDATE", "$SYS.REQ.CLAIMS.LIST", DELETE_SUBJECT];
const OF_FULL: &[&str] = &["$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP"];

pub(super) fn register(system: AccountName, replication: &Arc<Replication>) {
    let Some(sessions) = replication.sessions() else { return };
    let store = &replication.store;
    let (has_directory, has_all) = (matches!(store.kind, Resolver::Full(_)), store.has_all_accounts());
    let sink = Arc::new(Handler { system: system.clone(), replication: Arc::downgrade(replication) });
    let requests = Requests { has_directory, has_all, router: Arc::downgrade(sessions.router()), sink };
    sessions.router().register_services(Some(system), b"$SYS.", Arc::new(requests));
}

enum Request<'a> {
    /// With the account that the subject names, if it does.
    Update(Option<&'a str>),
    Lookup(&'a str),
    List,
    Pack,
    Delete,
}

impl<'a> Request<'a> {
    fn parse(subject: &'a [u8]) -> Option<Self> {
        let tokens: Vec<&str> = std::str::from_utf8(subject).ok()?.splitn(7, '.').collect();
        Some(match tokens[..] {
            ["$SYS", "REQ", "CLAIMS", "UPDATE"] => Self::Update(None),
            ["$SYS", "REQ", "CLAIMS", "LIST"] => Self::List,
            ["$SYS", "REQ", "CLAIMS", "PACK"] => Self::Pack,
            ["$SYS", "REQ", "CLAIMS", "DELETE"] => Self::Delete,
            ["$SYS", "REQ", "ACCOUNT", key, "CLAIMS", "LOOKUP"] => Self::Lookup(key),
            ["$SYS", "REQ", "ACCOUNT", key, "CLAIMS", "UPDATE"]
            | ["$SYS", "ACCOUNT", key, "CLAIMS", "UPDATE"] => Self::Update(Some(key)),
            _ => return None,
        })
    }

    /// Whether a request from a leaf link is meant for this resolver. The others get no response, because an error would
    /// fail a push that has succeeded where it was sent.
    fn concerns(&self, store: &Store, system: &AccountName, body: &[u8]) -> bool {
        let text = String::from_utf8_lossy(body);
        match self {
            Self::Update(_) => match store.trust.verify(text.trim()) {
                Ok(token) => {
                    store.has_all_accounts() || token.key == *system || store.get(&token.key).is_some()
                }
                Err(error) => matches!(error, InvalidAccount::OverLimit(_)),
            },
            Self::Delete => Token::<DeletionClaims>::decode(text.trim())
                .is_ok_and(|request| store.trust.contains(&request.issuer)),
            // A cache's copy may be outdated, and could arrive before the current one.
            Self::Lookup(_) | Self::Pack => store.has_all_accounts(),
            Self::List => true,
        }
    }
}

struct Requests {
    /// As in nats-server, other resolvers take only the update of a named account.
    has_directory: bool,
    /// Whether it is a full resolver and no cache.
    has_all: bool,
    router: Weak<Router>,
    sink: Arc<dyn Sink>,
}

impl Services for Requests {
    fn resolve(&self, _: &AccountName, subject: &[u8]) -> Resolved {
        let is_served = match Request::parse(subject) {
            None => false,
            Some(Request::Update(Some(_))) => true,
            // A full resolver subscribes to it, in a queue group.
            Some(Request::Pack) => self.has_directory && !self.has_all,
            Some(_) => self.has_directory,
        };
        Resolved { sinks: Vec::from_iter(is_served.then(|| Arc::clone(&self.sink))), responders: is_served }
    }

    fn announce(&self, account: &AccountName) {
        let Some(router) = self.router.upgrade() else { return };
        let sets = [(OF_ANY, true), (OF_DIRECTORY, self.has_directory), (OF_FULL, self.has_all)];
        let filters = sets.into_iter().filter(|(_, is_served)| *is_served).flat_map(|(filters, _)| filters);
        let served = filters.map(|filter| Served {
            filter: (*filter).to_owned(),
            is_preferred_here: true,
            reach: Reach::EveryCluster,
        });
        router.leaves().serve(account, ("resolver", 0), || served.collect());
    }
}

struct Handler {
    system: AccountName,
    replication: Weak<Replication>,
}

impl Sink for Handler {
    /// The client's socket is not read until its requests are answered, which bounds them.
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let (replication, system) = (self.replication.upgrade()?, self.system.clone());
        let router = Arc::clone(replication.sessions()?.router());
        let is_from_link = router.leaves().is_link(&system, from.cid);
        let task = tasks::spawn("resolver request", async move {
            for item in &batch.items {
                let Some(request) = Request::parse(batch.subject(item)) else { continue };
                if is_from_link && !request.concerns(&replication.store, &system, batch.payload(item)) {
                    continue;
                }
                let responses = respond(&replication, &system, request, batch.payload(item)).await;
                if batch.reply(item).is_empty() {
                    continue;
                }
                let mut out = router.batch();
                for response in responses {
                    out.answer(&system, batch.reply(item), response.as_bytes());
                    out.wait_for_drain().await;
                }
            }
        });
        Some(task.map(drop).boxed())
    }
}

async fn respond(
    replication: &Replication,
    system: &AccountName,
    request: Request<'_>,
    body: &[u8],
) -> Vec<String> {
    let (store, text) = (&replication.store, String::from_utf8_lossy(body));
    match request {
        Request::Update(named) => {
            let (account, change) = update(replication, named, text.trim()).await;
            let change = change.map(|entry| (vec![entry], "jwt updated".to_owned()));
            spread(replication, account, "jwt update resulted in error", change).await
        }
        Request::Delete => {
            let change = delete(replication, system, text.trim()).await.map(|entries| {
                let message = format!("deleted {} accounts", entries.len());
                (entries, message)
            });
            spread(replication, None, "delete accounts request failed", change).await
        }
        Request::Lookup(key) => {
            let entry = AccountName::parse(key).ok().and_then(|key| store.get(&key));
            let entry = entry.filter(|entry| !entry.is_deleted);
            vec![entry.map(|entry| entry.token().encoded.clone()).unwrap_or_default()]
        }
        Request::List => {
            let keys: Vec<_> = store.live().iter().map(|account| account.token.key.to_string()).collect();
            vec![encode(&Response::data(replication.server(), keys))]
        }
        Request::Pack => pack::responses(replication, body),
    }
}

/// Stores a pushed JWT. Also returns its account, if it has a trusted one.
async fn update(
    replication: &Replication,
    named: Option<&str>,
    encoded: &str,
) -> (Option<AccountName>, Result<Entry, Error>) {
    let token = match replication.store.trust.verify(encoded) {
        Ok(token) => token,
        Err(error) => return (None, Err(error.into())),
    };
    let (key, now) = (token.key.clone(), replication.now());
    let stored = if named.is_some_and(|named| named != key.as_str()) {
        Err(Error::SubjectMismatch)
    } else if let Err(error) = check_issue_time(&token, now) {
        Err(error)
    } else {
        replication.store.change(move |store| store.accept(token, now)).await
    };
    (Some(key), stored)
}

async fn delete(replication: &Replication, system: &AccountName, encoded: &str) -> Result<Vec<Entry>, Error> {
    if !matches!(&replication.store.kind, Resolver::Full(full) if full.allow_delete) {
        return Err(Error::DeleteDisabled);
    }
    let request = Token::<DeletionClaims>::decode(encoded)?;
    if request.issuer != request.subject || !replication.store.trust.contains(&request.issuer) {
        return Err(Error::UntrustedRequest);
    }
    let key = |key: &String| {
        AccountName::parse(key).ok().filter(|name| KeyKind::Account.is_key(key) && name != system)
    };
    let keys: Option<Vec<_>> = request.claims.accounts.iter().map(key).collect();
    let keys = keys.ok_or(Error::NotDeletable)?;
    let (now, signed) = (replication.now(), Arc::<str>::from(encoded));
    let delete_all = move |store: &Store| {
        keys.iter().filter_map(|key| store.delete(key, &signed, request.issued_at, now).transpose()).collect()
    };
    replication.store.change(delete_all).await
}

/// Sends an accepted change to the other servers, and returns the response of each server.
async fn spread(
    replication: &Replication,
    account: Option<AccountName>,
    failure: &str,
    change: Result<(Vec<Entry>, String), Error>,
) -> Vec<String> {
    let own = Outcome { server: replication.server(), error: change.as_ref().err().map(ToString::to_string) };
    let (others, message) = match change {
        Ok((entries, message)) => (replication.push(&entries).await, message),
        Err(error) => {
            tracing::warn!("{failure}: {error}");
            (Vec::new(), String::new())
        }
    };
    let response = |Outcome { server, error }| {
        let account = account.as_ref().map(ToString::to_string);
        match error {
            None => encode(&Response::data(
                server,
                ClaimsChanged { code: 200, message: message.clone(), account },
            )),
            Some(error) => {
                let description = format!("{failure} - {error}");
                encode(&Response::error(server, Failure { code: 500, description, account }))
            }
        }
    };
    std::iter::once(own).chain(others).map(response).collect()
}
