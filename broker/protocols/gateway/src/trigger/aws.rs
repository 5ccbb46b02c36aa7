//! Signs requests for AWS, with a trigger's own keys or with those in a file that the operator allows. Of `object_store` it uses only
//! the signer, which looks up no credentials and does no I/O.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Uri, header};
use levee_events::resource::AwsAuth;
use levee_events::{Invalid, aws};
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_runtime::{clock, tasks};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpRequest;
use serde_json::Value;
use tokio::time::Instant;

use super::deliver::Failure;
use crate::gateway::Settings;

/// How often a file of credentials is read while events are delivered.
const READ_INTERVAL: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 64 << 10;
const UNPRINTABLE: &str = "expected printable ASCII without spaces";

pub(super) struct Signer {
    source: Source,
    service: String,
    region: String,
    uri: Uri,
}

enum Source {
    Fixed(Arc<AwsCredential>),
    File { name: String, path: PathBuf, latest: tokio::sync::Mutex<Option<Reading>> },
}

struct Reading {
    keys: Result<Keys, String>,
    until: Instant,
}

#[derive(Clone)]
struct Keys {
    credential: Arc<AwsCredential>,
    expiration: Option<Timestamp>,
}

impl Signer {
    /// The library panics on a URL that it can not parse, and on a setting that does not fit into a header.
    pub(super) fn new(
        auth: &AwsAuth,
        uri: &Uri,
        settings: &Settings,
        account: &AccountName,
    ) -> Result<Self, Invalid> {
        url::Url::parse(&uri.to_string())
            .map_err(|error| Invalid::new(format_args!("the sink's URL can not be signed: {error}")))?;
        for (name, value) in [
            ("service", Some(&auth.service)),
            ("region", Some(&auth.region)),
            ("access_key_id", auth.access_key_id.as_ref()),
            ("secret_access_key", auth.secret_access_key.as_ref()),
            ("session_token", auth.session_token.as_ref()),
        ] {
            if value.is_some_and(|text| !is_printable(text)) {
                return Err(Invalid::at(name, UNPRINTABLE));
            }
        }
        let AwsAuth { service, region, access_key_id, secret_access_key, session_token, credentials } =
            auth.clone();
        let source = if let Some((key_id, secret_key)) = access_key_id.zip(secret_access_key) {
            Source::Fixed(Arc::new(AwsCredential { key_id, secret_key, token: session_token }))
        } else {
            let allowed =
                credentials.and_then(|name| settings.aws_credentials(account, &name)).ok_or_else(|| {
                    Invalid::at(
                        "credentials",
                        "the server's aws_credentials allow this account none of this name",
                    )
                })?;
            Source::File {
                name: allowed.name.clone(),
                path: allowed.file.clone(),
                latest: tokio::sync::Mutex::default(),
            }
        };
        Ok(Self { source, service, region, uri: uri.clone() })
    }

    /// The keys for the next request. While their file can not be read, as when it is being written, temporary ones stay in use.
    pub(super) async fn credential(&self, now: Timestamp) -> Result<Arc<AwsCredential>, Failure> {
        let (name, path, mut latest) = match &self.source {
            Source::Fixed(credential) => return Ok(Arc::clone(credential)),
            Source::File { name, path, latest } => (name, path, latest.lock().await),
        };
        let keys = match &*latest {
            Some(reading) if clock::monotonic() < reading.until => reading.keys.clone(),
            before => {
                let (before, path) =
                    (before.as_ref().and_then(|before| before.keys.clone().ok()), path.clone());
                let read = tasks::offload(move || Keys::read(&path)).await;
                let keys = read.unwrap_or_else(|error| Err(error.to_string()));
                let keys =
                    keys.or_else(|reason| before.filter(|keys| keys.expiration > Some(now)).ok_or(reason));
                latest.insert(Reading { keys, until: clock::monotonic() + READ_INTERVAL }).keys.clone()
            }
        };
        let reason = match keys {
            Ok(Keys { expiration: Some(at), .. }) if at <= now => format!("they expired at {at}"),
            Ok(keys) => return Ok(keys.credential),
            Err(reason) => reason,
        };
        Err(Failure::without_response(format!("the AWS credentials {name:?} can not be used: {reason}")))
    }

    /// Adds the signature of a `POST`. It covers only the headers that AWS requires, because proxies change some others.
    pub(super) fn sign(
        &self,
        credential: &AwsCredential,
        headers: &mut HeaderMap,
        body: Bytes,
    ) -> Result<(), object_store::Error> {
        let mut request = HttpRequest::new(body.into());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.uri.clone();
        for (name, value) in &*headers {
            if (*name == header::CONTENT_TYPE || name.as_str().starts_with("x-amz-"))
                && value.to_str().is_ok()
            {
                request.headers_mut().append(name, value.clone());
            }
        }
        AwsAuthorizer::new(credential, &self.service, &self.region).try_authorize(&mut request, None)?;
        headers.extend(request.into_parts().0.headers);
        Ok(())
    }

    /// The failure that a response names, whatever its status.
    pub(super) fn error(&self, head: &http::response::Parts, body: &[u8]) -> Option<aws::Error> {
        let response = aws::Response {
            service: &self.service,
            status: head.status.as_u16(),
            error_type: head.headers.get("x-amzn-errortype").and_then(|value| value.to_str().ok()),
            has_function_error: head.headers.contains_key("x-amz-function-error"),
            body,
        };
        let mut error = response.error()?;
        if error.is_of_credentials && matches!(self.source, Source::File { .. }) {
            // The file may have other keys for a retry.
            error.status = 502;
        }
        Some(error)
    }
}

impl Keys {
    /// Reads the output of a `credential_process`. An error quotes nothing of it.
    fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|error| format!("their file can not be read: {error}"))?;
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if json["Version"] != 1 {
            return Err(format!(
                "their file is not JSON of up to {FILE_BYTES_MAX} bytes with \"Version\": 1"
            ));
        }
        let text = |field: &str| match json[field].as_str() {
            Some(text) if is_printable(text) => Ok(text.to_owned()),
            _ => Err(format!("{field} in their file: {UNPRINTABLE}")),
        };
        let optional = |field: &str| (!json[field].is_null()).then(|| text(field)).transpose();
        let expiration = optional("Expiration")?.map(|time| {
            Timestamp::parse(&time).ok().ok_or("Expiration in their file: expected an RFC 3339 time")
        });
        let (key_id, secret_key) = (text("AccessKeyId")?, text("SecretAccessKey")?);
        let credential = Arc::new(AwsCredential { key_id, secret_key, token: optional("SessionToken")? });
        Ok(Self { credential, expiration: expiration.transpose()? })
    }
}

fn is_printable(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}
