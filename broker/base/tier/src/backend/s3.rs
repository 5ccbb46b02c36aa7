//! The client of an S3-compatible store, from the settings and the standard environment variables.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, PutPayload, RetryConfig,
};

use super::cause;
use super::response::Rejection;
use super::transport::Connector;
use crate::settings::parse_endpoint;
use crate::{AccessKey, Credentials, InvalidSettings, Settings};

/// Includes the lookup, which takes 5 s while the first name server is down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The variables through which Kubernetes and ECS give a role to a process.
const ROLE_VARIABLES: [(&str, AmazonS3ConfigKey); 6] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", AmazonS3ConfigKey::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", AmazonS3ConfigKey::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", AmazonS3ConfigKey::ContainerAuthorizationTokenFile),
];

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A prefix in a bucket.
pub(crate) struct Bucket {
    plain: Arc<dyn ObjectStore>,
    /// Sends a checksum with each upload. A bucket with Object Lock requires that, and some compatible stores refuse it.
    checksummed: Option<Arc<dyn ObjectStore>>,
    /// Whether the store has accepted an upload that it had refused without a checksum.
    wants_checksums: AtomicBool,
}

impl Bucket {
    pub(super) fn new(
        bucket: &str,
        prefix: &str,
        settings: &Settings,
        environment: Environment<'_>,
    ) -> Result<Self, InvalidSettings> {
        let build = |builder: AmazonS3Builder| -> Result<Arc<dyn ObjectStore>, InvalidSettings> {
            let store = builder.build().map_err(|error| InvalidSettings(error.to_string()))?;
            Ok(Arc::new(PrefixStore::new(store, prefix)))
        };
        let builder = builder(settings, environment)?.with_bucket_name(bucket);
        let checksummed = Some(build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?);
        Ok(Self { checksummed, ..Self::of(build(builder)?) })
    }

    pub(crate) fn of(plain: Arc<dyn ObjectStore>) -> Self {
        Self { plain, checksummed: None, wants_checksums: AtomicBool::new(false) }
    }

    pub(super) fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.plain)
    }

    pub(super) fn wants_checksums(&self) -> bool {
        self.wants_checksums.load(Ordering::Relaxed)
    }

    /// Sends checksums from the first upload on that the store accepts only with one.
    pub(super) async fn put(&self, path: &Path, payload: PutPayload) -> object_store::Result<()> {
        let Some(checksummed) = &self.checksummed else {
            return self.plain.put(path, payload).await.map(drop);
        };
        if !self.wants_checksums() {
            match self.plain.put(path, payload.clone()).await {
                Err(error) if cause(&error).is_some_and(Rejection::may_lack_checksum) => {}
                put => return put.map(drop),
            }
        }
        checksummed.put(path, payload).await?;
        self.wants_checksums.store(true, Ordering::Relaxed);
        Ok(())
    }
}

fn builder(settings: &Settings, environment: Environment<'_>) -> Result<AmazonS3Builder, InvalidSettings> {
    let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
    let setting =
        |own: &Option<String>, names: [&str; 2]| own.clone().or_else(|| names.into_iter().find_map(variable));
    // Callers retry for as long as it makes sense to them.
    let retry =
        RetryConfig { backoff: BackoffConfig::default(), max_retries: 2, retry_timeout: RETRY_TIMEOUT };
    // Not every compatible store has bulk deletes.
    let mut builder = AmazonS3Builder::new().with_retry(retry).with_disable_bulk_delete(true);
    let mut options = ClientOptions::new().with_timeout_disabled().with_connect_timeout(CONNECT_TIMEOUT);
    let mut uploads = reqwest::Client::builder()
        .user_agent("levee")
        .connect_timeout(CONNECT_TIMEOUT)
        .http1_only()
        .https_only(true);

    if let Some(region) = setting(&settings.region, ["AWS_REGION", "AWS_DEFAULT_REGION"]) {
        check_token("region", &region)?;
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = setting(&settings.endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]) {
        let endpoint = parse_endpoint(&endpoint)?;
        let is_plain = endpoint.scheme() == "http";
        // Loading the system's authorities fails on a system that has none.
        let uses_no_tls = is_plain && settings.credentials != Credentials::Instance;
        options = options.with_allow_http(is_plain).with_no_system_certificates(uses_no_tls);
        if is_plain {
            uploads = uploads.https_only(false).tls_certs_only([]);
        }
        builder = builder.with_endpoint(endpoint);
    }
    if let Some(path) = settings.ca_file.clone().or_else(|| variable("AWS_CA_BUNDLE").map(PathBuf::from)) {
        let found = authorities(&path, Certificate::from_pem_bundle)?;
        options = found.into_iter().fold(options, ClientOptions::with_root_certificate);
        uploads = uploads.tls_certs_merge(authorities(&path, reqwest::Certificate::from_pem_bundle)?);
    }
    // reqwest uses the process's provider. An error says that there is one already.
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but all of our cryptography is ring's"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let uploads = uploads
        .build()
        .map_err(|error| InvalidSettings(format!("can not create an HTTP client: {error}")))?;
    builder = builder.with_client_options(options).with_http_connector(Connector(uploads));

    let key = match &settings.credentials {
        Credentials::Key(key) => key.clone(),
        Credentials::Environment => key_from(&variable)?,
        Credentials::Instance => {
            let set = ROLE_VARIABLES.into_iter().filter_map(|(name, key)| Some((key, variable(name)?)));
            return Ok(set.fold(builder, |builder, (key, value)| builder.with_config(key, value)));
        }
    };
    check_token("access key id", &key.id)?;
    if let Some(token) = key.session_token {
        check_token("session token", &token)?;
        builder = builder.with_token(token);
    }
    Ok(builder.with_access_key_id(key.id).with_secret_access_key(key.secret))
}

/// Without a key, `object_store` would turn to the instance metadata service.
fn key_from(variable: Environment<'_>) -> Result<AccessKey, InvalidSettings> {
    let (Some(id), Some(secret)) = (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) else {
        return Err(InvalidSettings(
            "no credentials: set access_key_id and secret_access_key, or the variables AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or `instance_credentials: true` for the role of this machine or pod"
                .to_owned(),
        ));
    };
    Ok(AccessKey { id, secret, session_token: variable("AWS_SESSION_TOKEN") })
}

/// These values become headers, and `object_store` panics on an invalid one.
fn check_token(what: &str, value: &str) -> Result<(), InvalidSettings> {
    if value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(InvalidSettings(format!("the {what} has a space, a line break or a character outside ASCII")))
}

fn authorities<T, E: std::fmt::Display>(
    path: &std::path::Path,
    parse: fn(&[u8]) -> Result<Vec<T>, E>,
) -> Result<Vec<T>, InvalidSettings> {
    let invalid =
        |reason: &dyn std::fmt::Display| InvalidSettings(format!("CA file {}: {reason}", path.display()));
    let pem = std::fs::read(path).map_err(|error| invalid(&error))?;
    let found = parse(&pem).map_err(|error| invalid(&error))?;
    if found.is_empty() { Err(invalid(&"it has no certificate")) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(settings: &Settings, variables: &[(&str, &str)]) -> Result<AmazonS3Builder, InvalidSettings> {
        builder(settings, &|name| variables.iter().find(|set| set.0 == name).map(|set| set.1.to_owned()))
    }

    fn settings() -> Settings {
        Settings::new("s3://b/p".parse().unwrap())
    }

    #[test]
    fn the_environment_fills_in_what_the_settings_leave_out() {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_REGION", "from-environment"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
        ];

        let built = build(&Settings { region: Some("own".into()), ..settings() }, &variables).unwrap();

        let keys = [AmazonS3ConfigKey::AccessKeyId, AmazonS3ConfigKey::Region, AmazonS3ConfigKey::Endpoint];
        assert_eq!(
            keys.map(|key| built.get_config_value(&key).unwrap()),
            ["id", "own", "http://127.0.0.1:1/"]
        );
    }

    #[test]
    fn missing_or_malformed_credentials_are_refused() {
        let refusal = |variables| build(&settings(), variables).unwrap_err().to_string();

        assert!(refusal(&[]).starts_with("no credentials"));
        assert!(
            refusal(&[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "")])
                .starts_with("no credentials")
        );
        assert!(
            refusal(&[("AWS_ACCESS_KEY_ID", "id\n"), ("AWS_SECRET_ACCESS_KEY", "s")]).contains("line break")
        );
    }
}
