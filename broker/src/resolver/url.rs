//! The URL resolver: fetches an account's JWT on first use, and again at an interval. A fetched JWT goes to the other
//! servers like a pushed one, because they route the account's messages and hold its streams.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use levee_protocol::ids::AccountName;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::Semaphore;

use super::replication::Replication;
use super::store::Entry;
use crate::auth::AccountFetcher;
use crate::config::operator::UrlResolver;
use crate::jwt::TOKEN_BYTES_MAX;
use crate::net::authorities;

type Failure = Box<dyn Error + Send + Sync>;

/// As in nats-server. It includes the wait for a permit.
const FETCH_TIMEOUT: Duration = Duration::from_millis(1900);
/// Any client can cause a fetch, by naming an unknown account.
const FETCHES_MAX: usize = 32;
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The HTTP server that has the JWTs.
pub(super) struct HttpSource {
    base: String,
    /// From the user and password in the URL.
    authorization: Option<String>,
    client: Client<HttpsConnector<HttpConnector>, Empty<Bytes>>,
    permits: Semaphore,
}

impl HttpSource {
    pub(super) fn new(settings: &UrlResolver) -> Result<Self, String> {
        let tls = tls(settings).map_err(|error| format!("resolver_tls: {error}"))?;
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
        let uri: Uri = settings.base.parse().map_err(|error| format!("invalid URL: {error}"))?;
        let login = uri.authority().and_then(|authority| Some(authority.as_str().rsplit_once('@')?.0));
        let decoded = |login| percent_encoding::percent_decode_str(login).collect::<Vec<u8>>();
        let authorization = login.map(|login| format!("Basic {}", STANDARD.encode(decoded(login))));
        Ok(Self { base: settings.base.clone(), authorization, client, permits: Semaphore::new(FETCHES_MAX) })
    }

    async fn get(&self, key: &AccountName) -> Result<Bytes, Failure> {
        let _permit = self.permits.acquire().await?;
        let mut request = Request::get(format!("{}{key}", self.base));
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::new())?;
        let response = self.client.request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("the resolver responded with {}", response.status()).into());
        }
        Ok(Limited::new(response.into_body(), TOKEN_BYTES_MAX).collect().await?.to_bytes())
    }
}

fn tls(settings: &UrlResolver) -> Result<ClientConfig, Failure> {
    let certificates = |path: &String| {
        let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        all.map_err(|error| format!("{path}: {error}"))
    };
    let mut roots = RootCertStore::empty();
    let mut config = authorities::client_config(match &settings.ca_file {
        Some(path) => {
            certificates(path)?.into_iter().try_for_each(|certificate| roots.add(certificate))?;
            Arc::new(roots)
        }
        None => authorities::system(),
    });
    match (&settings.cert_file, &settings.key_file) {
        (None, None) => {}
        (Some(chain), Some(path)) => {
            let key = PrivateKeyDer::from_pem_file(path).map_err(|error| format!("{path}: {error}"))?;
            let own = CertifiedKey::from_der(certificates(chain)?, key, config.crypto_provider())?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
        }
        _ => return Err("cert_file and key_file go together".into()),
    }
    Ok(config)
}

/// Fetches accounts into the store.
pub(super) struct UrlFetcher {
    source: HttpSource,
    replication: Arc<Replication>,
}

impl UrlFetcher {
    pub(super) fn new(source: HttpSource, replication: Arc<Replication>) -> Self {
        Self { source, replication }
    }

    /// Fetches the known and the `wanted` accounts at an interval. One that fails keeps its JWT. Runs until dropped.
    pub(super) async fn refresh(self: Arc<Self>, wanted: impl Fn() -> Vec<AccountName>) {
        loop {
            let known = self.replication.store.live();
            let known = known.iter().map(|account| account.token.key.clone());
            let keys: BTreeSet<_> = known.chain(wanted()).collect();
            let mut failures = Vec::new();
            for key in keys {
                failures.extend(self.fetch(&key).await.err().map(|error| format!("{key}: {error}")));
            }
            if let Some(first) = failures.first() {
                tracing::warn!(
                    "{} accounts were not fetched from the resolver, such as {first}",
                    failures.len()
                );
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn fetch_one(&self, key: &AccountName) -> Result<Entry, String> {
        let body = tokio::time::timeout(FETCH_TIMEOUT, self.source.get(key)).await;
        let body = body
            .map_err(|_| "the resolver did not respond in time")?
            .map_err(|error| with_causes(&*error))?;
        let (store, now) = (&self.replication.store, self.replication.now());
        let token =
            store.trust.verify(String::from_utf8_lossy(&body).trim()).map_err(|error| error.to_string())?;
        if token.key != *key {
            return Err(format!("the resolver responded with the JWT of {}", token.key));
        }
        if let Some(known) = store.get(key).filter(|known| known.token().encoded == token.encoded) {
            // A concurrent login may have stored it, and it may not be in effect yet.
            return store.change(|_| Ok(known)).await;
        }
        let entry = store.change(move |store| store.accept(token, now)).await?;
        self.replication.push(std::slice::from_ref(&entry)).await;
        Ok(entry)
    }
}

#[async_trait]
impl AccountFetcher for UrlFetcher {
    /// Also fetches the unknown accounts that it imports from, directly or through others.
    async fn fetch(&self, account: &AccountName) -> Result<(), String> {
        let mut fetched = vec![self.fetch_one(account).await?];
        let mut tried = BTreeSet::new();
        while let Some(importer) = fetched.pop() {
            let exporters: Vec<_> = importer.account.exporters().cloned().collect();
            for exporter in exporters {
                if self.replication.store.get(&exporter).is_none() && tried.insert(exporter.clone()) {
                    // An import without its exporter is inactive, which the router logs.
                    fetched.extend(self.fetch_one(&exporter).await.ok());
                }
            }
        }
        Ok(())
    }
}

/// The HTTP client's own message does not say what failed.
fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
