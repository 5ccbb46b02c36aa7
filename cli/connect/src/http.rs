//! `/healthz` and `/metrics`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::status::Statuses;

const CONNECTIONS_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// A connection serves one request within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) async fn listen(address: &str) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;
    tracing::info!("serving /healthz and /metrics on {}", listener.local_addr()?);
    Ok(listener)
}

pub(crate) async fn serve(listener: TcpListener, statuses: Arc<Statuses>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            continue;
        }
        let statuses = Arc::clone(&statuses);
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            std::future::ready(Ok::<_, Infallible>(respond(request.uri().path(), &statuses)))
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .max_buf_size(REQUEST_BYTES_MAX)
            .serve_connection(TokioIo::new(socket), service);
        connections.spawn(timeout(CONNECTION_TIMEOUT, connection));
    }
}

fn respond(path: &str, statuses: &Statuses) -> Response<Full<Bytes>> {
    let (status, content_type, body) = match path {
        "/healthz" => {
            let (is_healthy, body) = statuses.health();
            let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            (status, "application/json", format!("{body}\n"))
        }
        "/metrics" => (StatusCode::OK, "text/plain; version=0.0.4", statuses.metrics()),
        _ => (
            StatusCode::NOT_FOUND,
            "text/plain",
            "not found; the paths are /healthz and /metrics\n".to_owned(),
        ),
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
