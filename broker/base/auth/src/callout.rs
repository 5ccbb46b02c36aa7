//! Auth callout: a service decides on a login, and answers with a user JWT.
//!
//! The server makes a fresh user key for each request and accepts only a response for that key, so a recorded response is
//! of no use for another login.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use levee_config::account::Accounts;
use levee_config::jwt::{self, ResponseClaims, Token, UserClaims};
use levee_config::{AuthCallout, Config};
use levee_protocol::ids::AccountName;
use levee_protocol::permission::Permissions;
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;
use levee_runtime::net::certificate::Certificate;
use nkeys::{KeyPair, XKey};
use serde_json::{Value, json};

use crate::{ConnectionType, Credentials, ExternalAuth, Identity, Issued, Rejection};

/// The subject of requests, in the callout account.
pub const SUBJECT: &str = "$SYS.REQ.USER.AUTH";

/// How a port authenticates with an `auth_callout` block.
#[derive(Clone, Debug)]
pub struct CalloutAuth {
    pub(super) settings: AuthCallout,
    /// The accounts that the service may name.
    accounts: BTreeSet<AccountName>,
    timeout: Duration,
    domain: Option<String>,
}

impl CalloutAuth {
    /// The settings of a configuration, if it has a callout.
    #[must_use]
    pub fn of(config: &Config) -> Option<Self> {
        let settings = config.auth_callout.clone()?;
        let accounts = Accounts::of(config).names().cloned().collect();
        let domain = config.jetstream_domain().map(str::to_owned);
        Some(Self { settings, accounts, timeout: config.auth_timeout, domain })
    }

    /// Asks the service.
    pub(super) async fn login(
        &self,
        external: &ExternalAuth,
        given: Credentials<'_>,
    ) -> Result<Identity, Rejection> {
        let AuthCallout { issuer, account, xkey, .. } = &self.settings;
        let service = Service { account, subject: issuer, xkey: xkey.as_deref(), timeout: self.timeout };
        let name = if given.nkey.is_empty() { given.user } else { given.nkey };
        let user =
            external.callout()?.ask(&service, |key| key == issuer, &given, name, external.now()).await?;
        let issued = Issued { user, account: None, is_from_callout: true };
        issued.admit(&given.client)?;
        self.identity(&issued, external.now())
    }

    /// The identity of a user that the service has issued.
    pub(super) fn identity(&self, issued: &Issued, now: Timestamp) -> Result<Identity, Rejection> {
        let user = &issued.user;
        if user.issuer != self.settings.issuer || !user.claims.issuer_account.is_empty() {
            return Err(failed("the user JWT must be signed by `issuer`, without issuer_account"));
        }
        let account = AccountName::parse(&user.audience).ok().filter(|name| self.accounts.contains(name));
        let account =
            account.ok_or_else(|| failed(format_args!("there is no account {:?}", user.audience)))?;
        issued.identity(account, self.domain.as_deref(), now).map(|identity| self.restrict(identity))
    }

    /// Keeps a client of the callout account from posing as a server.
    pub(super) fn restrict(&self, identity: Identity) -> Identity {
        if identity.account == self.settings.account { deny_requests(identity) } else { identity }
    }
}

/// Denies publishing on [`SUBJECT`].
pub(super) fn deny_requests(identity: Identity) -> Identity {
    let mut grant = identity.permissions.as_ref().map(|known| known.grant().clone()).unwrap_or_default();
    let denied = Filter::parse(SUBJECT).expect("the constant is a subject");
    if !grant.publish.deny.contains(&denied) {
        grant.publish.deny.push(denied);
    }
    Identity { permissions: Some(Arc::new(Permissions::new(grant))), ..identity }
}

/// Carries requests to callout services.
#[async_trait]
pub trait CalloutTransport: Send + Sync {
    /// This server's `name`, `host`, `version`, `cluster` and `tags`.
    fn server(&self) -> Value;

    /// Sends a request on [`SUBJECT`] once a service listens, and waits for the response without a timeout.
    async fn request(&self, account: &AccountName, header: Bytes, payload: Bytes) -> Result<Bytes, String>;
}

/// One callout service.
pub(super) struct Service<'a> {
    pub(super) account: &'a AccountName,
    /// The `sub` of requests.
    pub(super) subject: &'a str,
    pub(super) xkey: Option<&'a str>,
    pub(super) timeout: Duration,
}

/// The server's side of callouts.
pub struct CalloutClient {
    /// Its public key is the server id.
    pub key: KeyPair,
    /// The server's key for encrypted requests and responses.
    pub xkey: XKey,
    /// How requests reach the callout service.
    pub transport: Box<dyn CalloutTransport>,
}

impl CalloutClient {
    /// The user JWT that the service issues for a client. The caller must check the issuer of that JWT.
    pub(super) async fn ask(
        &self,
        service: &Service<'_>,
        is_signer: impl Fn(&str) -> bool,
        given: &Credentials<'_>,
        user_name: &str,
        now: Timestamp,
    ) -> Result<Token<UserClaims>, Rejection> {
        let user_key = KeyPair::new_user().public_key();
        let request = self.request(service, given, user_name, &user_key, now);
        let response = self.exchange(service, jwt::encode(&request, &self.key).map_err(failed)?).await?;
        let response =
            Token::<ResponseClaims>::decode(&String::from_utf8_lossy(&response)).map_err(failed)?;
        if !is_signer(&response.issuer) {
            return Err(failed(format_args!(
                "the response is signed by the unknown key {}",
                response.issuer
            )));
        }
        if response.subject != user_key
            || response.audience != self.key.public_key()
            || response.has_expired(now)
        {
            return Err(failed("the response is for another request"));
        }
        if !response.claims.error.is_empty() {
            return Err(failed(format_args!("the service refused: {:?}", response.claims.error)));
        }
        let user = Token::<UserClaims>::decode(&response.claims.jwt).map_err(failed)?;
        if user.subject == user_key { Ok(user) } else { Err(failed("the user JWT is for another request")) }
    }

    /// Sends a request and returns the response, encrypting and decrypting if the service has a key.
    async fn exchange(&self, service: &Service<'_>, request: String) -> Result<Bytes, Rejection> {
        let recipient = service.xkey.map(XKey::from_public_key).transpose().map_err(failed)?;
        let (header, payload) = match &recipient {
            Some(recipient) => (
                format!("NATS/1.0\r\nNats-Server-Xkey: {}\r\n\r\n", self.xkey.public_key()),
                self.xkey.seal(request.as_bytes(), recipient).map_err(failed)?,
            ),
            None => (String::new(), request.into_bytes()),
        };
        let response = self.transport.request(service.account, header.into(), payload.into());
        let response = tokio::time::timeout(service.timeout, response).await;
        let response = response.map_err(|_| failed("no service responded in time"))?.map_err(failed)?;
        match &recipient {
            Some(sender) if !response.starts_with(b"eyJ") => {
                self.xkey.open(&response, sender).map(Bytes::from).map_err(failed)
            }
            _ => Ok(response),
        }
    }

    fn request(
        &self,
        service: &Service<'_>,
        given: &Credentials<'_>,
        user_name: &str,
        user_key: &str,
        now: Timestamp,
    ) -> Value {
        let client = &given.client;
        let mut server = self.transport.server();
        server["id"] = self.key.public_key().into();
        server["xkey"] = service.xkey.map(|_| self.xkey.public_key()).unwrap_or_default().into();
        let (kind, transport) = match client.connection {
            ConnectionType::Standard => ("Client", "nats"),
            ConnectionType::WebSocket => ("Client", "websocket"),
            ConnectionType::Mqtt | ConnectionType::MqttWs => ("Client", "mqtt"),
            ConnectionType::Kafka => ("Client", "kafka"),
            ConnectionType::LeafNode | ConnectionType::LeafNodeWs => ("Leafnode", ""),
        };
        let mut nats = json!({
            "type": "authorization_request",
            "version": 2,
            "server_id": without_empty(server),
            "user_nkey": user_key,
            "client_info": without_empty(json!({
                "host": client.address.map(|address| address.to_string()).unwrap_or_default(),
                "id": client.id,
                "user": user_name,
                "name": client.name,
                "kind": kind,
                "type": transport,
                "mqtt_id": client.mqtt_id,
                "nonce": if given.signature.is_empty() { "" } else { given.nonce },
            })),
            "connect_opts": without_empty(json!({
                "jwt": given.jwt,
                "nkey": given.nkey,
                "sig": given.signature,
                "auth_token": given.token,
                "user": given.user,
                "pass": given.password,
                "name": client.name,
                "lang": client.lang,
                "version": client.version,
                "protocol": client.protocol,
            })),
        });
        if let Some(tls) = client.tls {
            nats["client_tls"] = json!({ "version": tls.version, "cipher": tls.cipher_suite });
            if !tls.certificates.is_empty() {
                let chain: Vec<_> = tls.certificates.iter().map(Certificate::to_pem).collect();
                nats["client_tls"]["verified_chains"] = json!([chain]);
            }
        }
        let issued_at = now.0 / 1_000_000_000;
        json!({
            "jti": user_key,
            "iat": issued_at,
            // Rounded up, so that the request does not expire before the timeout.
            "exp": issued_at.saturating_add_unsigned(service.timeout.as_secs() + 1),
            "iss": self.key.public_key(),
            "sub": service.subject,
            "aud": "nats-authorization-request",
            "nats": nats,
        })
    }
}

fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| *value != "" && *value != json!([]));
    }
    object
}

fn failed(reason: impl std::fmt::Display) -> Rejection {
    Rejection::Other(format!("auth callout: {reason}"))
}
