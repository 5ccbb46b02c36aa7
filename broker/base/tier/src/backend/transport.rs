//! The HTTP transport for S3, which reports the [`Progress`] of request and response bodies, and examines the responses.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header::AUTHORIZATION;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};

use super::response::{Rejection, Retention, check_receipt, clean_listing};
use crate::progress::Progress;

/// An upload reports its progress in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;
/// The rest of a longer error document is not read.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// A page of a listing has 1000 keys of up to 1 KiB.
const LISTING_BYTES_MAX: usize = 64 << 20;

/// Holds the client for uploads. The client of `object_store` offers no way to observe the body of a request.
#[derive(Debug)]
pub(super) struct Connector(pub(super) reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let others = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Transport { uploads: self.0.clone(), others }))
    }
}

#[derive(Debug)]
struct Transport {
    uploads: reqwest::Client,
    others: HttpClient,
}

impl Transport {
    /// Fails with a [`Rejection`] on an error status, because the errors of `object_store` have it only as text.
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let token = request.headers().get("x-amz-security-token").cloned();
        // The request for an instance's token is a PUT too, and is not signed.
        let is_upload = method == Method::PUT && request.headers().contains_key(AUTHORIZATION);
        let response = self.send(request).await?;
        let status = response.status();
        if !status.is_success() {
            let body = text(response.into_body(), ERROR_BYTES_MAX).await?;
            let token = token.as_ref().and_then(|token| token.to_str().ok());
            // The query of a request for credentials has a secret.
            let rejection = Rejection::new(format!("{method} {}", uri.path()), status, &body, token);
            let is_retried = !rejection.is_permanent() && status != StatusCode::NOT_FOUND;
            let kind = if is_retried { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
            return Err(HttpError::new(kind, rejection));
        }
        let (mut head, body) = response.into_parts();
        let checked = if is_upload {
            check_receipt(&text(body, ERROR_BYTES_MAX).await?).map(|()| String::new())
        } else if uri.query().is_some_and(|query| query.contains("list-type=")) {
            clean_listing(&text(body, LISTING_BYTES_MAX).await?)
        } else {
            // `object_store` passes on a response's extensions, but not these headers.
            head.extensions.insert(Retention::of(&head.headers));
            return Ok(HttpResponse::from_parts(head, body));
        };
        let body = checked.map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(progress) = Progress::current() else { return self.others.execute(request).await };
        let response = if request.body().content_length() > PIECE_BYTES {
            self.upload(request, Arc::clone(&progress)).await?
        } else {
            self.others.execute(request).await?
        };
        progress.received();
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_frame(move |frame| {
                progress.received();
                frame
            }))
        }))
    }

    async fn upload(&self, request: HttpRequest, progress: Arc<Progress>) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let pieces =
            body.into_data_stream().map_ok(|part| stream::iter(pieces(part)).map(Ok::<_, HttpError>));
        let body = pieces.try_flatten().inspect_ok(move |piece| progress.sent(piece.len()));
        let request = self.uploads.request(head.method, head.uri.to_string()).headers(head.headers);
        let response = request.body(reqwest::Body::wrap_stream(body)).send().await.map_err(failed)?;
        let response = http::Response::<reqwest::Body>::from(response);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(failed))))
    }
}

impl HttpService for Transport {
    // The signature that `async_trait` gives to the trait's method.
    fn call<'own, 'future>(
        &'own self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'own: 'future,
        Self: 'future,
    {
        Box::pin(self.exchange(request))
    }
}

/// Reads a body until it ends, or has reached `bytes_max`.
async fn text(body: HttpResponseBody, bytes_max: usize) -> Result<String, HttpError> {
    let (mut parts, mut bytes) = (body.bytes_stream(), Vec::new());
    while bytes.len() < bytes_max
        && let Some(part) = parts.try_next().await?
    {
        bytes.extend_from_slice(&part);
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn pieces(mut part: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!part.is_empty()).then(|| part.split_to(part.len().min(PIECE_BYTES))))
}

/// Both kinds are retried, which is safe because a name is written only with the same bytes.
fn failed(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
    HttpError::new(kind, error.without_url())
}
