//! The pages. They are built from `web/` and committed in `dist/`, so that building the server needs no Node.

use std::io::Write as _;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, StatusCode, header};
use levee_monitor::prometheus::accepts_gzip;
use sha2::{Digest as _, Sha256};

use crate::console::Console;

static ASSETS: [Asset; 6] = [
    Asset::new("/console/", "text/html; charset=utf-8", include_bytes!("../dist/index.html")),
    Asset::new("/console/console.js", "text/javascript; charset=utf-8", include_bytes!("../dist/console.js")),
    Asset::new("/console/console.css", "text/css; charset=utf-8", include_bytes!("../dist/console.css")),
    Asset::new("/console/icon.svg", "image/svg+xml", include_bytes!("../dist/icon.svg")),
    Asset::new("/console/LICENSES.txt", "text/plain; charset=utf-8", include_bytes!("../dist/LICENSES.txt")),
    // The console loads nothing from other hosts, and a browser does not follow a link to a file.
    Asset::new(
        "/console/runbooks.md",
        "text/plain; charset=utf-8",
        include_bytes!("../../../../deploy/docs/reference/runbooks.md"),
    ),
];

struct Asset {
    path: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
    /// Computed at the first request.
    prepared: OnceLock<Prepared>,
}

struct Prepared {
    /// Weak, because both encodings have it.
    etag: String,
    gzip: Bytes,
}

pub(crate) fn router() -> Router<Arc<Console>> {
    ASSETS.iter().fold(Router::new(), |router, asset| {
        router.route(asset.path, get(move |headers: HeaderMap| async move { asset.respond(&headers) }))
    })
}

impl Asset {
    const fn new(path: &'static str, content_type: &'static str, bytes: &'static [u8]) -> Self {
        Self { path, content_type, bytes, prepared: OnceLock::new() }
    }

    /// The names stay the same across releases, so browsers revalidate at each load.
    fn respond(&self, request: &HeaderMap) -> Response {
        let Prepared { etag, gzip } = self.prepared.get_or_init(|| self.prepare());
        let caching = [
            (header::ETAG, etag.as_str()),
            (header::CACHE_CONTROL, "no-cache"),
            (header::VARY, "Accept-Encoding"),
        ];
        let known =
            request.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok()).unwrap_or_default();
        if known.split(',').any(|tag| tag.trim() == etag) {
            return (StatusCode::NOT_MODIFIED, caching).into_response();
        }
        let content_type = [(header::CONTENT_TYPE, self.content_type)];
        if accepts_gzip(request) {
            return (caching, content_type, [(header::CONTENT_ENCODING, "gzip")], gzip.clone())
                .into_response();
        }
        (caching, content_type, self.bytes).into_response()
    }

    fn prepare(&self) -> Prepared {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let gzip = encoder.write_all(self.bytes).and_then(|()| encoder.finish());
        Prepared {
            etag: format!("W/\"{}\"", URL_SAFE_NO_PAD.encode(&Sha256::digest(self.bytes)[..12])),
            gzip: gzip.expect("writing to a vector does not fail").into(),
        }
    }
}
