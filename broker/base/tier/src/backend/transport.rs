//! The HTTP transport for S3, which reports the [`Progress`] of request and response bodies.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};

use crate::progress::Progress;

/// An upload reports its progress in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;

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
        Box::pin(self.send(request))
    }
}

fn pieces(mut part: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!part.is_empty()).then(|| part.split_to(part.len().min(PIECE_BYTES))))
}

/// Both kinds are retried, which is safe because a name is written only with the same bytes.
fn failed(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
    HttpError::new(kind, error.without_url())
}
