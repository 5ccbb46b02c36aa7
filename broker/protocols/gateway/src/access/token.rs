//! Short-lived tokens with which a browser follows one bus or stream. `EventSource` and `WebSocket` can not set headers.
//!
//! A token is the record of its user's login, encrypted with a key of the account. The key is in the meta state, so any server
//! of the cluster accepts the token, and checks the user again each time.
//!
//! ```text
//! Token := base64url(account) "." base64url(nonce | ChaCha20-Poly1305(claims as JSON))
//! ```

use std::sync::Arc;

use axum::extract::{FromRequestParts as _, Path, Query};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use levee_auth::{ClientDetails, LoginRecord, RecordedUsers};
use levee_meta::resources;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use super::{Client, unauthorized};
use crate::catalog;
use crate::gateway::Gateway;
use crate::keys::{self, Key, random};
use crate::problem::Problem;
use crate::server::Connection;

pub(crate) const COOKIE: &str = "levee_token";
const KEY_NAME: &str = "tokens";
const PARAMETER: &str = "access_token=";

/// What a token is good for.
#[derive(Deserialize, Serialize)]
pub(crate) struct Scope {
    /// `buses` or `streams`.
    pub(crate) collection: String,
    pub(crate) name: String,
    /// The `subject` that a request must have.
    pub(crate) subject: Option<String>,
}

/// The field names are part of the protocol between servers.
#[derive(Deserialize, Serialize)]
struct Claims {
    user: String,
    login: LoginRecord,
    /// A token ends when its user gets another password.
    secret_digest: Option<[u8; 32]>,
    scope: Scope,
    expires: Timestamp,
}

#[derive(Deserialize)]
struct Selected {
    subject: Option<String>,
}

/// Makes a token for a client's user.
pub(crate) async fn issue(
    gateway: &Arc<Gateway>,
    client: &Client,
    scope: Scope,
    expires: Timestamp,
) -> Result<String, Problem> {
    let (settings, account) = (gateway.settings(), client.account());
    let claims = Claims {
        user: client.identity.user.clone(),
        login: settings.access.record(client)?,
        secret_digest: settings.access.users.secret_digest(&client.identity),
        scope,
        expires,
    };
    let (key, nonce) = (provide_key(gateway, account).await?, random::<NONCE_LEN>()?);
    let mut sealed = serde_json::to_vec(&claims).expect("claims are plain data");
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
        .map_err(Problem::unavailable)?;
    let sealed = URL_SAFE_NO_PAD.encode([&nonce[..], &sealed[..]].concat());
    Ok(format!("{}.{sealed}", URL_SAFE_NO_PAD.encode(account.as_str())))
}

/// The token of a request: that in its query, or else that in its cookie unless it has other credentials.
pub(crate) fn presented<'a>(method: &Method, uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    let in_query =
        uri.query().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix(PARAMETER)));
    if in_query.is_some() || followed(method, uri).is_none() || headers.contains_key(header::AUTHORIZATION) {
        return in_query;
    }
    let lists = headers.get_all(header::COOKIE).iter().filter_map(|list| list.to_str().ok());
    lists
        .flat_map(|list| list.split(';'))
        .find_map(|pair| pair.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

/// The collection whose member a request follows.
fn followed<'a>(method: &Method, uri: &'a Uri) -> Option<&'a str> {
    let (collection, name) = uri.path().strip_prefix("/v1/")?.strip_suffix("/events")?.split_once('/')?;
    (method == Method::GET && matches!(collection, "buses" | "streams") && !name.contains('/'))
        .then_some(collection)
}

/// The client of a request with a token. No error repeats the token.
pub(super) async fn redeem(
    gateway: &Arc<Gateway>,
    token: &str,
    request: &mut Parts,
) -> Result<Arc<Client>, Problem> {
    let (account, claims) = open(gateway, token).await?;
    if claims.expires <= gateway.sessions.now() {
        return Err(unauthorized("the token has expired"));
    }
    check_scope(&claims.scope, request).await?;
    let settings = gateway.settings();
    let users = &settings.access.users;
    let ended = |_| unauthorized("the user of the token has no access");
    users.load(&account).await.map_err(Problem::unavailable)?;
    let identity = users.check(&account, &claims.user, &claims.login).map_err(ended)?.identity;
    let identity = identity.filter(|identity| users.secret_digest(identity) == claims.secret_digest);
    let identity = identity.ok_or_else(|| unauthorized("the user of the token has another password"))?;
    let connection = request.extensions.get::<Arc<Connection>>();
    let address = connection.map(|connection| connection.remote.ip().to_canonical());
    RecordedUsers::admit(&identity, &ClientDetails { address, ..ClientDetails::default() }).map_err(ended)?;
    Ok(Client::until(&gateway.sessions, identity, claims.expires))
}

async fn open(gateway: &Arc<Gateway>, token: &str) -> Result<(AccountName, Claims), Problem> {
    let invalid = || unauthorized("the token was not issued by this cluster");
    let split = || {
        let (account, sealed) = token.split_once('.')?;
        let account = String::from_utf8(URL_SAFE_NO_PAD.decode(account).ok()?).ok()?;
        Some((AccountName::parse(&account).ok()?, URL_SAFE_NO_PAD.decode(sealed).ok()?))
    };
    let (account, mut sealed) = split().ok_or_else(invalid)?;
    if key_of(gateway, &account).is_none() {
        // Another server may just have created it.
        resources::catch_up(&gateway.jetstream.nodes).await?;
    }
    let claims = key_of(gateway, &account).and_then(|key| {
        let (nonce, sealed) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let json = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), sealed).ok()?;
        serde_json::from_slice::<Claims>(json).ok()
    });
    Ok((account, claims.ok_or_else(invalid)?))
}

async fn check_scope(scope: &Scope, request: &mut Parts) -> Result<(), Problem> {
    let Scope { collection, name, subject } = scope;
    let asked = Path::<String>::from_request_parts(request, &()).await.ok();
    let selected = Query::<Selected>::try_from_uri(&request.uri).ok().and_then(|query| query.0.subject);
    if followed(&request.method, &request.uri) == Some(collection.as_str())
        && asked.is_some_and(|asked| asked.0 == *name)
        && (subject.is_none() || selected == *subject)
    {
        return Ok(());
    }
    let query = subject.as_ref().map(|subject| format!("?subject={subject}")).unwrap_or_default();
    let detail = format!("the token is only for GET /v1/{collection}/{name}/events{query}");
    Err(Problem::new(StatusCode::FORBIDDEN, detail))
}

fn key_of(gateway: &Gateway, account: &AccountName) -> Option<LessSafeKey> {
    keys::find(&gateway.jetstream.nodes, account, KEY_NAME).as_ref().map(cipher)
}

/// The account's key, which its first token creates.
async fn provide_key(gateway: &Arc<Gateway>, account: &AccountName) -> Result<LessSafeKey, Problem> {
    if let Some(key) = key_of(gateway, account) {
        return Ok(key);
    }
    catalog::current(gateway).await?;
    Ok(cipher(&keys::provide(&gateway.jetstream.nodes, account, KEY_NAME).await?))
}

fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the cipher's length"))
}
