//! HTTP requests to one sink: encoding, credentials, the signature, and reading the response. Redirects are not followed.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use levee_config::LEVEE_VERSION;
use levee_config::tls::Authorities;
use levee_events::codec::{self, Decoded, binary};
use levee_events::dispatch::Cause;
use levee_events::event::CONTENT_TYPE;
use levee_events::mask::Secrets;
use levee_events::resource::{Auth, Format, OAuth2, Trigger, TriggerSpec};
use levee_events::sink::Sink;
use levee_events::{Event, Invalid, delivery, signature};
use levee_frontend::nats::Sessions;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_runtime::net::authorities;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;

use super::Key;
use super::aws::Signer;
use super::connector::{self, Connector};
use super::deliver::{Failure, Outcome};
use super::oauth2::{Token, Tokens};
use super::pool::Pool;
use crate::catalog::Entry;
use crate::gateway::{Gateway, Settings};
use crate::ingest::{self, store::Carried};
use crate::problem::Problem;
use crate::read::page::json_of;
use crate::shares::UNCOUNTED_BYTES_MAX;
use crate::shares::budget::Share;

/// How much is read of a response that is no event.
const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// And of one from AWS, which has a result for each of up to 500 entries.
const AWS_RESPONSE_BYTES_MAX: usize = 256 << 10;
/// How much of it is kept, for a dead letter.
const KEPT_BYTES_MAX: usize = 768;
/// Enough for the one host of a pool. The default would allocate a table of 32 hosts for each trigger.
const TLS_SESSIONS_MAX: usize = 16;
/// An attempt at a forbidden address has no backoff, so it ends only after this time.
const FORBIDDEN_DELAY: Duration = Duration::from_secs(1);
/// Headers that frame the request or carry the event, which `auth.headers` can not set.
const RESERVED: [&str; 8] =
    ["host", "connection", "content-length", "content-type", "transfer-encoding", "upgrade", "te", "expect"];

/// A sink with its connections. The error is that of a stored trigger which this server can not use.
pub(super) struct Webhook(Result<Target, Invalid>);

struct Target {
    headers: HeaderMap,
    tokens: Option<Arc<Tokens>>,
    signer: Option<Signer>,
    secrets: Secrets,
    is_recorded: bool,
    pool: Arc<Pool>,
    sessions: Arc<Sessions>,
    /// The memory for events in structured mode, and for replies.
    encoded: Share,
    replies: Share,
}

/// The trigger that a webhook belongs to.
pub(super) struct Owner<'a> {
    pub(super) key: &'a Key,
    pub(super) trigger: &'a Entry<Trigger>,
    pub(super) settings: &'a Settings,
    /// Whether its bus records attempts, which show the responses to accepted events too.
    pub(super) is_recorded: bool,
}

/// Checks a sink's URL, and the addresses that it has now.
pub(crate) async fn check_url(gateway: &Gateway, account: &AccountName, url: &str) -> Result<(), Invalid> {
    let (uri, settings) = (parse_url(url)?, gateway.settings());
    let lookups = gateway.shares.lookups.of_trigger(account);
    connector::check(&settings.sinks, &lookups, &uri).await.map_err(Invalid::new)
}

/// Why a stored trigger may not call its sink or its token endpoint, if that is so.
pub(super) async fn forbidden(gateway: &Gateway, account: &AccountName, trigger: &Trigger) -> Option<String> {
    let Sink::Url(url) = &trigger.sink else { return None };
    if let Err(error) = check_url(gateway, account, url).await {
        return Some(format!("its sink {} is forbidden: {}", trigger.sink, error.detail));
    }
    let oauth2 = trigger.spec.auth.as_ref()?.oauth2.as_ref()?;
    let error = check_url(gateway, account, &oauth2.token_url).await.err()?;
    Some(format!("its token endpoint is forbidden: {}", error.detail))
}

pub(crate) async fn check_auth(
    gateway: &Gateway,
    account: &AccountName,
    spec: &TriggerSpec,
) -> Result<(), Invalid> {
    let Some(auth) = &spec.auth else { return Ok(()) };
    if let Some(aws) = &auth.aws {
        Signer::new(aws, &parse_url(&spec.sink)?, &gateway.settings(), account)
            .map_err(|error| error.within("aws"))?;
    }
    if let Some(oauth2) = &auth.oauth2 {
        let checked = match Sink::parse(&oauth2.token_url) {
            Ok(Sink::Url(url)) => check_url(gateway, account, &url).await,
            _ => Err(Invalid::new("expected an http:// or https:// URL")),
        };
        checked.map_err(|error| error.within("token_url").within("oauth2"))?;
        tls(&of_token_endpoint(oauth2), false).map_err(|error| error.within("oauth2"))?;
    }
    fixed_headers(auth)?;
    tls(auth, false).map(drop)
}

/// A token endpoint gets none of the sink's credentials.
fn of_token_endpoint(oauth2: &OAuth2) -> Auth {
    Auth { ca: oauth2.ca.clone(), ..Auth::default() }
}

fn parse_url(url: &str) -> Result<Uri, Invalid> {
    let uri: Uri = url.parse().map_err(|error| Invalid::new(format_args!("not a URL: {error}")))?;
    match uri.authority() {
        Some(authority) if authority.as_str().contains('@') => {
            Err(Invalid::new("credentials belong in auth, which keeps them secret"))
        }
        Some(authority) if !authority.host().is_empty() => Ok(uri),
        _ => Err(Invalid::new("the URL has no host")),
    }
}

fn fixed_headers(auth: &Auth) -> Result<HeaderMap, Invalid> {
    let secret = |text: &str| {
        let mut value = HeaderValue::try_from(text).map_err(|_| Invalid::new("not a valid header value"))?;
        value.set_sensitive(true);
        Ok::<_, Invalid>(value)
    };
    let mut headers = HeaderMap::new();
    headers.extend(
        HeaderValue::try_from(format!("levee/{LEVEE_VERSION}")).ok().map(|agent| (header::USER_AGENT, agent)),
    );
    for (text, value) in &auth.headers {
        let name = HeaderName::try_from(text)
            .ok()
            .filter(|name| !RESERVED.contains(&name.as_str()) && !name.as_str().starts_with(binary::PREFIX));
        let header = name
            .ok_or_else(|| Invalid::new("not a header that a trigger can set"))
            .and_then(|name| Ok((name, secret(value)?)));
        let (name, value) = header.map_err(|error| error.within(text).within("headers"))?;
        headers.insert(name, value);
    }
    let authorization = match (&auth.bearer, &auth.basic) {
        (Some(_), Some(_)) => {
            return Err(Invalid::at("basic", "a request has either a bearer token or a password"));
        }
        (Some(token), None) => {
            Some(secret(&format!("Bearer {token}")).map_err(|error| error.within("bearer"))?)
        }
        (None, Some(basic)) => Some(secret(&format!(
            "Basic {}",
            STANDARD.encode(format!("{}:{}", basic.username, basic.password))
        ))?),
        (None, None) => None,
    };
    headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
    Ok(headers)
}

/// Loading the system's authorities takes a moment, so it is left out where they are not needed.
fn tls(auth: &Auth, needs_authorities: bool) -> Result<ClientConfig, Invalid> {
    let certificates = |pem: &str| {
        let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        chain
            .ok()
            .filter(|chain| !chain.is_empty())
            .ok_or_else(|| Invalid::new("expected certificates in PEM"))
    };
    let provider = Arc::new(authorities::provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_safe_default_protocol_versions().map_err(Invalid::new)?;
    let builder = match &auth.ca {
        Some(pem) => {
            let own = certificates(pem)
                .and_then(|listed| Authorities::new(listed, &provider, false).map_err(Invalid::new))
                .map_err(|error| error.within("ca"))?;
            let verifier = levee_cluster::verifier_by_name(own, provider.signature_verification_algorithms);
            builder.dangerous().with_custom_certificate_verifier(verifier)
        }
        None if needs_authorities => builder.with_root_certificates(authorities::system()),
        None => builder.with_root_certificates(RootCertStore::empty()),
    };
    let Some(identity) = &auth.client_certificate else { return Ok(builder.with_no_client_auth()) };
    let config = certificates(&identity.cert).map_err(|error| error.within("cert")).and_then(|chain| {
        let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())
            .map_err(|_| Invalid::at("key", "expected a private key in PEM"))?;
        builder.with_client_auth_cert(chain, key).map_err(|error| Invalid::at("key", error))
    });
    config.map_err(|error| error.within("client_certificate"))
}

impl Webhook {
    /// Only the trigger's sink gets its `auth`.
    pub(super) fn new(gateway: &Gateway, owner: &Owner<'_>, url: &str, auth: Option<&Auth>) -> Self {
        let auth = auth.cloned().unwrap_or_default();
        let (shares, account) = (&gateway.shares, &owner.key.0);
        let pool = |uri: Uri, auth: &Auth| {
            let mut config = tls(auth, uri.scheme_str() == Some("https"))?;
            config.resumption = Resumption::in_memory_sessions(TLS_SESSIONS_MAX);
            let connector = HttpsConnectorBuilder::new().with_tls_config(config);
            let connector =
                connector.https_or_http().enable_http1().enable_http2().wrap_connector(Connector {
                    policy: Arc::clone(&owner.settings.sinks),
                    lookups: shares.lookups.of_trigger(account),
                });
            Ok::<_, Invalid>(Pool::new(gateway, uri, connector, shares.sink_connections.of_trigger(account)))
        };
        let tokens = |oauth2: OAuth2| {
            let endpoint = |oauth2: &OAuth2| pool(parse_url(&oauth2.token_url)?, &of_token_endpoint(oauth2));
            gateway.triggers.tokens.get(owner, oauth2, endpoint)
        };
        let spec = &owner.trigger.document.spec;
        Self(parse_url(url).and_then(|uri| {
            Ok(Target {
                headers: fixed_headers(&auth)?,
                tokens: auth.oauth2.clone().map(tokens).transpose()?,
                signer: auth
                    .aws
                    .as_ref()
                    .map(|aws| Signer::new(aws, &uri, owner.settings, account))
                    .transpose()?,
                secrets: Secrets::of(&json!({"sink": url, "auth": spec["auth"], "signing": spec["signing"]})),
                is_recorded: owner.is_recorded,
                pool: pool(uri, &auth)?,
                sessions: Arc::clone(&gateway.sessions),
                encoded: shares.encoded.of_trigger(account),
                replies: shares.bodies.of_trigger(account),
            })
        }))
    }

    /// Sends an event, and returns the reply if there is one. Waiting for memory or a connection is no part of the timeout.
    /// `may_send` decides after that wait, and `report` gets a wait that an operator has to end.
    pub(super) async fn send(
        &self,
        event: &Event,
        trigger: &Trigger,
        carried: &Carried,
        may_send: impl Fn() -> bool,
        report: impl Fn(String),
    ) -> Result<Outcome, Failure> {
        let target = self.0.as_ref().map_err(|error| Failure::without_response(error.to_string()))?;
        let (reply_bytes_max, timeout) = (target.sessions.limits().max_payload, trigger.policy.timeout);
        let body = target.body(event, trigger.spec.format).await;
        let mut token = match &target.tokens {
            Some(tokens) => Some(tokens.current(&trigger.policy, &report).await?),
            None => None,
        };
        let mut may_renew = true;
        loop {
            let keys = match &target.signer {
                Some(signer) => Some(signer.credential(target.sessions.now()).await?),
                None => None,
            };
            let mut lease = target.pool.lease(&report).await;
            if !may_send() {
                lease.finish().await;
                return Ok(Outcome::Postponed);
            }
            let now = target.sessions.now();
            let mut request = target
                .request(event, body.clone(), trigger, carried, now)
                .map_err(|error| Failure::without_response(error.to_string()))?;
            let headers = request.headers_mut();
            headers.extend(token.as_ref().map(|token| (header::AUTHORIZATION, token.authorization.clone())));
            if let Some((signer, keys)) = target.signer.as_ref().zip(keys.as_ref()) {
                let signed = signer.sign(keys, headers, body.clone());
                signed.map_err(|error| Failure::without_response(error.to_string()))?;
            }
            let exchange = async {
                match lease.send(request).await {
                    Ok(response) => Some(read(response?, now, target, reply_bytes_max).await),
                    Err(error) => Some(Err(Failure {
                        is_free: connector::is_forbidden(&*error),
                        ..Failure::without_response(root_cause(&*error))
                    })),
                }
            };
            let Ok(outcome) = tokio::time::timeout(timeout, exchange).await else {
                // A sink that got the event may hang on it.
                let cause = if lease.is_connected() { Cause::Ambiguous } else { Cause::Unavailable };
                lease.discard();
                return Err(Failure {
                    cause,
                    ..Failure::without_response(format!("no response within {timeout:?}"))
                });
            };
            let Some(mut outcome) = outcome else { continue };
            lease.finish().await;
            if outcome.as_ref().is_err_and(|failure| failure.is_free) {
                tokio::time::sleep(FORBIDDEN_DELAY).await;
            }
            // A token can be revoked before it expires, and some gateways respond to that with 403.
            if let (Some(tokens), Some(refused)) = (&target.tokens, &token)
                && matches!(outcome, Err(Failure { status: Some(401 | 403), .. }))
                && std::mem::take(&mut may_renew)
            {
                token = Some(tokens.renew(refused, &trigger.policy, &report).await?);
                continue;
            }
            target.mask(
                &mut outcome,
                token.as_deref().map(Token::text).or_else(|| keys.as_ref()?.token.as_deref()),
            );
            return outcome;
        }
    }
}

impl Target {
    async fn body(&self, event: &Event, format: Format) -> Bytes {
        if format != Format::Json {
            return event.data.clone();
        }
        let size = |json: &Bytes| json.len().saturating_sub(UNCOUNTED_BYTES_MAX);
        let Ok((json, permit)) =
            self.encoded.fit(|| async { Ok::<_, Infallible>(json_of(event)) }, size).await;
        permit.attach(json)
    }

    /// All that a sink has said passes through here before it reaches a trace, a dead letter, a status or the log.
    fn mask(&self, outcome: &mut Result<Outcome, Failure>, token: Option<&str>) {
        let mask = |text: &[u8]| {
            self.secrets.mask(&text[..text.len().min(RESPONSE_BYTES_MAX)], token, KEPT_BYTES_MAX)
        };
        let (body, reason) = match outcome {
            Ok(Outcome::Accepted { body, reply, .. }) => {
                if !self.is_recorded {
                    body.clear();
                }
                (body, reply.as_mut().and_then(|reply| reply.as_mut().err()))
            }
            Ok(_) => return,
            Err(Failure { body, reason, .. }) => (body, Some(reason)),
        };
        if !body.is_empty() {
            *body = mask(body).into();
        }
        if let Some(reason) = reason {
            *reason = String::from_utf8_lossy(&mask(reason.as_bytes())).into_owned();
        }
    }

    fn request(
        &self,
        event: &Event,
        body: Bytes,
        trigger: &Trigger,
        carried: &Carried,
        now: Timestamp,
    ) -> Result<Request<Full<Bytes>>, http::Error> {
        let mut request = Request::builder().method(Method::POST);
        if trigger.spec.format == Format::Json {
            request = request.header(header::CONTENT_TYPE, codec::STRUCTURED);
        } else {
            for (name, value) in event.attributes() {
                request = match name {
                    CONTENT_TYPE => request.header(header::CONTENT_TYPE, value),
                    _ => request.header([binary::PREFIX, name].concat(), &*binary::encode_value(value)),
                };
            }
        }
        for (name, value) in &carried.trace {
            request = request.header(*name, value);
        }
        if !trigger.keys.is_empty() {
            let (id, timestamp) =
                (carried.id_or(|| signature::webhook_id(event)), (now.0 / 1_000_000_000).to_string());
            request =
                request.header("webhook-signature", signature::sign(&trigger.keys, &id, &timestamp, &body));
            request = request.header("webhook-id", id).header("webhook-timestamp", timestamp);
        }
        // Knative's sinks reply only to a sender that says that it takes replies.
        let mut request = request.header("prefer", "reply").body(Full::new(body))?;
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }
}

async fn read(
    response: http::Response<Incoming>,
    now: Timestamp,
    target: &Target,
    reply_bytes_max: usize,
) -> Result<Outcome, Failure> {
    let (head, body) = response.into_parts();
    let status = head.status.as_u16();
    let text = |name| head.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let is_structured = text(header::CONTENT_TYPE)
        .is_some_and(|found| codec::media_type(found).eq_ignore_ascii_case(codec::STRUCTURED));
    if head.status == StatusCode::OK && (is_structured || head.headers.contains_key("ce-specversion")) {
        let mut permit = target.replies.nothing();
        let (body, is_whole) = read_up_to(body, reply_bytes_max, |bytes| permit.try_grow(bytes)).await?;
        let body = permit.attach(body);
        let reply = if is_whole {
            match ingest::decode(&head.headers, &body) {
                Ok(Decoded::One(event)) => Some(Ok(event)),
                Ok(Decoded::Batch(_) | Decoded::Raw) => None,
                Err(problem) => Some(Err(problem.detail)),
            }
        } else if body.len() > reply_bytes_max {
            Some(Err(format!("it is larger than {reply_bytes_max} bytes")))
        } else {
            let reason = "the reply is cut short".to_owned();
            return Err(Failure { status: Some(502), ..Failure::without_response(reason) });
        };
        return Ok(Outcome::Accepted {
            status,
            body: body.slice(..body.len().min(RESPONSE_BYTES_MAX)),
            reply,
        });
    }
    // Reading it to the end keeps the connection.
    let bytes_max = if target.signer.is_some() { AWS_RESPONSE_BYTES_MAX } else { RESPONSE_BYTES_MAX };
    let (body, is_whole) = read_up_to(body, bytes_max, |_| Ok(())).await?;
    let (status, cause, reason) = match target.signer.as_ref().map(|signer| signer.error(&head, &body)) {
        Some(Some(error)) => (error.status, error.cause, error.reason),
        // The rest may have named a failed entry.
        Some(None) if head.status.is_success() && !is_whole && body.len() <= bytes_max => {
            (502, Cause::Unavailable, "the response is cut short".to_owned())
        }
        _ if head.status.is_success() => return Ok(Outcome::Accepted { status, body, reply: None }),
        _ => (status, Cause::of_status(status), format!("the sink responded with {}", head.status)),
    };
    let retry_after = retry_after(&head.headers, now);
    Err(Failure { status: Some(status), cause, retry_after, reason, body, is_free: false })
}

pub(super) fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let now = UNIX_EPOCH + Duration::from_nanos(now.0.unsigned_abs());
    delivery::retry_after(headers.get(header::RETRY_AFTER)?.to_str().ok()?, now)
}

/// The start of a body, and whether that is all of it.
pub(super) async fn read_up_to(
    mut body: Incoming,
    limit: usize,
    mut count: impl FnMut(usize) -> Result<(), Problem>,
) -> Result<(Bytes, bool), Problem> {
    let mut bytes = Vec::new();
    let is_whole = loop {
        match body.frame().await {
            Some(Ok(frame)) => {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                count(data.len())?;
                bytes.extend_from_slice(data);
            }
            end => break end.is_none(),
        }
        if bytes.len() > limit {
            break false;
        }
    };
    Ok((bytes.into(), is_whole))
}

/// hyper's own errors only say in which phase the request failed.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}
