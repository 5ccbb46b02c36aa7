//! The source of a URL resolver: an HTTP server that has a JWT under each account's key.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use levee_config::jwt::TOKEN_BYTES_MAX;
use levee_config::operator::UrlResolver;
use levee_protocol::ids::AccountName;
use levee_runtime::net::authorities;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::Semaphore;

use super::error::{Cause, Error};
use super::fetcher::FETCHES_MAX;

/// As in nats-server. It includes the wait for a permit.
const FETCH_TIMEOUT: Duration = Duration::from_millis(1900);
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The HTTP server that has the JWTs.
pub(super) struct HttpSource {
    base: String,
    /// From the user and password in the URL.
    authorization: Option<String>,
    client: Client<HttpsConnector<HttpConnector>, Empty<Bytes>>,
    permits: Semaphore,
}

impl HttpSource {
    pub(super) fn new(settings: &UrlResolver) -> Result<Self, Error> {
        let tls = tls(settings).map_err(Error::Tls)?;
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
        let uri: Uri = settings.base.parse()?;
        let login = uri.authority().and_then(|authority| Some(authority.as_str().rsplit_once('@')?.0));
        let decoded = |login| percent_encoding::percent_decode_str(login).collect::<Vec<u8>>();
        let authorization = login.map(|login| format!("Basic {}", STANDARD.encode(decoded(login))));
        Ok(Self { base: settings.base.clone(), authorization, client, permits: Semaphore::new(FETCHES_MAX) })
    }

    pub(super) async fn get(&self, key: &AccountName) -> Result<Bytes, Error> {
        let body = tokio::time::timeout(FETCH_TIMEOUT, self.request(key)).await;
        body.map_err(|_| Error::HttpTimeout)?.map_err(|cause| Error::Http { cause })
    }

    async fn request(&self, key: &AccountName) -> Result<Bytes, Cause> {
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

fn tls(settings: &UrlResolver) -> Result<ClientConfig, Cause> {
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
