//! Gets and keeps the access token of a sink, by the client credentials grant (RFC 6749, section 4.4). The token endpoint has a
//! [`Pool`] like a sink's, and so the same rules for addresses, redirects and shares.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use levee_config::LEVEE_VERSION;
use levee_events::resource::OAuth2;
use levee_runtime::clock;
use serde_json::Value;
use tokio::time::Instant;
use url::form_urlencoded;

use super::deliver::Failure;
use super::pool::Pool;
use super::webhook::{read_up_to, root_cause};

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

pub(super) struct Tokens {
    settings: OAuth2,
    pool: Arc<Pool>,
    /// Locked during a request, so that all deliveries share its result.
    latest: tokio::sync::Mutex<Option<Fetched>>,
}

struct Fetched {
    result: Result<Token, String>,
    until: Instant,
}

#[derive(Clone)]
pub(super) struct Token {
    pub(super) authorization: HeaderValue,
    received: Instant,
}

impl Tokens {
    pub(super) fn new(settings: OAuth2, pool: Arc<Pool>) -> Self {
        Self { settings, pool, latest: tokio::sync::Mutex::default() }
    }

    /// A failure has no status, because it says nothing about the event, which is therefore retried.
    pub(super) async fn current(
        &self,
        timeout: Duration,
        report: &impl Fn(String),
    ) -> Result<Token, Failure> {
        let mut latest = self.latest.lock().await;
        let fetched = match latest.take().filter(|fetched| clock::monotonic() < fetched.until) {
            Some(fetched) => fetched,
            None => Box::pin(self.fetch(timeout, report)).await.unwrap_or_else(|reason| Fetched {
                result: Err(reason),
                until: clock::monotonic() + REQUEST_INTERVAL,
            }),
        };
        let result = latest.insert(fetched).result.clone();
        result.map_err(|reason| {
            Failure::without_response(format!("the token endpoint gave no token: {reason}"))
        })
    }

    /// Forgets a token that the sink has refused, unless it is replaced already.
    pub(super) async fn discard(&self, refused: &Token) {
        tokio::time::sleep_until(refused.received + REQUEST_INTERVAL).await;
        let mut latest = self.latest.lock().await;
        latest
            .take_if(|fetched| fetched.result.as_ref().is_ok_and(|token| token.received == refused.received));
    }

    async fn fetch(&self, timeout: Duration, report: &impl Fn(String)) -> Result<Fetched, String> {
        let request = self.request().map_err(|error| error.to_string())?;
        let mut lease = self.pool.lease(report).await;
        let exchange = async {
            let response = lease.send(request).await.map_err(|error| root_cause(&*error))?;
            let (head, body) = response.ok_or("it closed the connection")?.into_parts();
            let (body, _) =
                read_up_to(body, RESPONSE_BYTES_MAX, |_| Ok(())).await.map_err(|problem| problem.detail)?;
            parse(head.status, &body)
        };
        let outcome = tokio::time::timeout(timeout, exchange).await;
        // The next request is usually an hour away.
        lease.discard();
        outcome.map_err(|_| format!("no response within {timeout:?}"))?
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

fn parse(status: StatusCode, body: &[u8]) -> Result<Fetched, String> {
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
    let seconds = response["expires_in"].as_u64().or_else(|| response["expires_in"].as_str()?.parse().ok());
    let lifetime = seconds.map_or(LIFETIME_MAX, Duration::from_secs).min(LIFETIME_MAX);
    let received = clock::monotonic();
    // It is renewed early, so that it does not expire on its way to the sink.
    let until = received + (lifetime * 9 / 10).max(REQUEST_INTERVAL);
    Ok(Fetched { result: Ok(Token { authorization, received }), until })
}

impl Token {
    pub(super) fn text(&self) -> &str {
        self.authorization.to_str().unwrap_or_default().trim_start_matches("Bearer ")
    }
}
