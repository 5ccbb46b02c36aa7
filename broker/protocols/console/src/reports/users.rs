//! `/users`: an account's users with their permissions, from this server's configuration.
//!
//! An operator sees them all. Any other user sees only itself, which is what `$SYS.REQ.USER.INFO` tells it. A row is built field
//! by field, and no field holds a password, a hash, a token or a JWT.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_auth::users::Secret;
use levee_config::{Authorization, Config, ConnectionTypes, Login};
use levee_gateway::{Client, Problem};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Grant;
use serde::{Deserialize, Serialize};

use crate::access::Actor;
use crate::console::{Console, forbidden};
use crate::input::{Listing, Paging, Params};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Options {
    account: String,
}

#[derive(Serialize)]
pub(crate) struct Users {
    #[serde(flatten)]
    listing: Listing<User>,
    /// Whether the viewer sees only itself.
    only_own: bool,
    /// What issues further users, which a server learns of only when they connect.
    issuer: Option<Issuer>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Issuer {
    Operator,
    AuthCallout,
}

#[derive(Serialize)]
struct User {
    /// `None` for a token, and for clients without credentials.
    name: Option<String>,
    credential: Credential,
    /// Whether clients without credentials get this user.
    is_default: bool,
    /// `None` if all are allowed.
    connection_types: Option<Vec<&'static str>>,
    /// `None` if it is unrestricted.
    permissions: Option<Permissions>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Credential {
    Password,
    HashedPassword,
    Nkey,
    Token,
    Jwt,
    /// It has no secret. A certificate may stand for it.
    None,
}

#[derive(Serialize)]
struct Permissions {
    publish: Subjects,
    subscribe: Subjects,
    /// Whether it may publish responses to the requests that it receives. An empty `publish.allow` then allows nothing else.
    responses: bool,
}

#[derive(Serialize)]
struct Subjects {
    allow: Vec<String>,
    deny: Vec<String>,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    Actor { client, own, .. }: Actor,
    Params(Options { account }): Params<Options>,
    Params(paging): Params<Paging>,
) -> Result<Json<Users>, Problem> {
    let policy = console.policy();
    let (config, only_own) = (&*policy.config, !policy.is_operator(&own));
    let named = if account.is_empty() { client.account().as_str() } else { &account };
    if only_own && named != own.account().as_str() {
        return Err(forbidden("the users of another account are shown only to the system account"));
    }
    let account = policy.accounts.names().find(|name| name.as_str() == named);
    let account = account.ok_or_else(|| Problem::not_found("account", named))?;
    let mut users = if only_own { vec![User::of_viewer(config, &own)] } else { configured(config, account) };
    let search = paging.search();
    users.retain(|user| search.matches(user.name.as_deref().unwrap_or_default()));
    users.sort_by(|one, other| one.name.cmp(&other.name));
    let issuer = match (&config.operator, &config.auth_callout) {
        (Some(_), _) => Some(Issuer::Operator),
        (None, callout) => callout.as_ref().map(|_| Issuer::AuthCallout),
    };
    Ok(Json(Users { listing: paging.page(users), only_own, issuer }))
}

fn configured(config: &Config, account: &AccountName) -> Vec<User> {
    // The callout service decides on the others, whatever the configuration says of them.
    let applies = |login: &Login| {
        config.auth_callout.as_ref().is_none_or(|callout| callout.exempts(&login.user, account))
    };
    let logins = config.logins().filter(|(login, of)| of == account && applies(login));
    let mut users: Vec<User> = logins.map(|(login, _)| User::of(config, login)).collect();
    if *account == AccountName::global() && config.operator.is_none() && config.auth_callout.is_none() {
        if matches!(config.authorization, Authorization::Token(_)) {
            users.push(User::unnamed(Credential::Token));
        } else if config.no_auth_user.is_none() && (config.lets_strangers_in() || !config.has_credentials()) {
            users.push(User { is_default: true, ..User::unnamed(Credential::None) });
        }
    }
    users
}

impl User {
    fn of(config: &Config, login: &Login) -> Self {
        let credential = if login.is_nkey {
            Credential::Nkey
        } else if login.password.is_empty() {
            Credential::None
        } else if Secret::new(&login.password).is_hash() {
            Credential::HashedPassword
        } else {
            Credential::Password
        };
        Self {
            name: Some(login.user.clone()),
            credential,
            is_default: config.no_auth_user.as_ref() == Some(&login.user),
            connection_types: names_of(login.connection_types),
            permissions: login.permissions.as_ref().map(Permissions::of),
        }
    }

    fn of_viewer(config: &Config, Client { identity, .. }: &Client) -> Self {
        let permissions = identity.permissions.as_ref().map(|known| Permissions::of(known.grant()));
        if identity.issued.is_some() {
            return Self { name: Some(identity.user.clone()), permissions, ..Self::unnamed(Credential::Jwt) };
        }
        let mut users = configured(config, &identity.account).into_iter();
        let user = users.find(|user| user.name.as_ref().is_none_or(|name| *name == identity.user));
        Self { permissions, ..user.unwrap_or_else(|| Self::unnamed(Credential::None)) }
    }

    fn unnamed(credential: Credential) -> Self {
        Self { name: None, credential, is_default: false, connection_types: None, permissions: None }
    }
}

impl Permissions {
    fn of(Grant { publish, subscribe, responses }: &Grant) -> Self {
        Self {
            publish: Subjects { allow: texts(&publish.allow), deny: texts(&publish.deny) },
            subscribe: Subjects { allow: texts(&subscribe.allow), deny: texts(&subscribe.deny) },
            responses: responses.is_some(),
        }
    }
}

fn texts(filters: &[impl ToString]) -> Vec<String> {
    filters.iter().map(ToString::to_string).collect()
}

/// The names that `allowed_connection_types` has for them. `None` if all are allowed.
fn names_of(types: ConnectionTypes) -> Option<Vec<&'static str>> {
    let ConnectionTypes { standard, websocket, leafnode, leafnode_ws, mqtt, mqtt_ws, kafka } = types;
    let all = [
        (standard, "STANDARD"),
        (websocket, "WEBSOCKET"),
        (leafnode, "LEAFNODE"),
        (leafnode_ws, "LEAFNODE_WS"),
        (mqtt, "MQTT"),
        (mqtt_ws, "MQTT_WS"),
        (kafka, "KAFKA"),
    ];
    let allowed = all.into_iter().filter_map(|(is_allowed, name)| is_allowed.then_some(name));
    (types != ConnectionTypes::default()).then(|| allowed.collect())
}
