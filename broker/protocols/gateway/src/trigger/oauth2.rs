//! Gets and keeps the access token of a sink, by the client credentials grant (RFC 6749, section 4.4). The token endpoint has a
//! [`Pool`] like a sink's, and so the same rules for addresses, redirects and shares.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use levee_config::LEVEE_VERSION;
use levee_events::Invalid;
use levee_events::delivery::Policy;
use levee_events::resource::OAuth2;
use levee_events::sink::AddressPolicy;
use levee_runtime::clock;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;
use url::form_urlencoded;

use super::Key;
use super::deliver::Failure;
use super::pool::Pool;
use super::webhook::{Owner, read_up_to, retry_after, root_cause};

/// The least time between two requests to the endpoint.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Also the lifetime of a token that states none.
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Only these codes of RFC 6749 are reported, because the rest of a response may repeat the secret.
const ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// The tokens of the triggers on this server, so that the dispatchers of a trigger's partitions use the same.
#[derive(Default)]
pub(super) struct SharedTokens(Mutex<HashMap<(Key, u64), Weak<Tokens>>>);

impl SharedTokens {
    /// Those of one revision of a trigger. After a reload, the endpoint may no longer be allowed, so they start over.
    pub(super) fn get(
        &self,
        owner: &Owner<'_>,
        settings: OAuth2,
        pool: impl FnOnce(&OAuth2) -> Result<Arc<Pool>, Invalid>,
    ) -> Result<Arc<Tokens>, Invalid> {
        let (key, policy) = ((owner.key.clone(), owner.trigger.revision), &owner.settings.sinks);
        let known = self.0.lock().get(&key).and_then(Weak::upgrade);
        if let Some(tokens) = known.filter(|tokens| Arc::ptr_eq(&tokens.policy, policy)) {
            return Ok(tokens);
        }
        let tokens = Arc::new(Tokens {
            pool: pool(&settings)?,
            settings,
            policy: Arc::clone(policy),
            latest: ArcSwapOption::empty(),
            setback: tokio::sync::Mutex::default(),
        });
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, tokens| tokens.strong_count() > 0);
        }
        all.insert(key, Arc::downgrade(&tokens));
        Ok(tokens)
    }
}

pub(super) struct Tokens {
    settings: OAuth2,
    policy: Arc<AddressPolicy>,
    pool: Arc<Pool>,
    latest: ArcSwapOption<Token>,
    /// How the last request failed. Locked during a request, so that all deliveries share its result.
    setback: tokio::sync::Mutex<Option<Setback>>,
}

pub(super) struct Token {
    pub(super) authorization: HeaderValue,
    received: Instant,
    lifetime: Duration,
}

struct Setback {
    reason: String,
    /// The endpoint gets no request before this time.
    until: Instant,
    has_retry_after: bool,
}

impl Tokens {
    /// A token is renewed early, so that it does not expire on its way to the sink. Until it does, it serves the deliveries that would
    /// otherwise wait for the endpoint, or fail with it.
    pub(super) async fn current(
        &self,
        policy: &Policy,
        report: &impl Fn(String),
    ) -> Result<Arc<Token>, Failure> {
        let latest = self.latest.load_full();
        if let Some(token) = latest.as_ref().filter(|token| token.is_valid())
            && (token.is_fresh() || self.setback.try_lock().is_err())
        {
            return Ok(Arc::clone(token));
        }
        let renewed = self.replace(latest.as_ref(), policy, report).await;
        renewed.or_else(|failure| latest.filter(|token| token.is_valid()).ok_or(failure))
    }

    /// Another token than the one that the sink has refused. If there is none, other events still try that one.
    pub(super) async fn renew(
        &self,
        refused: &Arc<Token>,
        policy: &Policy,
        report: &impl Fn(String),
    ) -> Result<Arc<Token>, Failure> {
        tokio::time::sleep_until(refused.received + REQUEST_INTERVAL).await;
        self.replace(Some(refused), policy, report).await
    }

    /// A failure has no status, because it says nothing about the event, which is therefore retried.
    async fn replace(
        &self,
        old: Option<&Arc<Token>>,
        policy: &Policy,
        report: &impl Fn(String),
    ) -> Result<Arc<Token>, Failure> {
        let mut setback = self.setback.lock().await;
        let is_other = |token: &Arc<Token>| old.is_none_or(|old| !Arc::ptr_eq(old, token));
        if let Some(token) = self.latest.load_full().filter(is_other) {
            return Ok(token);
        }
        let failed = match setback.take().filter(|setback| clock::monotonic() < setback.until) {
            Some(failed) => failed,
            None => match Box::pin(self.fetch(policy, report)).await.map(Arc::new) {
                Ok(token) => {
                    self.latest.store(Some(Arc::clone(&token)));
                    return Ok(token);
                }
                Err(failed) => failed,
            },
        };
        let Setback { reason, until, has_retry_after } = setback.insert(failed);
        Err(Failure {
            retry_after: has_retry_after.then(|| until.saturating_duration_since(clock::monotonic())),
            ..Failure::without_response(format!("the token endpoint gave no token: {reason}"))
        })
    }

    async fn fetch(&self, policy: &Policy, report: &impl Fn(String)) -> Result<Token, Setback> {
        let (mut lease, mut pause) = (self.pool.lease(report).await, None);
        let exchange = async {
            let request = self.request().map_err(|error| error.to_string())?;
            let response = lease.send(request).await.map_err(|error| root_cause(&*error))?;
            let (head, body) = response.ok_or("it closed the connection")?.into_parts();
            pause = policy.pause(Some(head.status.as_u16()), retry_after(&head.headers, clock::wall()));
            let (body, _) =
                read_up_to(body, RESPONSE_BYTES_MAX, |_| Ok(())).await.map_err(|problem| problem.detail)?;
            parse(head.status, &body)
        };
        let outcome = tokio::time::timeout(policy.timeout, exchange).await;
        // The next request is usually an hour away.
        lease.discard();
        let outcome = outcome.unwrap_or_else(|_| Err(format!("no response within {:?}", policy.timeout)));
        outcome.map_err(|reason| Setback {
            reason,
            until: clock::monotonic() + pause.unwrap_or_default().clamp(REQUEST_INTERVAL, LIFETIME_MAX),
            has_retry_after: pause.is_some(),
        })
    }

    fn request(&self) -> Result<Request<Full<Bytes>>, http::Error> {
        let OAuth2 { client_id, client_secret, scope, audience, credentials_in_body, .. } = &self.settings;
        let mut request = Request::builder()
            .method(Method::POST)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, format!("levee/{LEVEE_VERSION}"));
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        form.extend_pairs(scope.iter().map(|scope| ("scope", scope)));
        form.extend_pairs(audience.iter().map(|audience| ("audience", audience)));
        if *credentials_in_body {
            form.append_pair("client_id", client_id).append_pair("client_secret", client_secret);
        } else {
            let pair = [client_id, client_secret]
                .map(|text| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>());
            request =
                request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(pair.join(":"))));
        }
        request.body(Full::new(form.finish().into()))
    }
}

fn parse(status: StatusCode, body: &[u8]) -> Result<Token, String> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    if !status.is_success() {
        let code = ERRORS.into_iter().find(|code| response["error"] == *code);
        return Err(format!(
            "it responded with {status}{}",
            code.map(|code| format!(" ({code})")).unwrap_or_default()
        ));
    }
    let is_bearer = response["token_type"].as_str().is_none_or(|kind| kind.eq_ignore_ascii_case("bearer"));
    let token = response["access_token"].as_str().filter(|token| is_bearer && !token.is_empty());
    let mut authorization = token
        .and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok())
        .ok_or("its response has no bearer token")?;
    authorization.set_sensitive(true);
    // Some providers write the number as a string.
    let expires_in = &response["expires_in"];
    let seconds = expires_in.as_f64().or_else(|| expires_in.as_str()?.trim().parse().ok());
    let lifetime = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let lifetime = lifetime.unwrap_or(LIFETIME_MAX).clamp(REQUEST_INTERVAL, LIFETIME_MAX);
    Ok(Token { authorization, received: clock::monotonic(), lifetime })
}

impl Token {
    fn is_valid(&self) -> bool {
        clock::monotonic() < self.received + self.lifetime
    }

    fn is_fresh(&self) -> bool {
        clock::monotonic() < self.received + (self.lifetime * 9 / 10).max(REQUEST_INTERVAL)
    }

    pub(super) fn text(&self) -> &str {
        self.authorization.to_str().unwrap_or_default().trim_start_matches("Bearer ")
    }
}
