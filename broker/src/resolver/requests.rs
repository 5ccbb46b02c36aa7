//! The resolver's requests in the system account. The client's server handles them, and for a change it relays the
//! response of each server.

use std::sync::{Arc, Weak};

use futures::future::{BoxFuture, FutureExt};
use levee_protocol::ids::AccountName;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::replication::{Outcome, Replication};
use super::store::{Entry, Store};
use crate::config::operator::Resolver;
use crate::jwt::{self, DeletionClaims, KeyKind, Token};
use crate::router::{ClientInfo, Inbound, Resolved, Services, Sink};
use crate::runtime::tasks;

/// How far a pushed JWT's `iat` may be ahead, in seconds. One from the far future would block all later updates.
const ISSUED_AHEAD_MAX: i64 = 300;

pub(super) fn register(system: AccountName, replication: &Arc<Replication>) {
    let Some(sessions) = replication.sessions() else { return };
    let is_full = matches!(replication.store.kind, Resolver::Full(_));
    let sink = Arc::new(Handler { system: system.clone(), replication: Arc::downgrade(replication) });
    sessions.router().register_services(Some(system), b"$SYS.", Arc::new(Requests { is_full, sink }));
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
}

struct Requests {
    /// As in nats-server, other resolvers take only the update of a named account.
    is_full: bool,
    sink: Arc<dyn Sink>,
}

impl Services for Requests {
    fn resolve(&self, _: &AccountName, subject: &[u8]) -> Resolved {
        match Request::parse(subject) {
            Some(request) if self.is_full || matches!(request, Request::Update(Some(_))) => {
                Resolved { sinks: vec![Arc::clone(&self.sink)], responders: true }
            }
            Some(_) | None => Resolved::default(),
        }
    }
}

struct Handler {
    system: AccountName,
    replication: Weak<Replication>,
}

impl Sink for Handler {
    /// The client's socket is not read until its requests are answered, which bounds them.
    fn accept(&self, _: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let (replication, system) = (self.replication.upgrade()?, self.system.clone());
        let router = Arc::clone(replication.sessions()?.router());
        let task = tasks::spawn("resolver request", async move {
            for item in &batch.items {
                let Some(request) = Request::parse(batch.subject(item)) else { continue };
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
            vec![json!({ "server": replication.server(), "data": keys }).to_string()]
        }
        Request::Pack => pack(store, body),
    }
}

/// Stores a pushed JWT. Also returns its account, if it has a trusted one.
async fn update(
    replication: &Replication,
    named: Option<&str>,
    encoded: &str,
) -> (Option<AccountName>, Result<Entry, String>) {
    let token = match replication.store.trust.verify(encoded) {
        Ok(token) => token,
        Err(error) => return (None, Err(error.to_string())),
    };
    let (key, now) = (token.key.clone(), replication.now());
    let stored = if named.is_some_and(|named| named != key.as_str()) {
        Err("the subject names another account than the JWT".to_owned())
    } else if jwt::timestamp(token.token.issued_at.saturating_sub(ISSUED_AHEAD_MAX)).0 > now {
        Err("the JWT was issued in the future; check the clocks".to_owned())
    } else {
        replication.store.change(move |store| store.accept(token, now)).await
    };
    (Some(key), stored)
}

async fn delete(
    replication: &Replication,
    system: &AccountName,
    encoded: &str,
) -> Result<Vec<Entry>, String> {
    if !matches!(&replication.store.kind, Resolver::Full(full) if full.allow_delete) {
        return Err("delete must be enabled in server config".to_owned());
    }
    let request = Token::<DeletionClaims>::decode(encoded).map_err(|error| error.to_string())?;
    if request.issuer != request.subject || !replication.store.trust.contains(&request.issuer) {
        return Err("the request must be self-signed by a trusted operator key".to_owned());
    }
    let key = |key: &String| {
        AccountName::parse(key).ok().filter(|name| KeyKind::Account.is_key(key) && name != system)
    };
    let keys: Option<Vec<_>> = request.claims.accounts.iter().map(key).collect();
    let keys = keys.ok_or("only public keys of accounts other than the system account can be deleted")?;
    let now = replication.now();
    let delete_all = move |store: &Store| {
        keys.iter().filter_map(|key| store.delete(key, request.issued_at, now).transpose()).collect()
    };
    replication.store.change(delete_all).await
}

/// Sends an accepted change to the other servers, and returns the response of each server.
async fn spread(
    replication: &Replication,
    account: Option<AccountName>,
    failure: &str,
    change: Result<(Vec<Entry>, String), String>,
) -> Vec<String> {
    let own = Outcome { server: replication.server(), error: change.as_ref().err().cloned() };
    let (others, message) = match change {
        Ok((entries, message)) => (replication.push(&entries).await, message),
        Err(error) => {
            tracing::warn!("{failure}: {error}");
            (Vec::new(), String::new())
        }
    };
    let response = |Outcome { server, error }| {
        let (field, mut status) = match error {
            None => ("data", json!({ "code": 200, "message": message })),
            Some(error) => ("error", json!({ "code": 500, "description": format!("{failure} - {error}") })),
        };
        if let Some(account) = &account {
            status["account"] = account.as_str().into();
        }
        json!({ "server": server, field: status }).to_string()
    };
    std::iter::once(own).chain(others).map(response).collect()
}

/// One message for each account and an empty one, or only that if the requester's hash says that it has the same.
fn pack(store: &Store, their_hash: &[u8]) -> Vec<String> {
    let (accounts, mut hash) = (store.live(), [0_u8; 32]);
    for account in &accounts {
        hash.iter_mut().zip(Sha256::digest(&account.token.encoded)).for_each(|(sum, byte)| *sum ^= byte);
    }
    let missing = accounts.iter().filter(|_| their_hash != hash);
    missing
        .map(|account| format!("{}|{}", account.token.key, account.token.encoded))
        .chain([String::new()])
        .collect()
}
