//! Stores where each account's clients belong, and passes that on to this site's servers and to the other sites
//! (broker/design/sites.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use levee_cluster::clients::{ClientsCall, ClientsRpc};
use levee_cluster::rpc::Json;
use levee_meta::remote_request::request_as_server;
use levee_meta::resources;
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::clients::{Census, Home, OTHERS_MAX};
use levee_protocol::api::site::records::{HOME, UnreadableRecord};
use levee_protocol::ids::AccountName;
use tokio::time::{sleep, timeout};

/// A site sends the home that it knows, if any, and gets the other's. No client can send this subject over a link.
pub(crate) const SUBJECT: &str = "$LEVEE.CLIENTS";
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// A server needs up to 2.2 s to send its clients away.
const SERVER_TIMEOUT: Duration = Duration::from_millis(2500);
const CENSUS_TIMEOUT: Duration = Duration::from_millis(500);
const SITE_TIMEOUT: Duration = Duration::from_millis(3500);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting server tries to reach the other sites before it accepts clients.
const START_TIMEOUT: Duration = Duration::from_secs(1);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Exchanges with other sites at a time.
const CONCURRENCY: usize = 64;
/// Several servers may store the same home at once.
const STORE_ATTEMPTS: usize = 3;

/// Follows the meta state, and informs the other sites. Runs until dropped.
pub async fn run(server: Arc<Server>) {
    let follow = async {
        let mut changes = server.nodes.meta().changes();
        load(&server);
        while changes.changed().await.is_ok() {
            load(&server);
        }
    };
    join(follow, inform_sites(&server)).await;
}

/// The last step before clients are accepted: another site may have taken them over while this one was down.
pub async fn catch_up(server: &Server) {
    load(server);
    let mut asked = BTreeSet::new();
    server.nodes.meta().read(|meta| {
        for (account, _, record) in meta.protected_names().filter(|(.., record)| record.tenure.is_some()) {
            asked.extend(record.peers.iter().map(|site| (account.clone(), site.clone())));
        }
    });
    // An account may have clients here and no streams.
    for (account, home) in server.router().homes().all() {
        if home.site == server.nodes.domain() {
            asked.extend(home.others.into_iter().map(|site| (account.clone(), site)));
        }
    }
    let mut questions = Vec::new();
    for (account, site) in &asked {
        questions.push(ask(server, site, account));
    }
    let _ =
        timeout(START_TIMEOUT, futures::stream::iter(questions).buffer_unordered(CONCURRENCY).count()).await;
}

async fn ask(server: &Server, site: &str, account: &AccountName) {
    while exchange(server, site, account, None).await.is_err_and(|error| error.code == 503) {
        sleep(START_RETRY_INTERVAL).await;
    }
}

/// The latest home that this server knows of.
pub(crate) fn current(server: &Server, account: &AccountName) -> Result<Option<Home>, UnreadableRecord> {
    let stored: Option<Home> = server.nodes.meta().read(|meta| meta.site_record(account, HOME))?;
    Ok(stored.max(server.router().homes().of(account)))
}

fn load(server: &Server) {
    let homes = server.router().homes();
    server.nodes.meta().read(|meta| {
        let mut unreadable = BTreeSet::new();
        for (account, _, home) in meta.site_records::<Home>() {
            match home {
                Ok(home) => homes.learn(server.nodes.domain(), account, &home),
                Err(record) => drop(unreadable.insert(record.account)),
            }
        }
        homes.set_unreadable(unreadable);
    });
}

/// What [`store`] does about a stored home that does not parse.
#[derive(Clone, Copy)]
pub(crate) enum IfUnreadable {
    /// For another site's home, which may be older.
    Fail,
    /// For the operator's new decision.
    Replace,
}

/// Returns when the meta state has this home, or a later one.
pub(crate) async fn store(
    server: &Server,
    account: &AccountName,
    home: &Home,
    if_unreadable: IfUnreadable,
) -> Result<(), ApiError> {
    for _ in 0..STORE_ATTEMPTS {
        let change = server.nodes.meta().read(|meta| {
            match (meta.site_record::<Home>(account, HOME), if_unreadable) {
                (Ok(Some(stored)), _) if stored >= *home => Ok(None),
                (Err(record), IfUnreadable::Fail) => Err(record.into()),
                (Ok(_), _) | (Err(_), IfUnreadable::Replace) => {
                    meta.set_site_record(account, HOME, Some(home))
                }
            }
        })?;
        let Some(change) = change else { return Ok(()) };
        match resources::change_site_record(&server.nodes, &change).await {
            Err(error) if error == ApiError::resource_changed() => resources::catch_up(&server.nodes).await?,
            outcome => return outcome,
        }
    }
    Err(ApiError::not_available())
}

/// Waits until this site's servers have acted on a home, if one is given, and counts their clients. A server that does not respond
/// learns the home from the meta state.
pub(crate) async fn call_servers(server: &Server, account: &AccountName, home: Option<&Home>) -> Census {
    let (peers, limit) = (server.nodes.peers(), if home.is_some() { SERVER_TIMEOUT } else { CENSUS_TIMEOUT });
    let call =
        ClientsCall { site: server.nodes.domain().to_owned(), account: account.clone(), home: home.cloned() };
    let mut calls = vec![peers.call(server.nodes.node(), ClientsRpc, Json(call.clone()), limit)];
    for peer in peers.peers() {
        calls.push(peers.call(peer.node, ClientsRpc, Json(call.clone()), limit));
    }
    let mut sum = Census::default();
    for Json(census) in join_all(calls).await.into_iter().flatten() {
        sum.connections += census.connections;
        sum.slow.merge(census.slow);
        for (stream, count) in census.misdirected {
            *sum.misdirected.entry(stream).or_default() += count;
        }
    }
    sum
}

/// Sends each home to the sites that it names, until they have stored it. Every server does, so that this needs no meta leader.
async fn inform_sites(server: &Server) {
    let (mut changes, mut connected) = (server.router().homes().changes(), server.links().connected());
    let mut confirmed = BTreeMap::<(AccountName, String), i64>::new();
    loop {
        let mut due = Vec::new();
        for (account, home) in server.router().homes().all() {
            for site in server.links().sites_of(&account) {
                let (key, home) = ((account.clone(), site), home.clone());
                if home.names(&key.1) && confirmed.get(&key) != Some(&home.version) {
                    due.push(async move {
                        exchange(server, &key.1, &key.0, Some(&home)).await.ok()?;
                        Some((key, home.version))
                    });
                }
            }
        }
        let outcomes: Vec<_> = futures::stream::iter(due).buffer_unordered(CONCURRENCY).collect().await;
        let has_failed = outcomes.contains(&None);
        confirmed.extend(outcomes.into_iter().flatten());
        // All are cancel safe, and the server keeps both senders.
        tokio::select! {
            biased;
            // The other site may have been set up anew.
            _ = connected.changed() => confirmed.clear(),
            _ = changes.changed() => {}
            () = sleep(RETRY_INTERVAL), if has_failed => {}
        }
    }
}

/// Returns when another site has stored a home and acted on it, and learns the home that it has.
pub(crate) async fn exchange(
    server: &Server,
    site: &str,
    account: &AccountName,
    home: Option<&Home>,
) -> Result<(), ApiError> {
    let body = serde_json::to_vec(&home).expect("a home is plain JSON");
    let response = request_as_server(server.links(), site, account, SUBJECT, &body, SITE_TIMEOUT).await?;
    let theirs: Result<Option<Home>, ApiError> =
        serde_json::from_slice(&response).map_err(|error| ApiError::remote_request_failed(site, error))?;
    if let Some(theirs) = theirs?.filter(|theirs| binds_both(server, site, account, theirs)) {
        server.router().homes().learn(server.nodes.domain(), account, &theirs);
    }
    Ok(())
}

/// Responds to a server of another site, which the link has authenticated and allowed the account.
pub(crate) async fn respond(server: &Server, site: &str, account: &AccountName, request: &[u8]) -> Vec<u8> {
    let response = accept(server, site, account, request).await.and_then(|()| Ok(current(server, account)?));
    serde_json::to_vec(&response).expect("a response is plain JSON")
}

async fn accept(server: &Server, site: &str, account: &AccountName, request: &[u8]) -> Result<(), ApiError> {
    if request.len() > REQUEST_BYTES_MAX {
        return Err(ApiError::bad_request());
    }
    let home: Option<Home> = serde_json::from_slice(request).map_err(ApiError::invalid_json)?;
    let Some(home) = home else { return Ok(()) };
    if !binds_both(server, site, account, &home) {
        return Err(ApiError::bad_request());
    }
    // The servers act on it even while their site has no quorum to store it.
    join(store(server, account, &home, IfUnreadable::Fail), call_servers(server, account, Some(&home)))
        .await
        .0
}

fn binds_both(server: &Server, site: &str, account: &AccountName, home: &Home) -> bool {
    home.names(site)
        && home.names(server.nodes.domain())
        && home.others.len() <= OTHERS_MAX
        && may_move(server, account)
}

/// Whether an account can have a home. The system account has none, because its clients operate their own site.
pub(crate) fn may_move(server: &Server, account: &AccountName) -> bool {
    let accounts = server.accounts();
    accounts.may_have_streams(account) || (accounts.exists(account) && account != accounts.system())
}
