//! Signs requests for AWS. Of `object_store` it uses only the signer, which looks up no credentials and does no I/O.

use bytes::Bytes;
use http::{HeaderMap, Method, Uri, header};
use levee_events::Invalid;
use levee_events::resource::AwsAuth;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpRequest;

/// Lambda responds with 200 and this header if the function has failed.
const FUNCTION_ERROR: &str = "x-amz-function-error";
/// Parts of the names of errors with which services ask for a slower pace, although their status is 400.
const THROTTLED: [&str; 2] = ["Throttl", "ThroughputExceeded"];

/// The status that a webhook would have given a failure which AWS reports otherwise, and its reason.
pub(super) fn temporary_failure(head: &http::response::Parts, body: &[u8]) -> Option<(u16, &'static str)> {
    if head.headers.contains_key(FUNCTION_ERROR) {
        return Some((502, "the function has failed"));
    }
    if head.status != http::StatusCode::BAD_REQUEST {
        return None;
    }
    let error: serde_json::Value = serde_json::from_slice(body).ok()?;
    let name = error["__type"].as_str()?;
    THROTTLED.iter().any(|part| name.contains(part)).then_some((429, "AWS has throttled the request"))
}

pub(super) struct Signer {
    credential: AwsCredential,
    service: String,
    region: String,
    uri: Uri,
}

impl Signer {
    /// The library panics on a URL that it can not parse, and on a setting that does not fit into a header.
    pub(super) fn new(auth: &AwsAuth, uri: &Uri) -> Result<Self, Invalid> {
        url::Url::parse(&uri.to_string())
            .map_err(|error| Invalid::new(format_args!("the sink's URL can not be signed: {error}")))?;
        for (name, value) in [
            ("service", Some(&auth.service)),
            ("region", Some(&auth.region)),
            ("access_key_id", Some(&auth.access_key_id)),
            ("secret_access_key", Some(&auth.secret_access_key)),
            ("session_token", auth.session_token.as_ref()),
        ] {
            if value.is_some_and(|text| text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()))
            {
                return Err(Invalid::at(name, "expected printable ASCII without spaces"));
            }
        }
        let AwsAuth { service, region, access_key_id, secret_access_key, session_token } = auth.clone();
        let credential =
            AwsCredential { key_id: access_key_id, secret_key: secret_access_key, token: session_token };
        Ok(Self { credential, service, region, uri: uri.clone() })
    }

    /// AWS repeats it when it refuses a signature.
    pub(super) fn session_token(&self) -> Option<&str> {
        self.credential.token.as_deref()
    }

    /// Adds the signature of a `POST`. It covers only the headers that AWS requires, because proxies change some others.
    pub(super) fn sign(&self, headers: &mut HeaderMap, body: Bytes) -> Result<(), object_store::Error> {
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
        AwsAuthorizer::new(&self.credential, &self.service, &self.region)
            .try_authorize(&mut request, None)?;
        headers.extend(request.into_parts().0.headers);
        Ok(())
    }
}
